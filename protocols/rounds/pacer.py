"""Decide when a node must stop training, or train without producing entries.

Training is *blocked* while the node catches up on many missing entries, but only for a limited
time. A node that has not published since it started also waits for the checkpoint that it is
fetching, unless it can exchange entries with another peer.

In `sparse` mode a node can instead *withhold* entries: it keeps training, and its next update
includes all steps since the last. It does so:

* after a start or an *outage*, the loss of its last link, until it has compared ledgers with a
  peer. Updates that it made alone would conflict with the peers' history, and cost a checkpoint;
* while entries queue up for most of its links, or the user's rate limits cannot have allowed one
  round of every author since its last update;
* while entries are backlogged, or its last update is still in transit, for at most `silence_s_max`.

An update whose first fragment has been published is never withheld; see `rounds`.

The pacer also measures the backlog to which `flow_control` responds.

Peers' claims are unverified, so none of these rules lets a peer stop a node indefinitely.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import median_high

from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.replication.peer_state import NEVER, PeerLedgerState
from p2pnode.protocols.replication.replicator import Replicator
from p2pnode.protocols.rounds.compression import CompressionControl
from p2pnode.protocols.rounds.flow_control import LAG_ROUNDS_MAX, SINGLE_REQUEST_MAX
from p2pnode.protocols.rounds.status import HoldReason, Lag
from p2pnode.protocols.wire.limits import Limits

CATCH_UP_COOLDOWN_FACTOR = 10  # Catching up takes at most a tenth of the time. Not tuned.
BACKLOG_DIVISOR = 4  # Missing updates of this fraction of the authors count as a backlog.


@dataclass(slots=True, kw_only=True)
class RecentRounds:
    """What `Rounds` has measured. Only that class writes it.

    Attributes:
        swarm_round_s: The length of the participants' rounds, or of this node's if it is faster.
        authors: The number of participants at the start of the last round or part.
        count: The number of completed rounds.
        was_empty: True if the last of them had no entries.
        last_round_s: Its duration, without the time between its parts.
        last_job_s: The duration of the last part, which may have been a whole round.
        update_began_at: When the first entries of the last update were produced, or `NEVER`.
        fragment_entries: Entries in the last update's largest fragment, or 0 if it was whole.
    """

    swarm_round_s: float
    authors: int = 1
    count: int = 0
    was_empty: bool = False
    last_round_s: float = 0.0
    last_job_s: float = 0.0
    update_began_at: float = NEVER
    fragment_entries: int = 0


class Pacer:
    """Applies the rules in the module docstring. It only reads `replicator` and `recent`."""

    def __init__(
        self,
        replicator: Replicator,
        settings: LedgerSettings,
        limits: Limits,
        *,
        recent: RecentRounds,
        compression: CompressionControl | None,
        now: float,
    ) -> None:
        self._settings = settings
        self._limits = limits
        self._replicator = replicator
        self._ledger = replicator.ledger
        self._peer_states = replicator.peer_states
        self._repair = replicator.repair
        self._adoption = replicator.adoption
        self._publisher = replicator.publisher
        self._recent = recent
        self._compression = compression
        self._started_at = now
        self._now = now
        self._outage_since = NEVER
        self._catch_up_until: float | None = None  # None while the node is not lagging.
        self._next_catch_up_at = now
        self._is_catching_up = False
        self._waits_for_backlog = False
        self._lag_start: tuple[float, int] | None = None  # With the swarm's entries at that time.

    def update(self, now: float, *, may_train: bool) -> None:
        """Advance the clock, and start or end a period of catching up."""
        self._now = now
        limits = self._limits
        states = self._peer_states.values()
        if self.outage_s(now) and any(state.is_compared or state.conflict for state in states):
            self._outage_since = NEVER
        is_lagging = (
            self._adoption.is_needed(now) or self._repair.missing_entries > limits.lag_entries_max
        )
        if not is_lagging:
            self._catch_up_until = None
        elif self._catch_up_until is None and now >= self._next_catch_up_at:
            self._catch_up_until = now + limits.lag_s_max
            self._next_catch_up_at = now + CATCH_UP_COOLDOWN_FACTOR * limits.lag_s_max
        self._is_catching_up = self._catch_up_until is not None and now < self._catch_up_until
        if self._compression is not None:
            self._report_backlog(self._compression, may_train=may_train)

    def _report_backlog(self, compression: CompressionControl, *, may_train: bool) -> None:
        lag_rounds = self._lag_rounds()
        is_queued = self._waits_for_backlog and self._recent.was_empty and may_train
        compression.flow.update(
            self._now,
            lag_rounds=lag_rounds,
            is_queued=is_queued,
            current=compression.arriving_ratio,
            round_s=self._recent.swarm_round_s,
        )
        if lag_rounds > LAG_ROUNDS_MAX:
            self._lag_start = self._lag_start or (self._now, self._swarm_entries())
        elif self._replicator.has_agreed or not self._peer_states:  # Not between two checkpoints.
            self._lag_start = None

    def _lag_rounds(self) -> float:
        """Return how many updates of each other author this node lacks, on average."""
        if self._adoption.is_under_way:
            return math.inf
        states = [state for state in self._peer_states.values() if state.conflict is None]
        claimed = max((state.entries for state in states), default=0)
        missing = max(self._repair.missing_entries, claimed - self._ledger.entries)
        others = max(1, self._recent.authors - 1, len(states))
        return missing / (others * self._settings.entries_per_round)

    def _swarm_entries(self) -> int:
        return max((state.entries for state in self._peer_states.values()), default=0)

    def lag(self) -> Lag | None:
        """Return for how long this node has been behind, and the bandwidth that it needs."""
        if self._lag_start is None or self._compression is None:
            return None
        since, entries = self._lag_start
        seconds = self._now - since
        updates = max(0, self._swarm_entries() - entries) / self._settings.entries_per_round
        size = updates * self._compression.update_bytes(SINGLE_REQUEST_MAX)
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
        if not self._settings.trains_without_entries:
            return False
        self._waits_for_backlog = self._has_backlog()
        is_delayed = self._waits_for_backlog or self._is_last_entry_in_transit()
        waits_for_links = self._are_links_saturated() or (is_delayed and not self._is_overdue())
        return waits_for_links or self._awaits_comparison()

    def hold_reason(self, *, is_paused: bool) -> HoldReason | None:
        """Return why this node is not publishing. Short, routine delays are not reported."""
        if self.should_block():
            return HoldReason.CATCHING_UP
        if is_paused:
            return None
        if self._settings.trains_without_entries and self.outage_s(self._now):
            return HoldReason.OUTAGE
        if self._is_overdue() and self._are_links_saturated():
            return HoldReason.SLOW_LINKS
        return None

    def _is_overdue(self) -> bool:
        silent_since = max(self._started_at, self._publisher.published_at)
        return self._now >= silent_since + self._limits.silence_s_max

    def _awaits_comparison(self) -> bool:
        """A starting node's model may be stale, so its update might repeat the peers' progress."""
        is_starting = self._now < self._started_at + self._limits.startup_grace_s
        return (is_starting or self.outage_s(self._now) > 0) and not self._replicator.has_agreed

    def _are_links_saturated(self) -> bool:
        """Each node forwards about one round of every author between two of its own rounds."""
        compression = self._compression
        if compression is None or self._publisher.published_at == NEVER:
            return False
        states = self._peer_states.values()
        if 2 * sum(map(self._is_queued, states)) > len(states):
            return True
        # The earliest update is that of the next job, and it is sent when that job has ended.
        elapsed_s = self._now + self._recent.last_job_s - self._recent.update_began_at
        capacity = elapsed_s * compression.bytes_per_s
        return capacity < compression.round_bytes(
            self._recent.authors, compression.compression_ratio
        )

    def _has_backlog(self) -> bool:
        """Return True if this node is behind its peers, or most peers are behind this node.

        An update in fragments begins right after the last one has ended, so one fragment of each
        author may still be on its way.
        """
        missing_updates = self._repair.median_missing_entries / self._settings.entries_per_round
        if BACKLOG_DIVISOR * missing_updates > self._recent.authors:
            return True
        tag = self._ledger.tag(self._ledger.own_log)
        own_count = self._ledger.count(self._ledger.own_log)
        fragment = self._recent.fragment_entries
        peers_behind = 0
        states = [state for state in self._peer_states.values() if state.is_compared]
        for state in states:
            lacks_entries = tag in state.eager and state.counts.get(tag, 0) < own_count - fragment
            if lacks_entries or self._is_queued(state) or state.window.is_late(self._now):
                peers_behind += 1
        return 2 * peers_behind > len(states)

    def _is_queued(self, state: PeerLedgerState) -> bool:
        queued_entries = sum(batch.count for batch in state.outbox)
        return queued_entries > self._recent.fragment_entries * self._recent.authors

    def _is_last_entry_in_transit(self) -> bool:
        """Return True if the next update would be ready before the last reaches half the peers.

        Only subscribers count. The round-trip time of an idle link may date from an old queue.
        So may the failure detector's on a busy link, which only the window keeps measuring.
        """
        tag = self._ledger.tag(self._ledger.own_log)
        subscribers = [state for state in self._peer_states.values() if tag in state.eager]
        if not subscribers:
            return False
        round_trip_s = median_high(
            state.window.round_trip_s or state.round_trip_s for state in subscribers
        )
        arrives_at = self._publisher.published_at + round_trip_s / 2
        return self._now + self._recent.last_job_s < arrives_at
