"""Every part of a swarm keeps learning in `sparse` mode, and the parts converge when they meet.

The ledger is small, so that a simulated minute has as many compactions as weeks would have. Every
run also checks that no node stops publishing, and that all nodes end with the same sum.
"""

from collections.abc import Iterable
from typing import Any

import pytest

from p2pnode.protocols.rounds.mode import LedgerMode
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.sparse.sync_interval import ROUND_STEPS
from tests.fuzzer.chaos import build_with_chaos
from tests.fuzzer.checked import CheckedSimulation
from tests.fuzzer.ledger_checks import LedgerResult

ROUND_S = 2.5
LIMITS = {
    "ledger_bytes_max": 24_000,  # About 40 updates.
    "silence_s_max": 6.0,
    "lag_s_max": 6.0,
    "startup_grace_s": 5.0,
}
SWARM: dict[str, Any] = {
    "hidden": [8],
    "lr": 0.1,
    "batch_size": 16,
    "test_samples": 360,
    "step_s": ROUND_S / ROUND_STEPS,
    "cycle_s": ROUND_S,
    "evaluate_s": 1000.0,
    "checkpoint_every_s": 10.0,
    "grace_s": 10.0,
    "quiet_s": 10.0,
    "limits": LIMITS,
}


def start(**changes: Any) -> CheckedSimulation:
    return CheckedSimulation(build_with_chaos(SWARM | changes))


def status(simulation: CheckedSimulation, index: int) -> LedgerStatus:
    ledger = simulation.nodes[index].core.status(simulation.world.now).of(LedgerStatus)
    assert ledger is not None
    return ledger


def updates_until(simulation: CheckedSimulation, until: float, nodes: Iterable[int]) -> list[int]:
    """Run until a given time, and return how many updates each of these nodes has published."""
    before = {index: status(simulation, index).own_steps for index in nodes}
    simulation.world.run(until)
    return [status(simulation, index).own_steps - count for index, count in before.items()]


def finish(simulation: CheckedSimulation, *, accuracy: float) -> LedgerResult:
    result = simulation.run()
    assert result.ok, result.failures
    assert result.ledger is not None
    assert (result.ledger.ledgers, result.ledger.states) == (1, 1)
    assert result.series[-1].accuracy_min > accuracy
    return result.ledger


def test_lone_node_keeps_publishing() -> None:
    simulation = start(nodes=1, seconds=110.0, limits=LIMITS | {"ledger_bytes_max": 1})
    simulation.world.run(75.0)
    assert status(simulation, 0).compactions >= 3
    [updates] = updates_until(simulation, 100.0, [0])
    assert updates >= 8
    assert finish(simulation, accuracy=0.8).dropped == 0
    assert simulation.series[-1].steps == pytest.approx(100.0 / SWARM["step_s"], rel=0.1)


@pytest.mark.long
def test_two_of_ten_members_carry_on_through_restarts() -> None:
    simulation = start(nodes=10, seconds=125.0, gone=0.8, gone_s=15.0, gone_per_minute=8)
    simulation.world.run(14.0)
    assert status(simulation, 0).participants == 10
    simulation.world.run(40.0)
    survivors = [node.index for node in simulation.swarm.alive]
    assert [status(simulation, index).participants for index in survivors] == [2, 2]

    for restart_at, is_crash in ((40.0, True), (65.0, False), (90.0, True)):
        for index in survivors:
            simulation.swarm.stop_node(index, restart_at + 2.0, silent=is_crash)
        simulation.world.run(restart_at + 10.0)
        assert min(updates_until(simulation, restart_at + 25.0, survivors)) >= 4
        assert [status(simulation, index).participants for index in survivors] == [2, 2]
    assert finish(simulation, accuracy=0.8).compactions > 0


@pytest.mark.quality
def test_groups_that_compacted_apart_converge() -> None:
    """The two newcomers join the first group."""
    simulation = start(
        nodes=4, seconds=120.0, islands=2, islands_until_s=60.0, flash_crowd=2, flash_s=25.0
    )
    nodes = range(6)
    simulation.world.run(59.0)
    assert [simulation.scenario.island(index) for index in nodes] == [0, 0, 1, 1, 0, 0]
    assert all(status(simulation, index).compacted_entries for index in nodes)

    simulation.world.run(90.0)
    assert not any(status(simulation, index).conflicts for index in nodes)
    adoptions = [status(simulation, index).adoptions for index in nodes]
    assert min(adoptions[2:4]) > 0, "the group with less work yields"
    assert min(updates_until(simulation, 110.0, nodes)) >= 6
    assert [status(simulation, index).adoptions for index in nodes] == adoptions
    assert finish(simulation, accuracy=0.8).dropped > 0


@pytest.mark.quality
def test_new_identities_every_day_fill_no_table() -> None:
    """A day lasts 20 s. The creator stays, and the other two members are replaced daily."""
    days = 12
    logs_max = 16
    simulation = start(
        nodes=3,
        seconds=20.0 * days + 10.0,
        heal_s=10.0,
        replace_s=20.0,
        limits=LIMITS | {"ledger_logs_max": logs_max},
    )
    for day in range(days):
        simulation.world.run(20.0 * day + 8.0)
        members = [node.index for node in simulation.swarm.alive]
        assert min(updates_until(simulation, 20.0 * day + 19.9, members)) >= 2, f"day {day}"
        for node in simulation.swarm.alive:
            mode = node.core.mode(LedgerMode)
            assert mode is not None
            assert len(mode.ledger.logs) <= logs_max
    assert len(simulation.nodes) == 1 + 2 * days > logs_max
    assert status(simulation, 0).compactions >= 10
    assert status(simulation, 0).adoptions == 0
    assert finish(simulation, accuracy=0.8).forgotten_logs > 0
