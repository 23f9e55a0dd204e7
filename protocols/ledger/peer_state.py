"""State that the ledger mode keeps of each active peer: its entries of every author, open requests,
and rate limits.

Owns the books of single links and their bounds. Decisions are made elsewhere (`broadcast`,
`repair`, `compaction`). A peer's state ends when it stops being active.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.ledger.messages import LedgerSummary
from p2pnode.protocols.wire.entries import SignedBatch
from p2pnode.protocols.wire.limits import Limits

# Bytes: a second of 8 kbit/s; it doubles with each round trip that leaves no queue.
WINDOW_FIRST = 1 << 10
WINDOW_MIN = 1 << 9
WINDOW_MAX = 4 << 20
WINDOW_STEP = 1 << 9
# No line is longer: a longer time means a queue from the beginning (by satellite, twice: 1.2 s)
# (guess).
ROUND_TRIP_S_MAX = 3.0
# A pong later than the quickest by this: there is a queue. A training machine is late, too (guess).
QUEUE_S = 1.0
FORGET = 1.005  # with each pong the quickest one counts as so much slower: lines change
LOST_S = 10.0  # added to four times the quickest: later, the pong counts as lost (guess)
TOKENS = 1 << 32


class CongestionWindow:
    """Congestion window of the line to one peer. Times are seconds of the driver's clock.

    Once half of the window is used, a ping follows the entries. If its pong comes much later than
    the quickest, entries stood in a queue: the window shrinks to the share that would have come in
    time, by half at most. If entries waited for room and there was no queue, the window doubles.
    After the first queue it grows by steps, so that several peers on one uplink get equal parts. An
    entry larger than the window still goes, alone.

    Source: TCP Vegas (Brakmo, Peterson 1995), LEDBAT (RFC 6817); why by steps: Chiu, Jain 1989.
    """

    def __init__(self) -> None:
        self.window = WINDOW_FIRST
        # Bytes in flight (estimate); those of them sent after the last ping.
        self._under_way = self._after = 0
        self._asked: float | None = None  # time of that ping, while its pong is awaited
        self._token = 0
        # The last ping that counted as lost, and its time.
        self._given_up: tuple[int, float] | None = None
        self._quickest_s = math.inf
        self.took_s = 0.0  # round trip of the last pong
        self.queued = False  # there has been a queue
        self.short = False  # a batch waited for room since the last pong

    @property
    def room(self) -> int:
        """Number of bytes that may be sent now.

        With none in flight, one larger batch may be sent.
        """
        return max(0, self.window - self._under_way)

    @property
    def bytes_per_s(self) -> float:
        """Estimated throughput; 0 while unknown.

        The window arrives without a queue, however late the last pong was.
        """
        return self.window / min(self.took_s, self._quickest_s + QUEUE_S) if self.took_s else 0.0

    def fitting(self, sizes: Iterable[int]) -> int:
        """Return how many of these batches (sizes in bytes), in order, may be sent now; the others
        wait.
        """
        room = self.room
        count = 0
        for size in sizes:
            room -= size
            if room < 0 and (count or self._under_way):
                self.short = True
                break
            count += 1
        return count

    def sent(self, size: int) -> None:
        """Count `size` more bytes as in flight."""
        self._under_way += size
        self._after += size

    def ping(self, now: float) -> int | None:
        """Return the token of a ping to send after the entries; None where none is due."""
        due = self.short or not self.took_s or 2 * self._under_way >= self.window
        if self._asked is not None or not self._under_way or not due:
            return None
        self._asked = now
        self._after = 0
        self._token = (self._token + 1) % TOKENS
        return self._token

    def on_pong(self, token: int, now: float) -> None:
        """Count everything sent before that ping as arrived."""
        if self._given_up is not None and token == self._given_up[0]:
            self._measured(now - self._given_up[1], self.window)
            self._given_up = None
        elif self._asked is not None and token == self._token:
            self._measured(now - self._asked, self._under_way - self._after)
            self._arrived()

    def _measured(self, took_s: float, carried: int) -> None:
        """Adjust the window to a pong.

        `carried`: bytes sent before its ping; above the window if a large batch went alone.
        """
        self.took_s = took_s
        self._quickest_s = min(took_s, FORGET * self._quickest_s, ROUND_TRIP_S_MAX)
        if took_s > self._quickest_s + QUEUE_S:
            share = (self._quickest_s + QUEUE_S) / took_s
            self.window = max(WINDOW_MIN, int(self.window * max(0.5, share)), int(carried * share))
            self.queued = True
        elif self.short:
            self.window += WINDOW_STEP if self.queued else max(self.window, carried)
        self.window = min(WINDOW_MAX, self.window)

    def _arrived(self) -> None:
        self._under_way = self._after
        self._asked = None
        self.short = False

    @property
    def lost_at(self) -> float:
        """Time at which the awaited pong counts as lost; infinite if none is awaited."""
        if self._asked is None:
            return math.inf
        return (
            self._asked + LOST_S + (0.0 if self._quickest_s == math.inf else 4 * self._quickest_s)
        )

    def tick(self, now: float) -> None:
        """Give up a ping whose pong is overdue: the bytes sent before it no longer count as in
        flight.
        """
        if self._asked is not None and now >= self.lost_at:
            self._given_up = self._token, self._asked
            self._arrived()

    def is_late(self, now: float) -> bool:
        """Return True if the awaited pong is already so late that there must be a queue."""
        return (
            self._asked is not None
            and now > self._asked + min(self._quickest_s, ROUND_TRIP_S_MAX) + QUEUE_S
        )


NEVER = -math.inf
MET_S_MAX = 2.0  # a link may have been up for long before its peer becomes active


@dataclass(slots=True)
class PeerLedgerState:
    """State of one active peer.

    Times are seconds of the driver's clock; authors are named by their tags (20 bytes).
    """

    link: Link
    pushes: TokenBucket  # frames of new entries to it
    asks: TokenBucket  # requests to it
    answers: TokenBucket  # requests, and parts of vectors, from it that are answered
    met_s: float  # from the link's coming up to its being active: about a round trip
    # Its number of entries of each author, as far as we know.
    theirs: dict[bytes, int] = field(default_factory=dict)
    # Authors of whom it has, or had, more than we.
    ahead: dict[bytes, None] = field(default_factory=dict)
    # Authors whose batches it is pushed: ours, and those it has requested.
    eager: dict[bytes, None] = field(default_factory=dict)
    # Authors of whom it was told that we have entries.
    announced: dict[bytes, None] = field(default_factory=dict)
    # Of these, to be told when the turn ends.
    to_announce: dict[bytes, None] = field(default_factory=dict)
    # Authors whose batches it was told to push no more, and when.
    pruned: dict[bytes, float] = field(default_factory=dict)
    # Of these, to be told when the turn ends.
    to_prune: dict[bytes, None] = field(default_factory=dict)
    line: CongestionWindow = field(default_factory=CongestionWindow)
    # New batches for it, sent when the turn ends, or the line has room.
    out: list[SignedBatch] = field(default_factory=list)
    # Authors to request from it, so that it pushes their batches again.
    orphans: dict[bytes, None] = field(default_factory=dict)
    # comparison of ledgers
    compared: bool = False  # its numbers of entries are known
    heard: LedgerSummary | None = None  # its last summary
    said: LedgerSummary | None = None  # the last summary sent to it
    said_at: float = NEVER
    urgent: bool = True  # send it a summary at once
    graft: bool = False  # and ask it to push us the batches of all authors again
    vector_sent_at: float = NEVER
    entry_bytes: float = 0.0  # of batches on this link since the last vector
    # Authors in the parts of a vector so far.
    named: dict[bytes, None] = field(default_factory=dict)
    proofs_given: bytes = b""  # the digest of its proofs when we began to send it ours
    proofs_left: int = 0  # of ours, still to be sent
    next_proof: int = -1  # index of our proof that it was sent last
    # requests
    # Authors requested, and how many entries of each we had.
    asked: dict[bytes, int] = field(default_factory=dict)
    patience: float = 0.0  # time at which the request counts as lost
    since: float = NEVER  # time of the last frame of an answer, or of the request
    frame_s: float = 0.0  # time that the slowest frame took lately
    misses: int = 0  # requests lost in a row
    gained: bool = False  # the present answer had new entries
    ask_at: float = NEVER  # no request before this time
    due: int = 0  # frames of answers that don't count against its budget
    # Authors to be compared batch by batch, and from which step on.
    forked: dict[bytes, int] = field(default_factory=dict)
    # Authors of whom it has compacted entries that we lack, and its base.
    beyond: dict[bytes, int] = field(default_factory=dict)
    # checkpoints
    # It has requested a checkpoint, and contributes to no checkpoint before it has it.
    lacks_checkpoint: bool = False
    needs_stable_vector: bool = True  # it may not know our stable vector
    stable_vector_sent_at: float = NEVER

    @property
    def trip_s(self) -> float:
        """Seconds that an answer took lately, with the queue before it."""
        measured_s = self.link.round_trip_s
        return max(
            self.line.took_s, min(self.met_s, MET_S_MAX) if measured_s is None else measured_s
        )

    @property
    def has_more(self) -> bool:
        """Return True if there may be entries to request from it."""
        return bool(self.ahead or self.forked or self.orphans)

    def notes(self, tag: bytes, count: int, ours: int, limits: Limits) -> None:
        """Record that the peer has `count` entries of an author; `ours`: the number that we
        have.
        """
        known = self.theirs.get(tag)
        if known is None and len(self.theirs) >= limits.ledger_authors_max:
            return
        if known is None or count > known:
            self.theirs[tag] = count
        if count > ours:
            self.ahead[tag] = None


def new_peer_state(link: Link, limits: Limits, now: float) -> PeerLedgerState:
    """Create the state of a peer that has just become active."""
    return PeerLedgerState(
        link,
        TokenBucket(limits.pushes_per_s_max, limits.pushes_burst_max),
        TokenBucket(limits.asks_per_s_max / 2, limits.asks_burst_max / 2),
        TokenBucket(limits.asks_per_s_max, limits.asks_burst_max),
        now - link.since,
    )
