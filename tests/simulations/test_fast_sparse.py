"""The fast engine gives each learner of `sparse` mode what single updates would have given it."""

from __future__ import annotations

from dataclasses import replace
from statistics import fmean
from typing import Any

import pytest
import torch

import p2pnode
from p2pnode.errors import ErrorCode
from p2pnode.protocols.api.jobs import Apply, Drift, TakeSteps
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.loading import build, load
from p2pnode.simulations.simulation import run
from p2pnode.simulations.training.distributed import LocalProcess
from p2pnode.simulations.training.learners import Learners
from p2pnode.simulations.training.summing import SharedLedger
from p2pnode.tasks.digits import digits
from tests.support.core import identity
from tests.support.errors import raises


@pytest.mark.slow
def test_sum_moves_a_correcting_learner_as_its_updates_would() -> None:
    learners = Learners(build({"nodes": 3, "alpha": 0.05, "lr": 0.05}), World(1), 3)
    peers = [identity(number).peer for number in range(3)]
    rows = (0, 0, 1, 2)  # Node 0 has a twin, which receives sums.
    models: Any = [learners.ledger_model(row, peers[row], 1, receives_sums=True) for row in rows]
    twin, *nodes = (model.learner for model in models)
    ledger = SharedLedger(twin.model.code, twin.model.device)
    for first in range(25):
        updates = []
        for node, peer in reversed(list(zip(nodes, peers, strict=True))):
            others = tuple(other for other in peers if other != peer)
            job = TakeSteps(first=first, count=1, authors=3, peers=others)
            while (result := node.answer(job)).is_partial:
                pass
            updates.append(EntryRange(node.model.log, first, result.codes))
        while twin.answer(job).is_partial:
            pass
        known = ledger.total
        for update in updates[:2]:
            ledger.append(update)
        twin.apply_sum(ledger.total - known, ledger.arrivals[known.count :])
        for node in nodes:
            node.answer(Apply(add=tuple(updates)))

    assert twin.vote.drift is nodes[0].vote.drift is Drift.CORRECTED
    local = nodes[0].model.local_parameters()
    assert twin.model.local_parameters().dist(local) < 0.02 * local.dist(twin.model.base)


@pytest.mark.slow
def test_result_does_not_depend_on_the_number_of_processes() -> None:
    def with_dropout(shard: p2pnode.Shard) -> p2pnode.Task:
        task = digits(shard)
        model = torch.nn.Sequential(torch.nn.Dropout(0.1), task.model)
        return replace(task, model=model, test_data=task.train_data)

    values = {"task": with_dropout, "nodes": 5, "seconds": 5, "quiet_s": 1, "step_s": 0.1}
    scenario = build(values | {"fidelity": "fast", "keep_weights": True})
    whole = run(scenario)
    divided = run(scenario, pool=lambda kind, _: [LocalProcess(kind()) for _ in range(3)])
    assert divided.trace_hash == whole.trace_hash
    assert divided.series == whole.series
    assert len({*divided.weights.values(), *whole.weights.values()}) == 1
    assert whole.series[-1].accuracy_mean > 0.7


@pytest.mark.parametrize(
    "keys", [{"nodes": 20}, {"loss": 0.1}, {"topology": "ring"}, {"bandwidth_mbit": 1}]
)
def test_default_engine_is_faithful_unless_the_fast_one_is_needed_and_suits(keys: Any) -> None:
    assert build({"nodes": 100}).is_fast
    assert not build({"nodes": 100} | keys).is_fast


@pytest.mark.quality
@pytest.mark.timeout(900)
def test_fast_engine_ends_within_a_point_of_the_faithful_one() -> None:
    def accuracy(fidelity: str) -> float:
        scenarios = [
            load("quickstart", ["nodes=8", f"fidelity={fidelity}"], seed) for seed in (1, 2)
        ]
        return fmean(run(scenario).series[-1].accuracy_mean for scenario in scenarios)

    assert accuracy("fast") == pytest.approx(accuracy("faithful"), abs=0.01)


@pytest.mark.quality
@pytest.mark.parametrize("fidelity", ["faithful", "fast"])
def test_members_that_start_together_hold_back_their_first_updates(
    fidelity: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys: Any = {"nodes": 40, "start_s": 0.01, "seconds": 3.2, "step_s": 0.2, "fidelity": fidelity}
    initial = p2pnode.simulate(nodes=1, seconds=0.01).weights()

    def distance() -> float:
        weights = p2pnode.simulate(**keys).weights()
        changes = [(weights[name] - initial[name]).flatten() for name in weights]
        return float(torch.cat(changes).norm())

    held_back = distance()
    monkeypatch.setattr("p2pnode.protocols.sparse.outer_step.CROWD_UPDATES", 0)
    assert 0 < held_back < 0.75 * distance()


@pytest.mark.parametrize(("key", "value"), [("loss", 0.1), ("mode", "models"), ("mode", "scalars")])
def test_rejects_scenario_that_needs_a_network(key: str, value: object) -> None:
    with raises(ErrorCode.CONFLICTING_SETTINGS, key):
        build({"fidelity": "fast", key: value})
