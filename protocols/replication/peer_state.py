"""What the ledger modes track about each active peer.

`broadcast`, `anti_entropy`, `repair` and `adoption` act on this state. It is discarded when the
peer becomes inactive.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Self

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.replication.congestion import CongestionWindow
from p2pnode.protocols.replication.messages import LedgerSummary
from p2pnode.protocols.sparse.code import decode_interval
from p2pnode.protocols.wire.entries import AuthorSummary, SignedBatch
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import Ping

NEVER = -math.inf
HANDSHAKE_S_MAX = 2.0  # A link may be up for a long time before its peer becomes active.
# Initial delay before an unanswered comparison is retried. It doubles. Not tuned.
COMPARE_RETRY_S = 2.0
# A peer may push this many times as much as this node would, because frames bunch up in transit.
PUSH_TOLERANCE = 2.5
ASKS_PER_S_MAX = 20.0  # Requests answered per link. A node sends at most half as many.
ASKS_BURST_MAX = 40.0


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


@dataclass(slots=True, kw_only=True)
class PeerLedgerState:
    """State of one active peer.

    Logs are identified by their tags, and dicts with values of None are ordered sets. Times are in
    seconds on the driver's clock.
    """

    link: Link
    handshake_s: float  # From connection to activation: about one round trip.
    window: CongestionWindow = field(default_factory=CongestionWindow)

    # Rate limits.
    push_bucket: TokenBucket  # Frames of batches pushed to the peer.
    receive_bucket: TokenBucket  # Frames of batches pushed by the peer.
    request_bucket: TokenBucket  # Requests sent to the peer.
    answer_bucket: TokenBucket  # Answers to the peer's requests and version vectors.

    # What the peer holds.
    counts: dict[bytes, int] = field(default_factory=dict)  # Entries per log, as far as is known.
    ahead: dict[bytes, None] = field(default_factory=dict)  # Logs of which it may have more.
    forked: set[bytes] = field(default_factory=set)  # Logs of which it has another branch.
    bases: dict[bytes, int] = field(default_factory=dict)  # Where it has compacted missing entries.

    # The broadcast tree. The `to_` queues are flushed at the end of each turn.
    eager: dict[bytes, None] = field(default_factory=dict)  # Logs that are pushed to the peer.
    outbox: list[SignedBatch] = field(default_factory=list)  # Batches that wait for the window.
    announced: dict[bytes, None] = field(default_factory=dict)
    to_announce: dict[bytes, None] = field(default_factory=dict)
    pruned: dict[bytes, float] = field(default_factory=dict)  # When each prune was sent.
    to_prune: dict[bytes, None] = field(default_factory=dict)
    orphans: dict[bytes, None] = field(default_factory=dict)  # Logs it should start pushing.

    # Anti-entropy.
    is_compared: bool = False  # True once the histories are known to be mergeable.
    conflict: HistoryConflict | None = None
    compare_at: float = math.inf  # When to open a comparison, regardless of summaries.
    compare_retry_s: float = COMPARE_RETRY_S
    may_offer: bool = False  # Each request for a checkpoint allows one offer.
    received_summary: LedgerSummary | None = None
    sent_summary: LedgerSummary | None = None
    summary_sent_at: float = NEVER
    needs_summary: bool = True  # Send a summary at once.
    needs_graft: bool = False  # In that summary, ask the peer to push all logs again.
    vector_sent_at: float = NEVER
    entries_at_vector: int = 0  # The ledger's entry count when the last complete vector was sent.
    entry_bytes: float = 0.0  # Batch traffic on this link that can pay for anti-entropy.
    # The rows received so far.
    vector_rows: dict[bytes, AuthorSummary] = field(default_factory=dict)

    # The outstanding request.
    requested: dict[bytes, int] = field(default_factory=dict)  # With the local count at the time.
    request_deadline: float = 0.0
    # When the answer's last frame arrived, or else the request was sent.
    last_frame_at: float = NEVER
    is_answering: bool = False  # True if that frame has announced another.
    slowest_frame_s: float = 0.0  # A decaying maximum.
    timeouts: int = 0  # Consecutive requests without an answer.
    answer_had_news: bool = False
    free_frames: int = 0  # Frames of the answer that are exempt from the link's rate limit.
    next_request_at: float = NEVER

    @classmethod
    def create(cls, link: Link, limits: Limits, now: float) -> Self:
        """Return the state of a peer that has just become active."""
        return cls(
            link=link,
            handshake_s=now - link.since,
            window=CongestionWindow(limits.window_step_bytes),
            compare_at=now + COMPARE_RETRY_S,
            push_bucket=TokenBucket(limits.pushes_per_s_max, limits.pushes_burst_max),
            receive_bucket=TokenBucket(
                PUSH_TOLERANCE * limits.pushes_per_s_max, PUSH_TOLERANCE * limits.pushes_burst_max
            ),
            request_bucket=TokenBucket(ASKS_PER_S_MAX / 2, ASKS_BURST_MAX / 2),
            answer_bucket=TokenBucket(ASKS_PER_S_MAX, ASKS_BURST_MAX),
        )

    @property
    def round_trip_s(self) -> float:
        """The recent round-trip time, including queueing delay."""
        link_s = self.link.round_trip_s
        if link_s is None:
            link_s = min(self.handshake_s, HANDSHAKE_S_MAX)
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

    def is_lagging(self, now: float) -> bool:
        """Return True if entries are waiting for the peer, or it reports that it is behind."""
        return bool(self.is_behind or self.outbox) or self.window.is_late(now)

    def ping_if_due(self, turn: Turn, *, is_urgent: bool = False) -> None:
        """Ask the peer to acknowledge what is in flight; see `CongestionWindow.ping`."""
        if (token := self.window.ping(turn.now, is_urgent=is_urgent)) is not None:
            turn.send(self.link.peer, Ping(token))

    def agree(self) -> None:
        """Record that the histories can be merged."""
        self.is_compared = True
        self.conflict = None
        self.compare_at = math.inf
        self.compare_retry_s = COMPARE_RETRY_S

    def suspend(self, conflict: HistoryConflict | None) -> None:
        """Stop exchanging entries until the next agreement, and forget what the peer holds."""
        self.is_compared = False
        self.conflict = conflict
        self.counts.clear()
        self.ahead.clear()
        self.bases.clear()
        self.outbox.clear()

    def record_count(self, tag: bytes, count: int, local_count: int, limits: Limits) -> None:
        """Record that the peer has at least `count` entries of a log."""
        known = self.counts.get(tag)
        if known is None and len(self.counts) >= limits.ledger_logs_max:
            return
        if known is None or count > known:
            self.counts[tag] = count
        if count > local_count:
            self.ahead[tag] = None
