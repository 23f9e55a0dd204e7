"""Swarms in the ledger modes learn, heal, and end bit-identical.

`P2PNODE_SWARM_SEEDS=50` runs the large healing scenario on 50 seeds (under a minute each). By
default, a small scenario runs on one seed.
"""

import os
from typing import Any

import pytest

from p2pnode.config.privacy import Private
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.simulations.result import Result
from p2pnode.simulations.scenarios.loading import load
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation, run
from tests.fuzzer.chaos import build_with_chaos
from tests.fuzzer.checked import CheckedSimulation

SEEDS = range(1, 1 + int(os.environ.get("P2PNODE_SWARM_SEEDS", "1")))
SMALL_HEALING = (
    "nodes=12",
    "seconds=260",
    "partition_for_s=120",
    "cycle_s=20",
    "leave_per_minute=0.15",
    "join_per_minute=0.1",
)
SMALLER = () if "P2PNODE_SWARM_SEEDS" in os.environ else SMALL_HEALING
# Seed 1 uses the second code, because only float32 can encode NaN.
CODES = ("log", "float32", "sign")
SMALL = {
    "name": "small",
    "nodes": 6,
    "seconds": 30.0,
    "evaluate_s": 10.0,
    "grace_s": 10.0,
    "hidden": [16],
    "same_init": True,
    "mode": "scalars",
    "local_steps": 10,
    "step_s": 0.02,
    "batch_entries": 64,
    "batch_wait_s": 2.0,
    "quiet_s": 8.0,
}


def small(**changes: Any) -> Scenario:
    return build_with_chaos({**SMALL, **changes})


def sparse(*, seconds: float, **changes: Any) -> Scenario:
    keys = {"mode": "sparse", "step_s": 0.04, "lr": 0.05, "momentum": 0.9}
    return small(seconds=seconds, evaluate_s=seconds, **keys | changes)


def agreed(result: Result) -> None:
    """Assert that all nodes ended with the same ledger and sum, and that nothing was lost."""
    assert result.ok, result.failures
    ending = result.ledger
    assert ending is not None
    assert (ending.ledgers, ending.states, ending.lost) == (1, 1, 0)
    assert ending.entries > 0
    assert ending.settled_s is not None


@pytest.mark.long
def test_scalars_swarm_learns_and_ends_bit_identical() -> None:
    result = run(small(nodes=4, seconds=24.0, evaluate_s=24.0))  # The first 4 s warm up.
    agreed(result)
    first = result.series[0]
    last = result.series[-1]
    assert last.accuracy_min == last.accuracy_max > first.accuracy_mean + 0.3
    assert result.ledger is not None
    assert result.ledger.entries == round(last.steps * 4)
    assert result.ledger.bytes_per_gradient is not None
    assert result.ledger.bytes_per_gradient < 24


@pytest.mark.quality
@pytest.mark.parametrize(("mbit", "quiet_s"), [(0.064, 12.0), (0.008, 32.0)])
def test_entry_rate_is_limited_by_bandwidth(mbit: float, quiet_s: float) -> None:
    """At full pace, the links would saturate and the final ledgers would differ."""
    thin = {
        "latency_ms_min": 200.0,
        "latency_ms_max": 200.0,
        "bandwidth_mbit": mbit,
        "hidden": [256],
        "quiet_s": quiet_s,
    }
    seconds = {"seconds": 8.0 + quiet_s, "evaluate_s": 8.0 + quiet_s}
    result = run(small(mode="sparse", nodes=5, step_s=0.02, lr=0.05, **seconds, **thin))
    agreed(result)
    assert result.series[-1].accuracy_min > result.series[0].accuracy_mean + 0.1


@pytest.mark.long
def test_sparse_swarm_learns_despite_frame_loss() -> None:
    """One frame in five is lost, nodes crash and join, and a partition lasts a fifth of the run."""
    faults = {
        "loss": 0.2,
        "partition_s": 10.0,
        "partition_for_s": 12.0,
        "crash_per_minute": 1.0,
        "heal_s": 35.0,
        "quiet_s": 15.0,
        "join_per_minute": 1.0,
    }
    result = run(sparse(nodes=4, seconds=60.0, step_s=0.1, **faults))
    agreed(result)
    first = result.series[0]
    last = result.series[-1]
    assert last.accuracy_min == last.accuracy_max > first.accuracy_mean + 0.5
    assert result.joined > 0


@pytest.mark.quality
def test_negated_updates_do_not_ruin_the_model() -> None:
    """Entries are bounded, so even without filtering the others keep learning, and agree."""
    result = run(sparse(seconds=40.0, quiet_s=12.0, heal_s=12.0, poisoners=1))
    agreed(result)
    assert result.series[-1].accuracy_min > result.series[0].accuracy_mean + 0.4


@pytest.mark.quality
@pytest.mark.parametrize("seed", SEEDS)
def test_healed_partition_loses_no_entries(seed: int) -> None:
    simulation = CheckedSimulation(
        load("healing", [f"code={CODES[seed % len(CODES)]}", *SMALLER], seed)
    )
    result = simulation.run()
    agreed(result)
    assert result.ledger is not None
    assert result.ledger.entries > (700 if SMALLER else 5000)
    assert result.left + result.joined >= 5
    print(f"seed {seed}: {result.ledger}, {result.events} events, {result.wall_seconds} s")


# --- growth ---------------------------------------------------------------------------------------


@pytest.mark.quality
def test_newcomer_catches_up_from_ledger_checkpoint() -> None:
    """Ledgers are compacted repeatedly, so late or returning nodes get a checkpoint as a blob."""
    limits = {"ledger_bytes_max": 30_000}
    churn = {
        "flash_crowd": 1,
        "flash_s": 28.0,
        "leave_per_minute": 0.4,
        "crash_share": 1.0,
        "return_s": 10.0,
        "heal_s": 30.0,
    }
    slow = {"hidden": [4], "local_steps": 8, "cycle_s": 0.4, "batch_entries": 32}
    simulation = CheckedSimulation(
        small(nodes=4, seconds=60.0, quiet_s=12.0, limits=limits, **slow, **churn)
    )
    result = simulation.run()
    agreed(result)
    assert result.joined > 0
    cuts = [
        node.core.status(60.0).of(LedgerStatus) for node in simulation.nodes.values() if node.alive
    ]
    assert all(ledger is not None and ledger.compacted_entries > 1000 for ledger in cuts)
    late = [node.core.status(60.0) for node in simulation.nodes.values() if node.index >= 4]
    assert any(status.of(LedgerStatus).adoptions for status in late)


@pytest.mark.quality
@pytest.mark.parametrize(("entries", "seed"), [(1, 1), (10, 4), (10, 1), (10, 3)])
def test_members_agree_on_what_a_banned_attacker_has_published(entries: int, seed: int) -> None:
    """Five honest nodes end with the same sum, although each receives the ban at another time.

    The value limit absorbs one hostile update. Ten can ruin the model, until it is rolled back.
    """
    attack = {"invited": True, "poisoners": 1, "ban_entries": entries}
    result = run(sparse(seconds=24.0, quiet_s=6.0, heal_s=6.0, seed=seed, **attack))
    assert not result.failures
    assert result.ledger is not None
    assert (result.ledger.lost, result.ledger.ledgers, result.ledger.states) == (0, 1, 1)
    if entries == 1:
        assert result.series[-1].accuracy_min > result.series[0].accuracy_mean + 0.4


@pytest.mark.quality
def test_sybil_entries_count_only_in_an_open_swarm() -> None:
    found = [
        run(sparse(nodes=5, seconds=16.0, quiet_s=4.0, invited=invited, poisoners=1, names=30))
        for invited in (True, False)
    ]
    invited, opened = (result.series[-1] for result in found)
    assert invited.accuracy_mean > opened.accuracy_mean + 0.05
    invited_entries, opened_entries = (result.ledger.entries for result in found if result.ledger)
    assert opened_entries > 3 * invited_entries


@pytest.mark.slow
@pytest.mark.parametrize(("steps", "is_aggregated"), [(50, False), (400, True)])
def test_a_fleet_with_a_short_privacy_budget_publishes_every_update(steps, is_aggregated) -> None:
    scenario = Scenario(
        nodes=6,
        hidden=(8,),
        private=Private(epsilon=8, steps=steps),
        limits={"aggregation_members_min": 4},
        step_s=0.1,
        evaluate_s=1e6,
    )
    simulation = Simulation(scenario)
    simulation.world.run(5.0)
    aggregation = simulation.nodes[0].core.status(5.0).of(LedgerStatus).aggregation
    assert (aggregation is not None) == is_aggregated
