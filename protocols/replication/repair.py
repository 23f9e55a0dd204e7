"""Request missing batches from peers, and answer their requests.

A request names some logs and a range of positions in each. The answer is a bounded number of
frames, and the last frame states whether it is complete. At any time there is at most one request
per peer, and one peer per log, so a node never asks faster than its peers answer. Frames of an
answer are exempt from the link's rate limit. If an answer shows that a peer lacks entries it has
claimed, they are not requested from it again.

If a peer has stated that it is behind, a log is only announced to it until an answer has brought
it up to date. Pushes would take the link from the entries that it needs first.

If a frame is lost, the request times out and is repeated, preferably to another peer.
"""

import math
from collections.abc import Callable, Mapping
from statistics import median_low

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.replication.broadcast import Broadcast
from p2pnode.protocols.replication.messages import (
    ASK_ITEMS_MAX,
    BATCHES_HEADER_BYTES,
    COUNT_MAX,
    BatchesKind,
    BatchRequest,
    SignedBatches,
    VectorKind,
    WantedRange,
    batch_bytes,
    split_into_frames,
)
from p2pnode.protocols.replication.peer_state import NEVER, PeerLedgerState
from p2pnode.protocols.wire.entries import AuthorSummary, SignedBatch
from p2pnode.protocols.wire.identity import PeerId, author_of
from p2pnode.protocols.wire.limits import Limits, remember

# How long a push may lag behind another peer's announcement, in addition to two round trips.
IN_FLIGHT_S = 0.1
# A returning node waits for more peers, so that the first need not send everything.
SOURCE_WAIT_S = 1.0
# How long an answer may occupy a link. Shorter answers would leave it mostly idle.
ANSWER_S = 8.0


class RangeRepair:
    """Fills gaps in the ledger by requesting ranges of entries from active peers.

    Args:
        is_idle: Returns True while training is paused. Entries are then requested sooner.
    """

    def __init__(
        self,
        ledger: Ledger,
        limits: Limits,
        peer_states: Mapping[PeerId, PeerLedgerState],
        broadcast: Broadcast,
        is_idle: Callable[[], bool],
    ) -> None:
        self._ledger = ledger
        self._limits = limits
        self._peer_states = peer_states
        self._broadcast = broadcast
        self._is_idle = is_idle
        # For each log, the local count and the time since which more is known to exist.
        self._missing_since: dict[bytes, tuple[int, float]] = {}

    # Requests

    def request_missing(self, turn: Turn) -> None:
        """Send a request to each peer that has missing entries and no outstanding request."""
        for state in self._peer_states.values():
            if state.request.logs or turn.now < state.request.next_at or not state.has_more:
                continue
            wanted, retry_at = self._select_logs(state, turn.now)
            if not wanted:
                state.request.postpone(retry_at)
            elif state.request.start(wanted, turn.now, state.round_trip_s):
                ranges = tuple(self._wanted_range(tag, count) for tag, count in wanted.items())
                turn.send(state.link.peer, BatchRequest(ranges))

    def _wanted_range(self, tag: bytes, local_count: int) -> WantedRange:
        """Return the range to request. It ends where batches that arrived early begin."""
        log = self._ledger.resolve(tag)
        end = None if log is None else self._ledger.next_early_position(log)
        return WantedRange(tag, local_count, COUNT_MAX if end is None else end)

    def _select_logs(self, state: PeerLedgerState, now: float) -> tuple[dict[bytes, int], float]:
        """Return the logs to request from a peer with their local counts, and when to try next."""
        wanted: dict[bytes, int] = {}
        retry_at = math.inf
        for tag in [*state.orphans, *state.ahead]:
            if len(wanted) >= ASK_ITEMS_MAX:
                break
            if tag not in state.orphans and not self.is_missing(state, tag):
                state.ahead.pop(tag, None)
            elif not self._is_requested(tag) and self._is_source(state, tag):
                due_at = self._first_missed_at(tag, now) + self._push_wait_s(state, tag)
                if due_at > now:
                    retry_at = min(retry_at, due_at)
                else:
                    wanted[tag] = self._local_count(tag)
        return wanted, NEVER if retry_at == math.inf else retry_at

    def _is_requested(self, tag: bytes) -> bool:
        return any(tag in state.request.logs for state in self._peer_states.values())

    def _is_source(self, state: PeerLedgerState, tag: bytes) -> bool:
        """Return True if this is the peer to ask for a log: its author, or one chosen by the
        tag.
        """
        if tag in state.orphans:
            return True
        holders = [
            other
            for other in self._peer_states.values()
            if other.is_compared
            and not other.request.timeouts
            and tag in other.ahead
            and self.is_missing(other, tag)
        ]
        if not holders:
            return True
        log = self._ledger.resolve(tag)
        author = None if log is None else author_of(log)
        candidates = [other for other in holders if other.link.peer == author] or holders
        return candidates[tag[0] % len(candidates)] is state

    def _first_missed_at(self, tag: bytes, now: float) -> float:
        """Return when this node first noticed that it lacks the log's next entry."""
        local_count = self._local_count(tag)
        if tag not in self._missing_since or self._missing_since[tag][0] != local_count:
            self._mark_missing(tag, local_count, now)
        return self._missing_since[tag][1]

    def _mark_missing(self, tag: bytes, local_count: int, since: float) -> None:
        if len(self._missing_since) >= self._limits.ledger_logs_max:
            self._missing_since.clear()
        self._missing_since[tag] = local_count, since

    def _push_wait_s(self, state: PeerLedgerState, tag: bytes) -> float:
        """Return how long to wait for a push before requesting, to avoid receiving entries
        twice.
        """
        log = self._ledger.find(tag)
        if log is None or tag in state.orphans:
            return 0.0
        if not self._broadcast.has_parent(log.id):
            return 0.0 if author_of(log.id) == state.link.peer else SOURCE_WAIT_S
        if self._ledger.next_early_position(log.id) is not None:
            return 0.0  # The push has skipped the missing entries.
        round_trips = 1 if self._is_idle() else 2
        return IN_FLIGHT_S + round_trips * state.round_trip_s

    def is_missing(self, state: PeerLedgerState, tag: bytes) -> bool:
        """Return True if the peer seems to have entries of a log that the ledger would accept."""
        local_count = self._local_count(tag)
        has_next_entry = state.bases.get(tag, 0) <= local_count < state.counts.get(tag, 0)
        return has_next_entry and self._ledger.wants(tag)

    def _local_count(self, tag: bytes) -> int:
        log = self._ledger.find(tag)
        return 0 if log is None else log.count

    @property
    def missing_entries(self) -> int:
        """Number of entries that this node lacks and some peer claims to have."""
        claims: dict[bytes, int] = {}
        for state in self._peer_states.values():
            for tag in state.ahead if state.is_compared else ():
                if self.is_missing(state, tag):
                    claims[tag] = max(claims.get(tag, 0), state.counts.get(tag, 0))
        return sum(count - self._local_count(tag) for tag, count in claims.items())

    @property
    def median_missing_entries(self) -> int:
        """The median of the peers' claims, which a single peer cannot raise."""
        claims = []
        for state in self._peer_states.values():
            if not state.is_compared:
                continue
            tags = [tag for tag in state.ahead if self.is_missing(state, tag)]
            claims.append(sum(state.counts[tag] - self._local_count(tag) for tag in tags))
        return median_low(claims) if claims else 0

    # Answers

    def on_answer(
        self, state: PeerLedgerState, message: SignedBatches, now: float, *, has_news: bool
    ) -> None:
        """Process one frame of an answer, after its batches have been added to the ledger."""
        state.request.on_frame(message, now, state.round_trip_s, has_news=has_news)
        if not state.request.logs:
            return
        for batch in message.batches:
            tag = self._ledger.tag(batch.log)
            self._mark_missing(tag, self._local_count(tag), NEVER)  # Request the rest at once.
        if message.kind is not BatchesKind.ANSWER and not self._is_stale(state, message):
            self._finish_request(state, is_complete=message.kind is BatchesKind.END)

    def _is_stale(self, state: PeerLedgerState, message: SignedBatches) -> bool:
        """Return True if a frame answers an earlier request, which had been repeated needlessly.

        If it led to the next request, all later answers would come twice (RFC 1123 4.2.3.1).
        """
        if not message.batches:
            return False
        last = message.batches[-1]
        tag = self._ledger.tag(last.log)
        return last.end <= state.request.logs.get(tag, COUNT_MAX)

    def _finish_request(self, state: PeerLedgerState, *, is_complete: bool) -> None:
        """End a request, and forget the peer's claims that its answer did not confirm."""
        is_exhausted = is_complete or not state.request.had_news
        for tag, old_count in state.request.logs.items():
            state.orphans.pop(tag, None)
            if self._local_count(tag) == old_count and is_exhausted:
                state.ahead.pop(tag, None)
                if tag in state.counts:
                    state.counts[tag] = min(state.counts[tag], old_count)
        state.request.finish()

    def tick(self, turn: Turn) -> None:
        """Time out overdue answers, and send any requests that are due."""
        for state in self._peer_states.values():
            if state.request.logs and turn.now >= state.request.deadline:
                state.request.time_out(turn.now, has_other_peers=len(self._peer_states) > 1)
        self.request_missing(turn)

    @property
    def deadline(self) -> float:
        """The time at which `tick` next has work to do."""
        times = [math.inf]
        for state in self._peer_states.values():
            if state.request.logs:
                times.append(state.request.deadline)
            elif state.has_more and state.request.next_at != NEVER:
                times.append(state.request.next_at)
        return min(times)

    # Peers' requests

    def on_request(self, state: PeerLedgerState, request: BatchRequest, turn: Turn) -> None:
        """Answer a request with as many batches as the link allows, and subscribe the peer."""
        if not state.answer_bucket.take(turn.now):
            return
        bytes_left = self._answer_bytes_max(state)
        unfinished: list[bytes] = []
        batches: list[SignedBatch] = []
        compacted: dict[bytes, AuthorSummary] = {}
        for tag, first, last in request.wants:
            log = self._ledger.find(tag)
            if log is None:
                continue
            remember(state.eager, tag, None, self._limits.ledger_logs_max)
            if bytes_left <= 0:
                unfinished.append(tag)
                continue
            if first < log.base.count:
                compacted[tag] = log.row
                continue
            part = self._ledger.batches_from(log.id, first, bytes_left, last)
            batches += part
            bytes_left -= sum(map(batch_bytes, part))
            if part and part[-1].end < min(last, log.count):
                unfinished.append(tag)

        for tag in unfinished:  # The peer asks again only if it knows that there is more.
            state.to_announce[tag] = None
            if state.is_behind:
                state.eager.pop(tag, None)
                state.announced.pop(tag, None)
        if compacted:  # These rows show the peer that it needs a checkpoint.
            state.send_vector(compacted.values(), VectorKind.UPDATE, turn)
        self._send_answer(state, batches, turn, is_truncated=bool(unfinished))

    def _answer_bytes_max(self, state: PeerLedgerState) -> int:
        """Return the free window, or `ANSWER_S` of throughput if no pushes are waiting."""
        size = max(1, state.window.available)
        if not any(other.outbox for other in self._peer_states.values()):
            size = max(size, int(state.window.bytes_per_s * ANSWER_S))
        frame_bytes = self._limits.frame_bytes_max - BATCHES_HEADER_BYTES
        return min(size, self._limits.answer_frames_max * frame_bytes // 2)

    def _send_answer(
        self, state: PeerLedgerState, batches: list[SignedBatch], turn: Turn, *, is_truncated: bool
    ) -> None:
        if is_truncated:
            state.window.on_blocked()
        frames = list(split_into_frames(batches, self._limits))[: self._limits.answer_frames_max]
        last_frame = frames.pop() if frames else ()
        for frame in frames:
            self._broadcast.send_batches(state, SignedBatches(frame, BatchesKind.ANSWER), turn)
        kind = BatchesKind.FULL if is_truncated else BatchesKind.END
        self._broadcast.send_batches(state, SignedBatches(last_frame, kind), turn)
