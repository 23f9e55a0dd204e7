"""Compare ledgers with peers, to find what a broadcast has missed and which histories conflict.

Peers exchange a `LedgerSummary` when they meet, and periodically while their ledgers change. If the
digests differ, the peer with more entries opens a comparison with its `VersionVector`, which has
one *row* per log:

* If the histories can be merged (see `history`), the receiver answers `AGREE`, with the rows
  that differ. Both then request what they lack (see `repair`).
* Otherwise it sends its own vector, which also covers the logs that the opener has listed, and the
  opener either agrees or sends a `FINAL` vector that covers the receiver's logs. Only these replies
  can establish a conflict: the opening vector omits fully compacted logs, which then look as if the
  opener lacked them.

Only the node with the longer branch can see that a log has forked. It therefore lists that log as
fully compacted, which shows the peer that the entries cannot be requested.

Peers in conflict exchange no entries, and compare again with backoff until one has adopted the
other's checkpoint. Between peers without a conflict, summaries and vectors may each cost
`VECTOR_SHARE` of a link's batch traffic, or one message per `vector_s`. Each summary carries a
*fingerprint*: a ledger digest and the hash of the sum at that digest. Equal digests with different
hashes show that two sums have diverged.

Source: Demers et al. 1987 (anti-entropy).
"""

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace

from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.author_log import AuthorLog
from p2pnode.protocols.ledger.history import HistoryDifference, compare_histories
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.replication.messages import (
    FRAME_OVERHEAD_BYTES,
    ROW_BYTES,
    SUMMARY_BYTES,
    LedgerSummary,
    VectorKind,
    VectorTotals,
    VersionVector,
)
from p2pnode.protocols.replication.peer_state import (
    COMPARE_RETRY_S,
    HistoryConflict,
    PeerLedgerState,
)
from p2pnode.protocols.sparse.code import encode_interval
from p2pnode.protocols.wire.entries import AuthorSummary
from p2pnode.protocols.wire.identity import PeerId, author_of
from p2pnode.protocols.wire.limits import Limits, remember

FINGERPRINTS_KEPT = 16  # For comparison with peers that are slightly ahead or behind.
USUAL_LAG_ROUNDS = 8  # Per author, between two connected nodes.
NO_FINGERPRINT = (bytes(16), bytes(16))
IDLE_SUMMARY_S = 1.0  # While training is paused, users are waiting for the nodes to agree.


class AntiEntropy:
    """Keeps each active peer's `is_compared`, `conflict` and entry counts up to date.

    Args:
        active_authors: Returns the authors whose entries are arriving at a given time.
        is_idle: Returns True while training is paused. Ledgers are then compared more often.

    Attributes:
        diverged: How often a peer reported a different sum for the same ledger.
        members: See `VectorTotals`.
    """

    def __init__(
        self,
        ledger: Ledger,
        settings: LedgerSettings,
        limits: Limits,
        *,
        peer_states: Mapping[PeerId, PeerLedgerState],
        active_authors: Callable[[float], Iterable[PeerId]],
        is_idle: Callable[[], bool],
    ) -> None:
        self._ledger = ledger
        self._settings = settings
        self._limits = limits
        self._peer_states = peer_states
        self._active_authors = active_authors
        self._is_idle = is_idle
        self._fingerprints: deque[tuple[bytes, bytes]] = deque(maxlen=FINGERPRINTS_KEPT)
        self._last_divergence: tuple[PeerId, bytes] | None = None  # Peer and ledger digest.
        self._summary: LedgerSummary | None = None
        self._summary_changes = 0  # The value of `Ledger.changes` for which `_summary` is valid.
        self._is_behind = False
        self._interval_s = 0.0
        self.diverged = 0
        self.members = 0

    # Timers

    def tick(self, turn: Turn) -> None:
        """Send the summaries and version vectors that are due."""
        summary = self._summarize()
        for state in self._peer_states.values():
            if turn.now >= self._summary_due_at(state, summary):
                state.send_summary(summary, turn)
            if turn.now >= state.compare_at:
                self._open_comparison(state, turn)

    @property
    def deadline(self) -> float:
        """The time at which `tick` next has work to do."""
        summary = self._cached_summary
        return min(
            (
                min(self._summary_due_at(state, summary), state.compare_at)
                for state in self._peer_states.values()
            ),
            default=math.inf,
        )

    # Summaries

    def announce(self, *, is_behind: bool, interval_s: float) -> None:
        """Send all peers a summary at once if one of these fields has changed."""
        if (is_behind, interval_s) != (self._is_behind, self._interval_s):
            self._is_behind = is_behind
            self._interval_s = interval_s
            self._summary = None
            for state in self._peer_states.values():
                state.expire_summary()

    def on_fingerprint(self, ledger: bytes, state: bytes) -> None:
        """Record that the sum had hash `state` when the ledger had digest `ledger`."""
        self._fingerprints.append((ledger, state))
        self._summary = None

    @property
    def _cached_summary(self) -> LedgerSummary | None:
        """The last summary, unless it is out of date."""
        return self._summary if self._summary_changes == self._ledger.changes else None

    def _summarize(self) -> LedgerSummary:
        if self._cached_summary is not None:
            return self._cached_summary
        fingerprinted, state = self._fingerprints[-1] if self._fingerprints else NO_FINGERPRINT
        self._summary_changes = self._ledger.changes
        self._summary = LedgerSummary(
            ledger=self._ledger.digest,
            entries=self._ledger.entries,
            fingerprinted=fingerprinted,
            state=state,
            graft=False,
            is_behind=self._is_behind,
            interval=encode_interval(self._interval_s),
        )
        return self._summary

    def _summary_due_at(self, state: PeerLedgerState, summary: LedgerSummary | None) -> float:
        """Return when to send a peer the summary, which is None if it must be recomputed."""
        if state.sent_summary is None:
            return -math.inf
        if state.sent_summary == summary and state.has_ledger(self._ledger.digest):
            return math.inf
        # A summary overtakes the outbox, and so shows the peer that it is behind.
        if self._is_idle() or (state.outbox and state.can_afford(SUMMARY_BYTES)):
            return state.summary_sent_at + max(IDLE_SUMMARY_S, 2 * state.round_trip_s)
        if state.can_afford(SUMMARY_BYTES) or not state.is_compared:
            return state.summary_sent_at + self._limits.summary_s
        return state.summary_sent_at + self._limits.vector_s

    def on_summary(self, state: PeerLedgerState, summary: LedgerSummary, turn: Turn) -> None:
        """Compare a peer's summary with the ledger, and send a vector if needed."""
        ledger = self._ledger
        state.on_summary(summary, ledger.digest)
        if summary.graft:
            for log in ledger.live.values():
                remember(state.eager, log.tag, None, self._limits.ledger_logs_max)
        self._check_divergence(state.link.peer, summary, turn)
        if summary.ledger == ledger.digest:
            # No version vector will follow to confirm that the peer has this node's entries.
            own_count = ledger.count(ledger.own_log)
            state.record_count(ledger.tag(ledger.own_log), own_count, own_count)
        elif (summary.entries, summary.ledger) < (ledger.entries, ledger.digest):
            interval_s = self._limits.vector_s
            if self._is_idle():
                interval_s = min(interval_s, 2 * max(IDLE_SUMMARY_S, state.round_trip_s))
            is_overdue = turn.now >= state.vector_sent_at + interval_s
            if is_overdue or state.can_afford(self._vector_bytes):
                self._open_comparison(state, turn)

    def _check_divergence(self, peer: PeerId, summary: LedgerSummary, turn: Turn) -> None:
        """Report a different sum for the same ledger. Either machine may be at fault."""
        if (summary.fingerprinted, summary.state) == NO_FINGERPRINT:
            return  # This placeholder would match the all-zero digest of an empty ledger.
        for digest, sum_hash in self._fingerprints:
            has_diverged = digest == summary.fingerprinted and sum_hash != summary.state
            if has_diverged and (peer, digest) != self._last_divergence:
                self._last_divergence = (peer, digest)
                self.diverged += 1
                turn.report(ReportKind.DIVERGED, peer, "has a different sum for the same ledger")

    # Version vectors

    @property
    def _vector_bytes(self) -> int:
        return ROW_BYTES * len(self._ledger.live) + FRAME_OVERHEAD_BYTES

    def _open_comparison(self, state: PeerLedgerState, turn: Turn) -> None:
        self._send_complete_vector(state, VectorKind.OPEN, (), turn)
        state.on_comparison_opened(self._vector_bytes, turn.now)

    def _send_complete_vector(
        self, state: PeerLedgerState, kind: VectorKind, tags: Iterable[bytes], turn: Turn
    ) -> None:
        """Send the rows of all recent logs, and of the logs with these tags."""
        ledger = self._ledger
        logs = {
            *ledger.live.values(),
            *self._idle_logs(state),
            *filter(None, map(ledger.find, tags)),
        }
        totals = VectorTotals(len(logs), ledger.entries, ledger.digest, self.members)
        rows = [
            replace(log.row, base=log.count) if log.tag in state.forked else log.row for log in logs
        ]
        state.send_vector(rows, kind, turn, totals)

    def _idle_logs(self, state: PeerLedgerState) -> list[AuthorLog]:
        """Return the idle logs to list. Only a possible conflict needs to know their authors."""
        return [] if state.is_compared else self._ledger.recently_idle

    def on_vector(self, state: PeerLedgerState, vector: VersionVector, turn: Turn) -> None:
        """Process one part of a peer's version vector."""
        is_complete_kind = vector.kind >= VectorKind.OPEN
        if vector.kind is VectorKind.AGREE:
            state.agree()
        if not is_complete_kind:
            if self._record_rows(state, vector.rows) and state.is_compared:
                earliest = max(turn.now, state.vector_sent_at + COMPARE_RETRY_S)
                state.schedule_comparison(min(state.compare_at, earliest))
            return

        rows = state.collect_rows(vector)
        if vector.totals is None:
            return
        # If a part was lost, the missing rows would look like a conflict.
        if len(rows) == vector.totals.rows and state.answer_bucket.take(turn.now):
            self._compare(state, vector.kind, rows, vector.totals, turn)

    def _compare(
        self,
        state: PeerLedgerState,
        kind: VectorKind,
        rows: Mapping[bytes, AuthorSummary],
        totals: VectorTotals,
        turn: Turn,
    ) -> None:
        """Answer a complete version vector."""
        state.members = totals.members
        difference = compare_histories(
            self._ledger,
            rows.values(),
            entries=totals.entries,
            digest=totals.digest,
            idle=self._idle_logs(state),
        )
        if self._can_merge(state, difference, turn.now):
            state.agree()
            self._record_rows(state, rows.values())
            state.send_vector(self._rows_to_report(state, rows), VectorKind.AGREE, turn)
            return

        if kind is VectorKind.OPEN:
            state.record_forks(self._ledger, rows.values())
        else:
            self._record_conflict(state, difference, turn.now)
            self._record_rows(state, rows.values())
        if kind is not VectorKind.FINAL:
            self._send_complete_vector(state, VectorKind(kind + 1), rows, turn)

    def _rows_to_report(
        self, state: PeerLedgerState, peer_rows: Mapping[bytes, AuthorSummary]
    ) -> list[AuthorSummary]:
        """Return the local rows that differ from a peer's complete vector."""
        ledger = self._ledger
        rows = [log.row for log in ledger.live.values() if log.tag not in peer_rows]
        for log in filter(None, map(ledger.find, peer_rows)):
            # The peer waits for confirmation of its own entries, so also list those that arrived
            # in a checkpoint and are not in memory.
            is_adopted = author_of(log.id) == state.link.peer and log.id not in ledger.live
            if is_adopted or log.count != peer_rows[log.tag].count:
                rows.append(log.row)
        return rows

    def _handicap(self, state: PeerLedgerState) -> int:
        """Return the entries that have arrived during the last round trip, on one side of a link.

        A vector is out of date when it arrives, so two equally fast sides could both see themselves
        ahead forever. The side with the greater id therefore does not count the entries that it has
        gained since it sent its own vector.
        """
        if author_of(self._ledger.own_log) < state.link.peer:
            return 0
        return max(0, self._ledger.entries - state.entries_at_vector)

    def _can_merge(self, state: PeerLedgerState, difference: HistoryDifference, now: float) -> bool:
        if not difference.is_reachable or state.is_compared:
            return difference.is_reachable
        # In a large swarm, any two nodes differ by a few rounds of each author.
        usual_lag = USUAL_LAG_ROUNDS * self._settings.entries_per_round * len(self._ledger.live)
        return not difference.is_too_large(
            merge_max=self._settings.merge_entries_max,
            catch_up_max=max(self._limits.catch_up_entries_max, usual_lag),
            heard=set(map(self._ledger.author_tag, self._active_authors(now))),
        )

    def _record_conflict(
        self, state: PeerLedgerState, difference: HistoryDifference, now: float
    ) -> None:
        should_yield = difference.should_yield(
            self._settings.weight_unit,
            handicap=self._handicap(state),
            members=self.members,
            peer_members=state.members,
        )
        if state.conflict is None and should_yield:
            for other in self._peer_states.values():
                if other.is_compared:  # It may have what is missing, which saves a checkpoint.
                    other.schedule_comparison(now)
        since = now if state.conflict is None else state.conflict.since
        confirm_at = since + self._limits.checkpoint_wait_s
        is_confirmed = now >= confirm_at
        state.suspend(HistoryConflict(since, should_yield, is_confirmed, difference.behind.total()))
        if not is_confirmed:
            state.schedule_comparison(confirm_at)

    def _record_rows(self, state: PeerLedgerState, rows: Collection[AuthorSummary]) -> bool:
        """Record what a peer has. Return True if a row suggests that the histories conflict."""
        may_conflict = state.record_forks(self._ledger, rows)
        for row in rows:
            log = self._ledger.find(row.tag)
            local_count = 0 if log is None else log.count
            if row.base > local_count:
                may_conflict = True
                if len(state.bases) < self._limits.ledger_logs_max:
                    state.bases[row.tag] = row.base
            elif state.conflict is None:
                state.record_count(row.tag, row.count, local_count)
        return may_conflict
