"""Each check of the ledger modes detects a fault that is planted in the real core or trainer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from p2pnode.learning.ledger import LedgerLearner
from p2pnode.protocols.api.events import Pause
from p2pnode.protocols.api.jobs import Inspected, Verdict
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger import ledger as ledger_module
from p2pnode.protocols.ledger.log_table import LogTable
from p2pnode.protocols.replication.adoption import Adoption
from p2pnode.protocols.rounds.mode import LedgerMode
from p2pnode.protocols.rounds.pacer import Pacer
from p2pnode.protocols.wire.identity import LogId, log_id
from p2pnode.simulations.scenarios.loading import build
from tests.fuzzer.checked import CheckedSimulation
from tests.fuzzer.violations import ViolationKind

# One entry per node and second, in a ledger that holds twelve.
LIMITS = {
    "ledger_bytes_max": 6000,
    "silence_s_max": 3.0,
    "lag_s_max": 3.0,
    "startup_grace_s": 3.0,
}
PAIR = {
    "mode": "scalars",
    "nodes": 2,
    "seconds": 24.0,
    "quiet_s": 8.0,
    "grace_s": 5.0,
    "evaluate_s": 24.0,
    "hidden": [2],
    "test_samples": 20,
    "local_steps": 1,
    "cycle_s": 1.0,
    "batch_entries": 1,
    "batch_wait_s": 0.0,
    "limits": LIMITS,
}
# The second node returns when the entries that it lacks have been compacted.
ABSENCE = {"absent": 0.5, "absent_s": 3.0, "absent_for_s": 12.0}


def start(**changes: Any) -> CheckedSimulation:
    return CheckedSimulation(build(PAIR | changes))


def kinds(simulation: CheckedSimulation) -> set[ViolationKind]:
    """Run to the end, and return the kinds of all violations."""
    result = simulation.run()
    assert result.ok == (not simulation.checks.violations)
    return {violation.kind for violation in simulation.checks.violations}


def test_absence_without_a_planted_fault_passes() -> None:
    result = start(**ABSENCE).run()
    assert result.ok, result.failures
    assert result.ledger is not None
    assert result.ledger.compactions > 0
    assert result.ledger.adoptions == 1


def test_detects_a_conflict_that_is_never_resolved(monkeypatch: pytest.MonkeyPatch) -> None:
    on_inspected = Adoption.on_inspected

    def refuse(adoption: Adoption, result: Inspected, turn: Turn, *, guards_model: bool) -> None:
        refused = replace(result, verdict=Verdict.BAD)
        on_inspected(adoption, refused, turn, guards_model=guards_model)

    monkeypatch.setattr(Adoption, "on_inspected", refuse)
    assert ViolationKind.LEDGERS_DIFFER in kinds(start(**ABSENCE))


def test_detects_entries_that_all_nodes_lose() -> None:
    """The nodes agree in the end, so only the record of what they held reveals the loss."""
    simulation = CheckedSimulation(build(PAIR | {"limits": {}}))
    simulation.world.run(20.0)
    for node in simulation.nodes.values():
        node.handle(Pause(True))
    simulation.world.run(25.0)
    for node in simulation.nodes.values():
        mode = node.core.mode(LedgerMode)
        assert mode is not None
        mode.ledger.adopt((), merge_max=0)
        mode.jobs.reset(())
        node.ledger_jobs.model.learner.model.load_sum({}, None)
        node.handle(Pause(True))  # Any event starts the next job.
    assert kinds(simulation) == {ViolationKind.LOST_ENTRIES}


def test_detects_an_adoption_that_keeps_the_old_sum(monkeypatch: pytest.MonkeyPatch) -> None:
    def adopt_counts(learner: LedgerLearner, counts: Mapping[LogId, int], *_: object) -> None:
        learner.model.counts = dict(counts)

    monkeypatch.setattr(LedgerLearner, "_replace_sum", adopt_counts)
    simulation = start(**ABSENCE)
    simulation.run()
    first = simulation.checks.violations[0]
    assert first.kind is ViolationKind.WRONG_SUM
    assert first.time < 16.0, "it is detected at the adoption"


def test_detects_counts_of_entries_that_do_not_exist(monkeypatch: pytest.MonkeyPatch) -> None:
    adopt = LedgerLearner.adopt

    def inflate(
        learner: LedgerLearner, counts: Mapping[LogId, int], *rest: Any, **more: Any
    ) -> None:
        adopt(learner, {log: count + 100 for log, count in counts.items()}, *rest, **more)

    monkeypatch.setattr(LedgerLearner, "adopt", inflate)
    assert ViolationKind.UNKNOWN_ENTRIES in kinds(start(**ABSENCE))


def test_detects_a_forgotten_log_that_is_applied_again(monkeypatch: pytest.MonkeyPatch) -> None:
    compact = LogTable.compact
    reported: list[LogId] = []

    def lose_a_log(
        table: LogTable, applied: Mapping[LogId, int], keep: LogId, *, is_lean: bool
    ) -> list[LogId]:
        others = [log for log in applied if log != keep and log in table.live]
        if reported or not others:
            return compact(table, applied, keep, is_lean=is_lean)
        reported.append(others[0])  # It is still listed, so its entries seem to be new.
        return list(reported)

    monkeypatch.setattr(LogTable, "compact", lose_a_log)
    assert ViolationKind.APPLIED_TWICE in kinds(start(seconds=12.0))


def test_detects_a_log_that_is_reused_after_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger_module, "log_id", lambda author, start: log_id(author, 0))
    simulation = CheckedSimulation(build(PAIR | {"nodes": 1, "fsync_s": 100.0}))
    simulation.world.run(5.0)
    simulation.swarm.stop_node(0, 6.0, silent=True)
    assert ViolationKind.EQUIVOCATION in kinds(simulation)


def test_detects_a_ledger_that_outgrows_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LogTable, "compact", lambda *_, **__: [])
    assert kinds(start(nodes=1)) == {ViolationKind.TABLE_OVERFLOW}


def test_table_limit_follows_the_models_size() -> None:
    result = start(mode="sparse", nodes=1, step_s=0.04, limits={"ledger_bytes_max": 100}).run()
    assert result.ok, result.failures
    assert result.ledger is not None
    assert result.ledger.compactions > 0


@pytest.mark.parametrize(
    ("mode", "rule"), [("sparse", "should_withhold"), ("scalars", "should_block")]
)
def test_detects_a_node_that_stops_publishing_without_peers(
    mode: str, rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Pacer, rule, lambda pacer: True)
    assert kinds(start(mode=mode, nodes=1, step_s=0.04)) == {ViolationKind.STOPPED_PUBLISHING}


def test_frozen_node_need_not_publish() -> None:
    simulation = CheckedSimulation(build(PAIR | {"nodes": 1}))
    simulation.world.run(1.0)
    simulation.nodes[0].freeze()
    simulation.world.at(15.0, simulation.nodes[0].thaw)
    assert simulation.run().ok
