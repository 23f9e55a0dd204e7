"""A simulated node trains and merges with the product's learner, on blobs in memory."""

from typing import Any

import pytest
import torch

from p2pnode.protocols.encoding.tensors import State
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.training.learners import Learners
from tests.support.simulations import merge_job

PAIR = {"mode": "models", "nodes": 2, "hidden": [8], "lr": 0.1, "merge": "Mean"}


def pair(**changes: Any) -> Learners:
    return Learners(build(PAIR | changes), World(1), 2)


def scaled(state: State, factor: float) -> State:
    return {name: factor * value for name, value in state.items()}


@pytest.mark.parametrize(("tolerance", "is_kept"), [(1.5, False), (0.0, True)])
def test_tolerance_of_zero_accepts_a_harmful_merge(tolerance: float, is_kept: bool) -> None:
    learners = pair(merge_tolerance=tolerance)
    model = learners.gossip_model(0)
    _, trained = model.train(30, 0)
    harmful = learners.encode(scaled(learners.decode(trained), -30.0))
    result, blob = model.merge(*merge_job(harmful))
    assert result.kept == is_kept == (blob != trained)


def test_malformed_blob_is_a_fault_of_its_peer() -> None:
    learners = pair(merge_tolerance=0.0)
    job, blobs = merge_job(b"not a model", learners.blob(1))
    result, _ = learners.gossip_model(0).merge(job, blobs)
    assert [digest for digest, _ in result.faults] == [job.inputs[0].digest]
    assert result.used == (job.inputs[1].digest,)


@pytest.mark.parametrize(("mode", "share"), [("models", 0.25), ("modest", 0.0)])
def test_momentum_applies_after_consecutive_merges(mode: str, share: float) -> None:
    learners = pair(mode=mode, lr=1e-12, merge_tolerance=0.0, merge_momentum=0.5)
    model = learners.gossip_model(0)
    _, first = model.merge(*merge_job(learners.blob(1)))
    model.train(10, 0)
    last = learners.decode(first)
    _, second = model.merge(*merge_job(learners.encode(scaled(last, 1.5))))
    merged = learners.decode(second)
    _, trained = model.train(10, 10)
    expected = {name: value + share * (value - last[name]) for name, value in merged.items()}
    torch.testing.assert_close(learners.decode(trained), expected)


def test_restart_discards_the_optimizers_momentum() -> None:
    def after_restart(momentum: float) -> State:
        learners = pair(momentum=momentum)
        start = learners.blob(0)
        model = learners.gossip_model(0)
        model.train(5, 0)
        model.restart(start)
        assert learners.blob(0) == start
        return learners.decode(model.train(1, 0)[1])

    torch.testing.assert_close(after_restart(0.9), after_restart(0.0))


def test_rehearsal_leaves_no_trace() -> None:
    def after_two_rounds(*, rehearses: bool) -> bytes:
        learners = pair(merge_tolerance=0.0)
        model = learners.gossip_model(0)
        other = learners.shared(1)
        for age in (0, 5):
            model.merge(*merge_job(learners.blob(1)))
            if rehearses:
                merged = model.rehearse(other, [scaled(other, 3.0)])
                assert merged["1.weight"].norm() > other["1.weight"].norm()
            _, blob = model.train(5, age)
        return blob

    assert after_two_rounds(rehearses=True) == after_two_rounds(rehearses=False)
