"""Decide when a satisfied member trains although it needs no training itself.

A member that trained alone would pull the shared model toward its own data. So members train
together, and rest together: each update of an unsatisfied peer wakes a satisfied member for a few
rounds, which end early once that peer is satisfied.

A peer may never be satisfied, or may lie. So a member serves each peer for a limited number of
rounds. It then ignores that peer until those rounds make up at most 8% of the time since they
began.

This module is the same for all modes. `bursts` decides whether a member is satisfied, and a
progress record tells the others.
"""

from dataclasses import dataclass

from p2pnode.protocols.api.events import Pause, PauseReason
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember

ROUNDS_PER_UPDATE = 2  # One may be in transit while the next is computed.
# A peer gets this multiple of the member's own longest burst, and at least the minimum.
SERVED_BURSTS_MAX = 4
SERVED_ROUNDS_MIN = 150
SERVED_TIME_SHARE_MAX = 0.08
GAP_S_MAX = 300.0  # A longer time without a result has probably included a pause.


@dataclass(slots=True)
class _Account:
    """The rounds in which a member has served one peer since `opened_at`, and their duration."""

    opened_at: float
    rounds: int = 0
    seconds: float = 0.0

    @property
    def closes_at(self) -> float:
        return self.opened_at + self.seconds / SERVED_TIME_SHARE_MAX


class WakeRule:
    """Applies the rule in the module docstring for one member.

    Attributes:
        pause: The driver's latest reason for taking no steps, or None if it has none.
        has_kept_up: True if this member has ignored no peer since its last round.
    """

    def __init__(self, context: ModeContext) -> None:
        self.pause: PauseReason | None = None
        self.has_kept_up = True
        self._model = context.model
        self._peers_max = context.limits.members_max
        self._rounds_owed: dict[PeerId, int] = {}
        self._accounts: dict[PeerId, _Account] = {}
        self._burst_rounds = 0
        self._rounds_max = SERVED_ROUNDS_MIN
        self._round_began_at = context.now

    @property
    def is_woken(self) -> bool:
        """True while this member is satisfied, but must train."""
        is_idle = self.pause is PauseReason.IDLE
        return is_idle and not self._model.satisfied.issuperset(self._rounds_owed)

    @property
    def is_stopped(self) -> bool:
        """True if the model must not change. The end of a run overrides the user's pause."""
        pace = self._model.pace
        return pace.is_frozen or (self.pause is PauseReason.USER and not pace.have_all_stopped)

    def steps_left(self, steps: int) -> float:
        """Return how many steps the run allows after this many, in a mode without a ledger."""
        pace = self._model.pace
        return 0 if pace.has_stopped else max(0, pace.steps_max - steps)

    @property
    def may_train(self) -> bool:
        """True if there is no pause, or a peer has interrupted it."""
        return self.pause is None or self.is_woken

    def serves(self, peer: PeerId) -> bool:
        """Return True if a peer's updates wake this member."""
        account = self._accounts.get(peer)
        is_ignored = account is not None and account.rounds >= self._rounds_max
        return not is_ignored and peer not in self._model.satisfied

    def on_pause(self, event: Pause) -> None:
        """Record that the driver has begun or ended a pause."""
        self.pause = event.reason if event.paused else None
        if event.paused:
            self._burst_rounds = 0

    def on_update(self, peer: PeerId, now: float) -> None:
        """Record that another member has published the result of a round."""
        if peer in self._model.satisfied:
            return
        if not self.may_train:
            self._round_began_at = now
        account = self._accounts.get(peer)
        if account is None or now >= account.closes_at:
            remember(self._accounts, peer, _Account(now), self._peers_max)
        if self.serves(peer):
            remember(self._rounds_owed, peer, ROUNDS_PER_UPDATE, self._peers_max)
        else:
            self.has_kept_up = False

    def on_round(self, now: float) -> None:
        """Record that this member has completed a round."""
        self.has_kept_up = True
        if self.pause is None:
            self._burst_rounds += 1
            self._rounds_max = max(self._rounds_max, SERVED_BURSTS_MAX * self._burst_rounds)
        else:
            self._charge(min(GAP_S_MAX, now - self._round_began_at))
        self._round_began_at = now
        self._rounds_owed = {
            peer: rounds - 1
            for peer, rounds in self._rounds_owed.items()
            if rounds > 1 and self.serves(peer)
        }

    def _charge(self, seconds: float) -> None:
        """A peer pays for a round that it has begun, even if it is satisfied by the end."""
        for peer in self._rounds_owed:
            if account := self._accounts.get(peer):
                account.rounds += 1
                account.seconds += seconds
