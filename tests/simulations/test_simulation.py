"""Complete simulations with real cores."""

from dataclasses import fields, replace
from random import Random
from typing import Any

import pytest
import torch

import p2pnode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.simulations.environment.rules import DROP
from p2pnode.simulations.faults.schedule import FaultKind, schedule
from p2pnode.simulations.result import Result, steps_to
from p2pnode.simulations.scenarios.loading import build, load
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation, run
from tests.fuzzer.checked import CheckedSimulation

SMALL = {
    "name": "small",
    "mode": "models",
    "same_init": False,
    "nodes": 6,
    "seconds": 12.0,
    "evaluate_s": 4.0,
    "grace_s": 5.0,
    "hidden": [16],
    "lr": 0.1,
    "local_steps": 5,
}
# For tests that don't check what was learned.
CALM = {"hidden": [8], "local_steps": 1, "cycle_s": 2.0, "seconds": 8.0, "evaluate_s": 8.0}
SKEWED = {"alpha": 0.2, "local_steps": 10, "cycle_s": 1.0, "evaluate_s": 12.0}


def small(**changes: Any) -> Scenario:
    return build({**SMALL, **changes})


# --- runs -----------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def together() -> tuple[Result, list[float]]:
    """Run six nodes with separate shards and one bootstrap address, and record the progress."""
    seen: list[float] = []
    return run(small(**SKEWED), seen.append), seen


@pytest.mark.long
def test_nodes_find_each_other_from_one_address_and_learn(
    together: tuple[Result, list[float]],
) -> None:
    result, seen = together
    assert result.ok, result.failures
    assert (result.nodes, result.isolated, result.components, result.faults) == (6, [], 1, {})
    assert result.merges > 6 * 8
    first = result.series[0]
    last = result.series[-1]
    assert (first.t, first.bytes, last.t, last.bytes) == (0.0, 0, 12.0, result.bytes)
    assert last.steps > 100
    assert last.accuracy_mean > 0.7 > 0.3 > first.accuracy_mean
    assert last.accuracy_min <= last.accuracy_mean <= last.accuracy_max
    assert seen == sorted(seen)
    assert seen[-1] == 12.0


def test_evaluates_last_merged_model() -> None:
    """The daemon does the same, because local steps on skewed data drift from the merged model."""
    simulation = CheckedSimulation(
        small(**CALM | {"cycle_s": 1.0, "seconds": 6.5}, topology="fully_connected")
    )
    learners = simulation.learners
    nodes = simulation.nodes
    trainers = simulation.environment.trainers
    merge = trainers.merge
    merged = dict[int, bytes]()
    shown = list[bool]()

    def noting(node: int, *job: Any) -> Any:
        # A local step was just made.
        shown.append(learners.encode(nodes[node].model()) == merged.get(node))
        outcome = merge(node, *job)
        merged[node] = learners.blob(node)
        return outcome

    trainers.merge = noting  # type: ignore[method-assign, assignment]
    simulation.run()
    assert len(shown) > 2 * len(nodes)
    assert shown.count(False) == len(merged), "before the first merge of each"


@pytest.mark.parametrize(
    "kind",
    [
        "ring",
        *(
            pytest.param(kind, marks=pytest.mark.quality)
            for kind in ("k_regular", "fully_connected")
        ),
    ],
)
def test_fixed_topology_is_the_active_view(kind: str) -> None:
    simulation = CheckedSimulation(small(**CALM, topology=kind, degree=3))
    result = simulation.run()
    assert result.ok, result.failures
    graph = simulation.graph
    assert graph is not None
    for index, node in simulation.nodes.items():
        active = {status.peer for status in node.core.status(8.0).peers if status.active}
        assert active == {simulation.nodes[other].peer for other in graph[index]}


@pytest.mark.long
def test_gossip_beats_training_alone_on_skewed_shards(
    together: tuple[Result, list[float]],
) -> None:
    simulation = CheckedSimulation(small(**SKEWED))
    simulation.rules.add(lambda packet: DROP)
    alone = simulation.run()
    assert alone.merges == 0
    assert len(alone.isolated) == 6
    assert not alone.ok
    assert together[0].series[-1].accuracy_mean > alone.series[-1].accuracy_mean + 0.2


@pytest.mark.quality
def test_variance_correction_restores_learning() -> None:
    """A small version of the experiment in arXiv 2404.04616.

    Nodes on a regular graph start from unrelated weights, and average with their neighbors after
    every step.
    """
    deep = [
        "nodes=8",
        "degree=5",
        "fan_out=5",
        "seconds=30",
        "task=digits",
        "hidden=[64,64,48,32]",
        "lr=0.03",
        "evaluate_s=10",
    ]
    plain, corrected = (
        run(load("vanishing_variance", [*deep, f"merge={rule}"]))
        for rule in ("Mean", "VarianceCorrected")
    )
    assert plain.ok, plain.failures
    assert corrected.ok, corrected.failures
    assert plain.merges == corrected.merges > 8 * 20
    assert steps_to(plain.series, 0.4) is None
    assert corrected.series[-1].accuracy_mean > 0.6


@pytest.mark.quality
def test_churn_and_loss_isolate_no_node() -> None:
    wild = ["join_per_minute=0.6", "leave_per_minute=0.6"]
    result = run(load("churn", ["nodes=16", "seconds=60", "hidden=[8]", "step_s=0.5", *wild]))
    assert result.ok, result.failures
    assert result.isolated == []
    assert 7 <= result.left <= 13
    assert 7 <= result.joined <= 13
    assert 0.03 < result.lost / result.messages < 0.07
    assert result.nodes == 16 + result.joined - result.left
    assert result.series[-1].accuracy_mean > result.series[0].accuracy_mean + 0.3


@pytest.mark.quality
def test_flash_crowd_forms_one_overlay() -> None:
    """More nodes join than a single node has links for."""
    nodes = 40
    assert nodes > LAPTOP.links_max
    result = run(
        small(
            nodes=nodes,
            start_s=2.0,
            seconds=0.6 * nodes,
            local_steps=1,
            cycle_s=60.0,
            evaluate_s=60.0,
            hidden=[8],
        )
    )
    assert result.ok, result.failures
    assert (result.nodes, result.isolated, result.components) == (nodes, [], 1)


@pytest.mark.long
def test_transfers_models_of_several_chunks() -> None:
    result = run(
        small(
            nodes=3,
            hidden=[1500, 64],
            local_steps=2,
            cycle_s=0.5,
            seconds=4.0,
            bandwidth_mbit=200.0,
        )
    )
    assert result.parameters * 4 > 2 * 256 * 1024
    assert result.ok, result.failures
    assert result.merges > 3


@pytest.mark.long
def test_uncached_blob_is_assembled_from_chunks() -> None:
    """The shared copy is only an optimization, and is gone if the author leaves mid-transfer."""
    calm = small(**CALM, nodes=3)
    simulation = CheckedSimulation(calm)
    simulation.environment.blob_cache.get = lambda digest: None  # type: ignore[method-assign, assignment, misc]
    result = simulation.run()
    assert result.ok, result.failures
    assert result.merges > 0
    assert result.trace_hash == run(calm).trace_hash


@pytest.mark.parametrize("mode", ["models", "sparse"])
def test_checks_do_not_change_the_run(mode: str) -> None:
    scenario = small(**CALM, mode=mode, same_init=True, nodes=3, step_s=0.1, quiet_s=3.0)
    plain = Simulation(scenario).run()
    checked = CheckedSimulation(scenario).run()
    assert (plain.trace_hash, plain.failures) == (checked.trace_hash, checked.failures)
    assert plain.ok, plain.failures
    assert (plain.ledger is not None) == ("ledger" in plain.document()) == (mode == "sparse")
    for field in fields(plain.ledger) if plain.ledger else ():
        assert getattr(plain.ledger, field.name) == getattr(checked.ledger, field.name)


# --- faults ---


def test_fault_schedule_matches_the_scenario() -> None:
    scenario = small(
        nodes=100,
        seconds=300.0,
        leave_per_minute=0.1,
        join_per_minute=0.05,
        crash_share=0.5,
    )
    faults = schedule(scenario, Random(1))
    assert faults == schedule(scenario, Random(1)) != schedule(scenario, Random(2))
    assert [fault.at for fault in faults] == sorted(fault.at for fault in faults)
    counts = {act: sum(fault.kind is act for fault in faults) for act in FaultKind}
    assert counts[FaultKind.JOIN] == 25
    assert counts[FaultKind.LEAVE] + counts[FaultKind.VANISH] == 50
    assert min(counts[FaultKind.LEAVE], counts[FaultKind.VANISH]) >= 15
    assert all(fault.at < 240 for fault in schedule(replace(scenario, heal_s=60.0), Random(1)))
    assert schedule(small(), Random(1)) == []


def test_after_healing_no_frame_is_lost() -> None:
    simulation = CheckedSimulation(small(**{**CALM, "seconds": 10.0}, loss=0.5, heal_s=6.0))
    simulation.world.run(4.0)
    lost = simulation.network.lost
    assert lost > 0
    assert simulation.run().lost == lost


@pytest.mark.quality
def test_members_that_start_together_hold_back_their_first_updates(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    initial = p2pnode.simulate(nodes=1, seconds=0.01).weights()

    def distance() -> float:
        weights = p2pnode.simulate(nodes=30, start_s=0.01, seconds=3.2, step_s=0.2).weights()
        changes = [(weights[name] - initial[name]).flatten() for name in weights]
        return float(torch.cat(changes).norm())

    held_back = distance()
    monkeypatch.setattr("p2pnode.protocols.sparse.outer_step.CROWD_UPDATES", 0)
    assert 0 < held_back < 0.75 * distance()


@pytest.mark.quality
def test_a_fleet_with_a_short_privacy_budget_aggregates_in_many_rounds() -> None:
    private = {"epsilon": 8, "steps": 100}
    result = p2pnode.simulate(nodes=32, private=private, step_s=0.4, seconds=45, evaluate_s=45)
    [[run]] = result.runs.values()
    assert 20 < run.ledger.entries < 70  # The usual rounds would give 12, and no aggregation 200.
