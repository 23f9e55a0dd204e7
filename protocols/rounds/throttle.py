"""Decide when a node must stop training, or train without producing entries.

Training is *blocked* while the node catches up on many missing entries, but only for a limited
time. A node that has not published since it started also waits for the checkpoint that it is
fetching, unless it can exchange entries with another peer.

In `sparse` mode a node can instead *withhold* entries: it keeps training, and its next update
includes all steps since the last. It does so after a start, until it has what its first peers had.
It also does after an *outage*, the loss of its last link, until it has compared ledgers with a
peer. Updates that it made alone would conflict with the peers' history, and cost a checkpoint.

Peers' claims are unverified, so none of these rules lets a peer stop a node indefinitely.
"""

import math

from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.replication.peer_state import NEVER
from p2pnode.protocols.replication.replicator import Replicator
from p2pnode.protocols.rounds.status import HoldReason, Lag
from p2pnode.protocols.wire.limits import Limits

CATCH_UP_COOLDOWN_FACTOR = 10  # Catching up takes at most a tenth of the time.
LAG_ROUNDS_MAX = 1.0  # One update of each author may be on its way.
BEHIND_S = 2.0  # A lag counts once it has lasted this long, because a busy peer answers late.


class Throttle:
    """Applies the rules in the module docstring. It only reads `replicator`.

    Attributes:
        has_caught_up: Set once the sum holds what this node's first peers had; see `catch_up`.
    """

    def __init__(
        self,
        replicator: Replicator,
        settings: LedgerSettings,
        limits: Limits,
        *,
        now: float,
    ) -> None:
        self.has_caught_up = False
        self._settings = settings
        self._limits = limits
        self._replicator = replicator
        self._ledger = replicator.ledger
        self._peer_states = replicator.peer_states
        self._repair = replicator.repair
        self._adoption = replicator.adoption
        self._publisher = replicator.publisher
        self._started_at = now
        self._now = now
        self._outage_since = NEVER
        self._catch_up_until: float | None = None  # None while the node is not lagging.
        self._next_catch_up_at = now
        self._is_catching_up = False
        self._lag_start: tuple[float, int] | None = None  # With the swarm's entries at that time.

    def update(self, now: float, *, authors: int) -> None:
        """Advance the clock, and start or end a period of catching up."""
        self._now = now
        states = self._peer_states.values()
        if self.outage_s(now) and any(state.is_compared or state.conflict for state in states):
            self._outage_since = NEVER
        self._follow_missing_entries(now)
        self._follow_unapplied_rounds(authors)

    def _follow_missing_entries(self, now: float) -> None:
        """The cooldown keeps a peer that claims entries without end from stopping this node."""
        limits = self._limits
        is_lagging = (
            self._adoption.is_needed(now) or self._repair.missing_entries > limits.lag_entries_max
        )
        if not is_lagging:
            self._catch_up_until = None
        elif self._catch_up_until is None and now >= self._next_catch_up_at:
            self._catch_up_until = now + limits.lag_s_max
            self._next_catch_up_at = now + CATCH_UP_COOLDOWN_FACTOR * limits.lag_s_max
        self._is_catching_up = self._catch_up_until is not None and now < self._catch_up_until

    def _follow_unapplied_rounds(self, authors: int) -> None:
        if self._settings.trains_without_entries and self._lag_rounds(authors) > LAG_ROUNDS_MAX:
            self._lag_start = self._lag_start or (self._now, self._swarm_entries())
        elif self._replicator.has_agreed or not self._peer_states:  # Not between two checkpoints.
            self._lag_start = None

    def _lag_rounds(self, authors: int) -> float:
        """Return how many updates of each other author this node lacks, on average."""
        if self._adoption.is_under_way:
            return math.inf
        states = [state for state in self._peer_states.values() if state.conflict is None]
        claimed = max((state.entries for state in states), default=0)
        missing = max(self._repair.missing_entries, claimed - self._ledger.entries)
        others = max(1, authors - 1, len(states))
        return missing / (others * self._settings.entries_per_round)

    def _swarm_entries(self) -> int:
        return max((state.entries for state in self._peer_states.values()), default=0)

    @property
    def is_behind(self) -> bool:
        """True if this node has lacked more than a round of its peers' updates for a while."""
        return self._lag_start is not None and self._now >= self._lag_start[0] + BEHIND_S

    def lag(self, update_bytes: int) -> Lag | None:
        """Return for how long this node has been behind, and the bandwidth that it needs."""
        if self._lag_start is None:
            return None
        since, entries = self._lag_start
        seconds = self._now - since
        updates = max(0, self._swarm_entries() - entries) / self._settings.entries_per_round
        size = updates * update_bytes
        return Lag(since_s=seconds, needed_bytes_per_s=size / seconds if seconds else 0.0)

    def on_cut_off(self, since: float) -> None:
        """Record the beginning of an outage."""
        self._outage_since = since

    def outage_s(self, now: float) -> float:
        """Return the length of the current outage, or 0 if this node is not waiting for its end."""
        seconds = now - self._outage_since
        return seconds if seconds < self._limits.outage_s_max else 0.0

    @property
    def deadline(self) -> float:
        """When the current period of catching up ends."""
        if self._catch_up_until is None or not self._is_catching_up:
            return math.inf
        return self._catch_up_until

    def should_block(self) -> bool:
        """Return True if training must wait."""
        if self._publisher.published_at == NEVER:
            return self._is_catching_up or (
                self._adoption.is_under_way and not self._replicator.has_agreed
            )
        # Once a node has published, a single peer's claim is not enough to block it.
        lag_entries_max = self._limits.lag_entries_max
        return self._is_catching_up and self._repair.median_missing_entries > lag_entries_max

    def should_withhold(self) -> bool:
        """Return True if training should continue without producing entries."""
        return self._now < self.withholds_until

    @property
    def withholds_until(self) -> float:
        """A starting node's model may be stale, so its update might repeat the peers' progress."""
        if not self._settings.trains_without_entries:
            return NEVER
        grace_ends_at = self._started_at + self._limits.startup_grace_s
        if self._replicator.has_agreed:
            return NEVER if self.has_caught_up else grace_ends_at
        return max(grace_ends_at, self._outage_since + self._limits.outage_s_max)

    def hold_reason(self, *, is_paused: bool, waits_for_links: bool) -> HoldReason | None:
        """Return why this node is not publishing. Short, routine delays are not reported."""
        if self.should_block():
            return HoldReason.CATCHING_UP
        if is_paused:
            return None
        if self._settings.trains_without_entries and self.outage_s(self._now):
            return HoldReason.OUTAGE
        if self._is_overdue() and waits_for_links:
            return HoldReason.SLOW_LINKS
        return None

    def _is_overdue(self) -> bool:
        silent_since = max(self._started_at, self._publisher.published_at)
        return self._now >= silent_since + self._limits.silence_s_max
