"""Check how a planned run ends.

* L3: No member waits forever.
* S6: A member's ledger no longer changes once its run is over.
* L2: A member holds the same sum as all that it reports as having ended with it. If no fault can
  have outlasted the patience, all initial members do, except those that restarted after the end.
  Once `min_members` have come, nobody waits for a member that it has never met.
"""

import math
from collections.abc import Sequence

from p2pnode.protocols.rounds.planned.status import ProgressStatus
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.node import SimulatedNode
from tests.fuzzer.checks import Checks
from tests.fuzzer.violations import ViolationKind

RECOVERY_S = 30.0  # From the last fault until all nodes are connected again.


class PlanChecks:
    """The checks of one planned run.

    Attributes:
        ended_at: When the run was first over for an initial member.
    """

    def __init__(self, checks: Checks, scenario: Scenario) -> None:
        self._checks = checks
        self._scenario = scenario
        self._final_ledgers: dict[SimulatedNode, str] = {}
        self._known: set[str] = set()  # To the first initial member for which it was over.
        self.ended_at = math.inf

    def ended(self, node: SimulatedNode, now: float) -> None:
        """Record that the run is over for an honest node."""
        is_initial = node.index < self._scenario.nodes  # A newcomer may never have met the swarm.
        if is_initial and now < self.ended_at:
            self.ended_at = now
            self._known = {each.id for each in _progress(node, now).members}
        self._final_ledgers.setdefault(node, _ledger(node, now).ledger)

    def end(self, nodes: Sequence[SimulatedNode], now: float) -> None:
        """Check the honest nodes that are up at the end of the simulation."""
        for node in nodes:
            if node not in self._final_ledgers:
                members = _progress(node, now).members
                awaited = [each.name for each in members if each.wait is not None]
                detail = f"has not ended its run, and waits for {awaited}"
                self._checks.violated(node.index, ViolationKind.WAITS_FOREVER, detail)
            elif self._final_ledgers[node] != _ledger(node, now).ledger:
                detail = "has changed its ledger after the end of the run"
                self._checks.violated(node.index, ViolationKind.CHANGED_AFTER_END, detail)

        ended = [node for node in nodes if node in self._final_ledgers]
        witnesses = [node for node in ended if node.started_at < self.ended_at]
        for node in witnesses:
            members = _progress(node, now).members
            agreeing = {each.id for each in members if each.has_same_ledger}
            self._check_one_sum([each for each in witnesses if peer_text(each.peer) in agreeing])
        if self._must_all_agree:
            initial = [node for node in witnesses if node.index < self._scenario.nodes]
            if len(self._known) >= (self._scenario.min_members or self._scenario.nodes):
                initial = [node for node in initial if peer_text(node.peer) in self._known]
            self._check_one_sum(initial)

    @property
    def _must_all_agree(self) -> bool:
        scenario = self._scenario
        recovered_at = scenario.seconds - scenario.heal_s + RECOVERY_S
        return bool(scenario.heal_s) and scenario.patience_s >= recovered_at

    def _check_one_sum(self, nodes: Sequence[SimulatedNode]) -> None:
        sums = {
            node.index: node.ledger_jobs.model.learner.model.digest.hex()[:8]
            for node in nodes
            if node.ledger_jobs is not None
        }
        if len(set(sums.values())) > 1:
            detail = f"the members of an ended run hold different sums: {sums}"
            self._checks.violated(None, ViolationKind.LEDGERS_DIFFER, detail)


def _ledger(node: SimulatedNode, now: float) -> LedgerStatus:
    status = node.core.status(now).of(LedgerStatus)
    assert status is not None, "a planned run has a ledger"
    return status


def _progress(node: SimulatedNode, now: float) -> ProgressStatus:
    status = node.core.status(now).of(ProgressStatus)
    assert status is not None, "a planned run has progress records"
    return status
