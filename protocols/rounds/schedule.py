"""Decide when the next round of training may start.

Rounds normally start `cycle_s` apart. While the model is improving, a node may start early if it
has credit. It earns one credit each time that all recently active authors have published, so the
slowest member or link sets the pace, and a fast member's data get no extra weight. In a planned
run, members keep pace anyway, and need no credit.

Source: Jacobson 1988 (self-clocking in TCP).
"""

from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.rounds.participants import Participants
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits

MAX_CREDIT = 2  # Rounds ahead of the slowest member: one in transit while the next is computed.


class RoundSchedule:
    """The start times of one node's rounds.

    Attributes:
        earliest_round_at: The time at which the peers' rate limits allow the next round.
    """

    def __init__(
        self, settings: LedgerSettings, limits: Limits, participants: Participants, now: float
    ) -> None:
        self._settings = settings
        self._limits = limits
        self._participants = participants
        self.earliest_round_at = now
        self._regular_start_at = now
        self._credit = MAX_CREDIT
        self._credited_at = now
        self._awaited: list[PeerId] = []  # Authors that may not have published since then.

    def next_round_at(self, *, is_improving: bool, is_planned: bool) -> float:
        """Return when the next round may start. It may be early while the model improves."""
        if is_improving and (self._credit > 0 or is_planned):
            return self.earliest_round_at
        return self._regular_start_at

    def on_round_started(self, now: float) -> None:
        """Spend a credit, and schedule the next round within the peers' rate limits."""
        limits = self._limits
        rate_limit_s = self._settings.entries_per_round / limits.entries_per_s_max
        self.earliest_round_at = now + max(rate_limit_s, 1 / limits.pushes_per_s_max)
        self._regular_start_at = now + max(self._settings.cycle_s, limits.round_s_min, rate_limit_s)
        self._credit = max(-1, self._credit - 1)

    def update_credit(self, now: float) -> None:
        """Earn a credit if all active authors have published since the last one."""
        while self._awaited:
            author = self._awaited[-1]
            has_published = self._participants.has_published(author, after=self._credited_at)
            if not has_published:
                if self._participants.is_active(author, now):
                    return
                # The author has left. Negative credit would be permanent, because a round earns at
                # most one.
                self._credit = max(0, self._credit)
            self._awaited.pop()
        self._awaited = self._participants.active(now)
        self._credited_at = now
        self._credit = min(MAX_CREDIT, self._credit + 1)
