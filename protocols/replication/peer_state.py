"""What the ledger modes track about each active peer.

`broadcast`, `anti_entropy`, `repair` and `adoption` act on this state. It is discarded when the
peer becomes inactive.
"""

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.history import LogRelation, relate
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.replication.congestion import CongestionWindow
from p2pnode.protocols.replication.messages import (
    BATCHES_HEADER_BYTES,
    COUNT_MAX,
    SUMMARY_BYTES,
    BatchesKind,
    LedgerCheckpointRequest,
    LedgerSummary,
    SignedBatches,
    VectorKind,
    VectorTotals,
    VersionVector,
    batch_bytes,
    split_vector,
)
from p2pnode.protocols.sparse.code import decode_interval
from p2pnode.protocols.wire.entries import AuthorSummary, SignedBatch
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import Ping

NEVER = -math.inf
HANDSHAKE_S_MAX = 2.0  # A link may be up for a long time before its peer becomes active.
# Initial delay before an unanswered comparison is retried. It doubles.
COMPARE_RETRY_S = 2.0
# A peer may push this many times as much as this node would, because frames bunch up in transit.
PUSH_TOLERANCE = 2.5
ASKS_PER_S_MAX = 20.0  # Requests answered per link. A node sends at most half as many.
ASKS_BURST_MAX = 40.0
MAX_TIMEOUT_DOUBLINGS = 2
TIMEOUT_S_MAX = 20.0  # Enough for a 12 kB frame at 10 kbit/s, or a large batch at 50.
FRAME_GROWTH_MAX = 4.0  # The time of a much smaller frame is mostly latency.
FRAME_TIME_DECAY = 0.9  # Decay of the slowest frame time, per frame.
SLOW_LINK_BYTES_PER_S = 1000  # A vector is not repeated before such a link could have carried it.
# Traffic allowed for summaries, and for vectors, as a fraction of a link's entry bytes.
VECTOR_SHARE = 0.125


@dataclass(frozen=True, slots=True)
class HistoryConflict:
    """A peer's history cannot be merged with this node's.

    Attributes:
        since: When that was first found.
        should_yield: True if this node is the one to adopt the other's checkpoint.
        is_confirmed: True if it was found again after `checkpoint_wait_s`.
        missing: The number of entries that only the peer has.
    """

    since: float
    should_yield: bool
    is_confirmed: bool
    missing: int


class RequestState:
    """The outstanding request for batches to one peer, and the timing of that peer's answers.

    Attributes:
        logs: The requested logs, with their local counts at the time. Empty between requests.
        deadline: When the next frame of the answer is overdue.
        next_at: The earliest time for the next request.
        timeouts: Consecutive requests without an answer.
        had_news: True if the answer has brought new entries.
    """

    def __init__(self, limits: Limits) -> None:
        self.logs: dict[bytes, int] = {}
        self.deadline = 0.0
        self.next_at = NEVER
        self.timeouts = 0
        self.had_news = False
        self._limits = limits
        self._bucket = TokenBucket(ASKS_PER_S_MAX / 2, ASKS_BURST_MAX / 2)
        # When the answer's last frame arrived, or else the request was sent.
        self._last_frame_at = NEVER
        self._is_answering = False  # True if that frame has announced another.
        self._slowest_frame_s = 0.0  # A decaying maximum.
        self._free_frames = 0

    def postpone(self, until: float) -> None:
        """Start no request before this time."""
        self.next_at = until

    def start(self, logs: dict[bytes, int], now: float, round_trip_s: float) -> bool:
        """Start a request and return True, unless the rate limit postpones it."""
        if not self._bucket.take(now):
            self.postpone(now + 1.0 / self._bucket.per_s)
            return False
        self.logs = logs
        self.deadline = now + self._timeout_s(round_trip_s)
        self.next_at = NEVER
        self.had_news = False
        self._free_frames = self._limits.answer_frames_max
        if self._last_frame_at == NEVER:
            self._last_frame_at = now
        return True

    def take_free_frame(self) -> bool:
        """Count a frame of an answer. Return True if it is exempt from the link's rate limit."""
        if not self._free_frames:
            return False
        self._free_frames -= 1
        return True

    def on_frame(
        self, message: SignedBatches, now: float, round_trip_s: float, *, has_news: bool
    ) -> None:
        """Time one frame of an answer, and extend the deadline."""
        if self._last_frame_at != NEVER:
            # After a timeout, the time until the first frame may include a lost request.
            is_ambiguous = self.timeouts and not self._is_answering
            elapsed_s = 0.0 if is_ambiguous else now - self._last_frame_at
            # The next answer may have larger frames.
            if message.kind is BatchesKind.FULL and not self.timeouts:
                size = BATCHES_HEADER_BYTES + sum(map(batch_bytes, message.batches))
                elapsed_s *= min(FRAME_GROWTH_MAX, max(1, self._limits.frame_bytes_max / size))
            self._slowest_frame_s = max(elapsed_s, FRAME_TIME_DECAY * self._slowest_frame_s)
            self._last_frame_at = now
        self._is_answering = message.kind is BatchesKind.ANSWER
        if not self.logs:
            return
        self.had_news |= has_news
        self.timeouts = 0
        # An answer that exceeds its frame limit gets no more time.
        self.deadline = now + self._timeout_s(round_trip_s) if self._free_frames else now

    def finish(self) -> None:
        """End a request that has been answered."""
        self.logs = {}
        self._last_frame_at = NEVER

    def time_out(self, now: float, *, has_other_peers: bool) -> None:
        """Abandon the request, so that its logs can be requested elsewhere."""
        self.logs = {}
        self.timeouts = min(self.timeouts + 1, MAX_TIMEOUT_DOUBLINGS)
        self.next_at = now
        if has_other_peers:  # Let another peer go first.
            self.next_at += self._limits.ask_patience_s / 4

    def _timeout_s(self, round_trip_s: float) -> float:
        """Return how long to wait for the next frame of an answer, with exponential backoff."""
        by_round_trip_s = self._limits.ask_patience_s + 2 * round_trip_s
        timeout_s = max(by_round_trip_s, 2 * self._slowest_frame_s)
        return min(TIMEOUT_S_MAX, timeout_s * 2.0**self.timeouts)


class PeerLedgerState:
    """State of one active peer.

    Logs are identified by their tags, and dicts with values of None are ordered sets. Times are in
    seconds on the driver's clock.
    """

    def __init__(self, link: Link, limits: Limits, now: float) -> None:
        self.link = link
        self.window = CongestionWindow(limits.window_step_bytes)
        self.request = RequestState(limits)
        self._limits = limits
        self._handshake_s = now - link.since  # From connection to activation: about one round trip.

        # Rate limits for frames of batches that are pushed to the peer and by the peer, and for
        # answers to its requests and version vectors.
        self.push_bucket = TokenBucket(limits.pushes_per_s_max, limits.pushes_burst_max)
        self.receive_bucket = TokenBucket(
            PUSH_TOLERANCE * limits.pushes_per_s_max, PUSH_TOLERANCE * limits.pushes_burst_max
        )
        self.answer_bucket = TokenBucket(ASKS_PER_S_MAX, ASKS_BURST_MAX)

        # What the peer holds.
        self.counts: dict[bytes, int] = {}  # Entries per log, as far as is known.
        self.ahead: dict[bytes, None] = {}  # Logs of which it may have more.
        self.forked: set[bytes] = set()  # Logs of which it has another branch.
        self.bases: dict[bytes, int] = {}  # Where it has compacted missing entries.

        # The broadcast tree. The `to_` queues are flushed at the end of each turn.
        self.eager: dict[bytes, None] = {}  # Logs that are pushed to the peer.
        self.forwarded: dict[bytes, None] = {}  # Likewise, but at the request of their authors.
        self.outbox: list[SignedBatch] = []  # Batches that wait for the window.
        self.announced: dict[bytes, None] = {}
        self.to_announce: dict[bytes, None] = {}
        self.pruned: dict[bytes, float] = {}  # When each prune was sent.
        self.to_prune: dict[bytes, None] = {}
        self.orphans: dict[bytes, None] = {}  # Logs it should start pushing.

        # Anti-entropy.
        self.is_compared = False  # True once the histories are known to be mergeable.
        self.conflict: HistoryConflict | None = None
        self.members = 0  # As in its last `VectorTotals`.
        self.compare_at = now + COMPARE_RETRY_S  # The next comparison, regardless of summaries.
        self._compare_retry_s = COMPARE_RETRY_S
        self.may_offer = False  # Each request for a checkpoint allows one offer.
        self.received_summary: LedgerSummary | None = None
        self.sent_summary: LedgerSummary | None = None  # None if a summary is due at once.
        self.summary_sent_at = NEVER
        self._needs_graft = False  # In the next summary, ask the peer to push all logs again.
        self.vector_sent_at = NEVER
        self.entries_at_vector = 0  # The entry count in the last complete vector that was sent.
        self._entry_bytes = 0.0  # Batch traffic on this link that can pay for anti-entropy.
        # The rows received so far.
        self.vector_rows: dict[bytes, AuthorSummary] = {}

    @property
    def round_trip_s(self) -> float:
        """The recent round-trip time, including queueing delay."""
        link_s = self.link.round_trip_s
        if link_s is None:
            link_s = min(self._handshake_s, HANDSHAKE_S_MAX)
        return max(self.window.round_trip_s, link_s)

    @property
    def entries(self) -> int:
        """The number of entries in the peer's last summary, or 0 before the first."""
        return 0 if self.received_summary is None else self.received_summary.entries

    @property
    def is_behind(self) -> bool:
        """As in that summary, like `interval_s`."""
        return self.received_summary is not None and self.received_summary.is_behind

    @property
    def interval_s(self) -> float:
        summary = self.received_summary
        return 0.0 if summary is None else decode_interval(summary.interval)

    @property
    def has_more(self) -> bool:
        """True if there may be entries to request from the peer."""
        return self.is_compared and bool(self.ahead or self.orphans)

    def has_ledger(self, digest: bytes) -> bool:
        """Return True if the peer's last summary has this digest."""
        return self.received_summary is not None and self.received_summary.ledger == digest

    def is_lagging(self, now: float) -> bool:
        """Return True if entries are waiting for the peer, or it reports that it is behind."""
        return bool(self.is_behind or self.outbox) or self.window.is_late(now)

    def is_subscribed(self, tag: bytes) -> bool:
        """Return True if a log is pushed to the peer."""
        return tag in self.eager or tag in self.forwarded

    # Traffic

    def take_sendable(self, batches: list[SignedBatch]) -> list[SignedBatch]:
        """Return the batches that fit in the window. The rest replace the outbox."""
        count = self.window.count_sendable(map(batch_bytes, batches))
        self.outbox = batches[count : count + self._limits.waiting_batches_max]
        return batches[:count]

    def ping_if_due(self, turn: Turn, *, is_urgent: bool = False) -> None:
        """Ask the peer to acknowledge what is in flight; see `CongestionWindow.ping`."""
        if (token := self.window.ping(turn.now, is_urgent=is_urgent)) is not None:
            turn.send(self.link.peer, Ping(token))

    def record_traffic(self, size: int) -> None:
        """Count bytes of batches, sent or received."""
        self._entry_bytes += size

    def can_afford(self, size: float) -> bool:
        """Return True if the link's batch traffic justifies `size` bytes of anti-entropy."""
        return self._entry_bytes * VECTOR_SHARE >= size

    # Summaries and version vectors

    def expire_summary(self, *, graft: bool = False) -> None:
        """Make a summary due at once. With `graft`, it asks the peer to push all logs again."""
        self.sent_summary = None
        self._needs_graft |= graft

    def send_summary(self, summary: LedgerSummary, turn: Turn) -> None:
        """Send a summary, and charge it to the link's batch traffic."""
        turn.send(self.link.peer, replace(summary, graft=self._needs_graft))
        self.sent_summary = summary
        self.summary_sent_at = turn.now
        self._entry_bytes = max(0.0, self._entry_bytes - SUMMARY_BYTES / VECTOR_SHARE)
        self._needs_graft = False

    def on_summary(self, summary: LedgerSummary, local_digest: bytes) -> None:
        """Record the peer's summary. Equal ledgers need no comparison."""
        self.received_summary = summary
        if summary.ledger == local_digest:
            self.agree()
            self.ahead.clear()
            self.forked.clear()

    def send_vector(
        self,
        rows: Iterable[AuthorSummary],
        kind: VectorKind,
        turn: Turn,
        totals: VectorTotals | None = None,
    ) -> None:
        """Send a version vector in parts. Only a complete vector has `totals`."""
        if totals is not None:
            self.entries_at_vector = totals.entries
        for message in split_vector(rows, kind, totals):
            turn.send(self.link.peer, message)

    def collect_rows(self, part: VersionVector) -> dict[bytes, AuthorSummary]:
        """Add a part of the peer's complete vector, and return that vector's rows so far."""
        rows = self.vector_rows
        if len(rows) > self._limits.ledger_logs_max:
            rows.clear()
        rows.update({row.tag: row for row in part.rows})
        if part.totals is not None:
            self.vector_rows = {}
        return rows

    # Comparisons

    def schedule_comparison(self, at: float) -> None:
        """Open a comparison at this time, unless the peers agree before."""
        self.compare_at = at

    def on_comparison_opened(self, vector_bytes: int, now: float) -> None:
        """Charge the opening vector to the link's batch traffic, and schedule a retry."""
        self.vector_sent_at = now
        self._entry_bytes = 0.0
        if self.is_compared and self.compare_at > now:
            return  # A routine comparison is not repeated if it gets no answer.
        transfer_s = 2 * self.round_trip_s + vector_bytes / SLOW_LINK_BYTES_PER_S
        self.compare_at = now + self._compare_retry_s + transfer_s
        self._compare_retry_s = min(self._limits.vector_s, 2 * self._compare_retry_s)

    def on_members_changed(self) -> None:
        """Compare ledgers again, because other entries may count now."""
        self.expire_summary()
        self.vector_sent_at = NEVER

    def on_history_replaced(self, now: float, *, is_source: bool) -> None:
        """Meet the peer again, after a rollback or after adopting a checkpoint."""
        self.suspend(conflict=None)
        self.forked.clear()
        # Request the source's newer entries, however many, instead of another checkpoint.
        self.is_compared = is_source
        self.compare_at = now
        self._compare_retry_s = COMPARE_RETRY_S

    def agree(self) -> None:
        """Record that the histories can be merged."""
        self.is_compared = True
        self.conflict = None
        self.compare_at = math.inf
        self._compare_retry_s = COMPARE_RETRY_S

    def suspend(self, conflict: HistoryConflict | None) -> None:
        """Stop exchanging entries until the next agreement, and forget what the peer holds."""
        self.is_compared = False
        self.conflict = conflict
        self.counts.clear()
        self.ahead.clear()
        self.bases.clear()
        self.outbox.clear()

    def request_checkpoint(self, turn: Turn) -> None:
        """Request the peer's checkpoint, which allows one offer."""
        self.may_offer = True
        missing = 0 if self.conflict is None else self.conflict.missing
        turn.send(self.link.peer, LedgerCheckpointRequest(min(missing, COUNT_MAX)))

    def on_offer_accepted(self) -> None:
        """Allow no further offer until the next request."""
        self.may_offer = False

    # What the peer holds

    def record_count(self, tag: bytes, count: int, local_count: int) -> None:
        """Record that the peer has at least `count` entries of a log."""
        known = self.counts.get(tag)
        if known is None and len(self.counts) >= self._limits.ledger_logs_max:
            return
        if known is None or count > known:
            self.counts[tag] = count
        if count > local_count:
            self.ahead[tag] = None

    def record_forks(self, ledger: Ledger, rows: Collection[AuthorSummary]) -> bool:
        """Record which of these logs the peer has another branch of. Return True if any."""
        forked = {row.tag for row in rows if relate(ledger, row) is LogRelation.FORKED}
        self.forked -= {row.tag for row in rows}
        self.forked |= forked
        return bool(forked)
