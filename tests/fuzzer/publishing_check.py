"""Check L3: every honest node keeps publishing, whatever happens to the others.

The rules in `rounds/throttle.py` let a node withhold its entries for `silence_s_max`, or for
`startup_grace_s` after a start. It may then catch up for `lag_s_max`. On top of that come the round
that was under way, the round that produces the entries, and the wait for a batch to fill.

The clock restarts whenever a node is unable to publish, or a rule without a time limit applies:

* Its process is suspended, or its training is paused or has diverged.
* The bandwidth or an outage holds it back.
* In a planned run, it waits for other members, as it also does after a start, or has finished.
* It has just joined, and is receiving a checkpoint.
"""

import math
from dataclasses import dataclass

from p2pnode.protocols.api.jobs import StepsTaken
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.rounds.planned.status import ProgressStatus
from p2pnode.protocols.rounds.status import HoldReason, LedgerStatus
from p2pnode.simulations.scenarios.scenario import Scenario
from tests.fuzzer.checks import CHECK_S, Checks
from tests.fuzzer.violations import ViolationKind

ROUNDS_MAX = 2  # The round that was under way, and the round that produces the entries.


@dataclass(slots=True)
class _Progress:
    """One node's entries since it started."""

    started_at: float
    silent_since: float
    round_s: float  # Its longest round.
    produced: int = 0
    published: int = 0
    current_round_s: float = 0.0  # The parts of its current round so far.
    can_produce: bool = True


class PublishingCheck:
    """Measures how long each node goes without publishing.

    Attributes:
        longest_silence_s: The longest such time so far.
    """

    def __init__(self, checks: Checks, scenario: Scenario, entry_bytes: int) -> None:
        limits = scenario.core_limits()
        self._checks = checks
        self._entry_bytes = entry_bytes
        self._cycle_s = max(scenario.cycle_s, limits.round_s_min)
        withholding_s = max(limits.silence_s_max, limits.startup_grace_s)
        batch_wait_s = scenario.batch_wait_s if scenario.mode == "scalars" else 0.0
        self._waiting_s_max = withholding_s + limits.lag_s_max + batch_wait_s + CHECK_S
        self._nodes: dict[int, _Progress] = {}
        self.longest_silence_s = 0.0

    def started(self, node: int, now: float) -> None:
        """Record that a node has started."""
        self._nodes[node] = _Progress(started_at=now, silent_since=now, round_s=self._cycle_s)

    def round_started(self, node: int, seconds: float) -> None:
        """Record that a node has begun a round, or a part of one, of this length."""
        progress = self._nodes[node]
        progress.current_round_s += seconds
        progress.round_s = max(progress.round_s, progress.current_round_s)

    def round_ended(self, node: int, result: StepsTaken) -> None:
        """Record the entries of a round, or of a part of one."""
        progress = self._nodes[node]
        progress.produced += len(result.codes) // self._entry_bytes
        if result.is_partial:
            return
        progress.current_round_s = 0.0
        progress.can_produce = math.isfinite(result.loss)

    def sample(self, node: int, status: CoreStatus, now: float, *, is_suspended: bool) -> None:
        """Check an honest node. This must be called every `CHECK_S`."""
        ledger = status.of(LedgerStatus)
        assert ledger is not None, "only the ledger modes publish entries"
        progress = self._nodes[node]
        published = progress.produced - ledger.unpublished
        is_unable = is_suspended or ledger.paused or not progress.can_produce
        is_excused = _is_excused(ledger, status)
        if published > progress.published or is_unable or is_excused:
            progress.silent_since = now
        progress.published = published

        silence_s = now - progress.silent_since
        silence_s_max = self._waiting_s_max + ROUNDS_MAX * progress.round_s
        self.longest_silence_s = max(self.longest_silence_s, silence_s)
        if silence_s > silence_s_max:
            detail = (
                f"has published nothing for {silence_s:.0f} s, above the limit of "
                f"{silence_s_max:.0f} s"
            )
            self._checks.violated(node, ViolationKind.STOPPED_PUBLISHING, detail)
            progress.silent_since = now


def _is_excused(ledger: LedgerStatus, status: CoreStatus) -> bool:
    if progress := status.of(ProgressStatus):
        is_waiting = any(member.wait is not None for member in progress.members)
        is_waiting |= not progress.pace.has_quorum
        if is_waiting or progress.pace.has_stopped:
            return True
    if ledger.held_back is HoldReason.CATCHING_UP:
        return status.fetches > 0
    return ledger.held_back is not None
