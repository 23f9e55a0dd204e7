"""Fast runs learn like faithful runs, and reject scenarios that need a network."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from statistics import mean

import pytest
import torch

from p2pnode.errors import ErrorCode
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.result import Result
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.simulation import run
from p2pnode.simulations.training.batched_merges import MergePlan, merge_together
from p2pnode.simulations.training.learners import Learners
from p2pnode.simulations.training.trainers import LocalTrainers
from tests.support.errors import raises

SWARM = build(
    {
        "mode": "models",
        "same_init": False,
        "nodes": 16,
        "seconds": 10.0,
        "alpha": 0.5,
        "evaluate_s": 2.5,
        "cycle_s": 1.0,
        "local_steps": 10,
        "fidelity": "fast",
    }
)
SEEDS = (1, 2, 3)


def runs(**changes: object) -> list[Result]:
    return [run(replace(SWARM, seed=seed, **changes)) for seed in SEEDS]  # type: ignore[arg-type]


@pytest.mark.long
def test_fast_run_ends_like_a_faithful_run() -> None:
    """Within 0.02 in the mean of three seeds; measured: 0.941 and 0.942."""
    fast = runs()
    faithful = runs(fidelity="faithful")
    assert all(result.ok for result in faithful)
    ours, theirs = (
        mean(item.series[-1].accuracy_mean for item in several) for several in (fast, faithful)
    )
    assert ours == pytest.approx(theirs, abs=0.02)
    assert mean(item.merges for item in fast) == pytest.approx(
        mean(item.merges for item in faithful), rel=0.15
    )
    assert mean(item.bytes for item in fast) == pytest.approx(
        mean(item.bytes for item in faithful), rel=0.35
    )


def test_same_seed_gives_same_run() -> None:
    short = replace(SWARM, seconds=1.5)
    first = run(short)
    again = run(short)
    other = run(replace(short, seed=2))
    assert first.trace_hash == again.trace_hash != other.trace_hash
    assert first.series == again.series


def test_batched_merges_equal_separate_merges() -> None:
    scenario = replace(SWARM, nodes=6, merge="Mean", merge_tolerance=0.0)
    wanted = [
        MergePlan(0, 2.0, [1, 2], [1.0, 0.5]),
        MergePlan(1, 1.0, [5], [1.0]),
        MergePlan(4, 1.0, [0, 2, 3], [0.2, 0.3, 1.0]),
    ]
    found = []
    for together in (True, False):
        learners = Learners(scenario, World(1), 6)
        offered = {name: value.clone() for name, value in learners.fleet.state.items()}
        # This differs from the model that it offered.
        learners.fleet.put(2, {name: 9 * value for name, value in learners.fleet.row(2).items()})
        offered["0.weight"][3] *= 50  # far off, so that it counts for less
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Learners, "merges_are_means", together)
            assert merge_together(learners, offered, wanted) == [True] * 3
        found.append(learners.fleet.state)
    for name, value in found[0].items():
        torch.testing.assert_close(value, found[1][name], msg=name)


def test_queued_merges_run_when_the_first_is_due() -> None:
    scenario = replace(SWARM, nodes=6, merge="Mean", merge_tolerance=0.0)
    found = []
    for together in (True, False):
        learners = Learners(scenario, World(1), 6)
        rows = [
            {name: value.clone() for name, value in learners.fleet.row(row).items()}
            for row in range(6)
        ]
        rows[5] = {name: value * math.nan for name, value in rows[5].items()}
        trainers = LocalTrainers(learners)
        for row, author in ((0, 1), (1, 5), (2, 0), (3, 4)):
            trainers.merge(
                row,
                1.0,
                partial(list, [(Digest(bytes([author]) * 32), 0.5, learners.encode(rows[author]))]),
            )
        trainers.cancel(3)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Learners, "merges_are_means", together)
            assert trainers.merged(2).kept
            assert (
                torch.equal(learners.fleet.row(0)["0.weight"], rows[0]["0.weight"]) != together
            ), "it was done beside"
            assert trainers.merged(0).used == (bytes([1]) * 32,)
            refused = trainers.merged(1)
        assert not refused.kept
        assert [digest for digest, _ in refused.faults] == [bytes([5]) * 32]
        found.append({name: value.clone() for name, value in learners.fleet.state.items()})
    for name, value in found[0].items():
        torch.testing.assert_close(value, found[1][name], msg=name)


@pytest.mark.long
def test_momentum_applies_after_consecutive_merges() -> None:
    """This holds in a faithful run, where peers receive the merged model, and in a fast run."""
    learners = Learners(
        replace(SWARM, nodes=2, merge="Mean", merge_tolerance=0.0, merge_momentum=0.5),
        World(1),
        2,
    )
    trainers = LocalTrainers(learners)
    begun = learners.blob(0)
    other = learners.encode({name: 1.5 * value for name, value in learners.decode(begun).items()})
    learners.mergers[0].after_merge(None)
    # Its local model is the result of the previous merge.
    learners.mergers[0].begin_steps(learners.hosts[0], 0)
    trainers.merge(0, 1.0, lambda: [(Digest(bytes(32)), 1.0, other)])
    merged_model = trainers.merged(0).model
    assert merged_model is not None
    last = learners.decode(begun)
    merged = learners.decode(merged_model)
    rested = learners.blob(0)
    assert rested == merged_model
    trainers.train(0, 10, 0)
    for name, value in learners.fleet.row(0).items():
        torch.testing.assert_close(
            value, merged[name] + 0.25 * (merged[name] - last[name]), msg=name
        )
    calm, quick = (
        run(replace(SWARM, seconds=3.0, merge_momentum=momentum)) for momentum in (0.0, 0.5)
    )
    assert calm.trace_hash == quick.trace_hash, "the same merges"
    assert calm.series[0] == quick.series[0]
    assert calm.series[-1] != quick.series[-1]


def test_batched_merge_handles_uneven_inputs() -> None:
    """There are fewer inputs than nodes, and their number differs by node."""
    learners = Learners(replace(SWARM, nodes=6, merge="Mean", merge_tolerance=0.0), World(1), 6)
    offered = {name: value[:3].clone() for name, value in learners.fleet.state.items()}
    wanted = [MergePlan(5, 1.0, [0, 1], [1.0, 1.0]), MergePlan(4, 1.0, [2], [1.0])]
    assert merge_together(learners, offered, wanted) == [True, True]


def test_rejects_scenario_that_needs_a_network() -> None:
    with raises(ErrorCode.CONFLICTING_SETTINGS, "loss"):
        run(replace(SWARM, loss=0.1))
    with raises(ErrorCode.CONFLICTING_SETTINGS, "mode"):
        run(replace(SWARM, mode="scalars", same_init=True))
