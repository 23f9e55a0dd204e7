"""Requests for batches that we lack, and answers to the requests of peers.

Owns the choice of peer for each author, the time at which an answer counts as lost, and the length
of answers. A request names some authors and a step for each. The answer is a bounded number of
frames with their batches; its last frame tells whether it holds all of them. There is one request
for each peer and one peer for each author at a time. Frames of a requested answer don't count as a
flood, however fast they come. Must never ask faster than peers answer, nor again for entries that
an answer has shown its sender to lack.

Frames may be lost: then later batches leave a gap and aren't taken, and after a timeout we ask
again, another peer if there is one. Idea: windows as in `fetch`; credit-based flow control.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import median_low

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.broadcast import Broadcast
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.messages import (
    BATCHES_HEADER_BYTES,
    COUNT_MAX,
    BatchesKind,
    BatchRequest,
    SignedBatches,
    batch_bytes,
    split_into_frames,
)
from p2pnode.protocols.ledger.peer_state import NEVER, PeerLedgerState
from p2pnode.protocols.wire.entries import AuthorSummary, SignedBatch
from p2pnode.protocols.wire.identity import PeerId, author_of
from p2pnode.protocols.wire.limits import Limits

MISSES_MAX = 2  # doublings of the timeout
PATIENCE_S_MAX = 20.0  # 12 KB at 10 kbit/s
FORGET = 0.9  # of the slowest frame, with each
# And two round trips: new entries may be on their way for so long after another peer has them
# (guess).
UNDER_WAY_S = 0.1
# So long a returning node waits for more peers to ask: else the first one sends it the entries of
# all (guess).
OTHERS_S = 1.0
# An answer fills a line for so long: if shorter, most of the time would pass between two (guess).
ANSWER_S = 8.0


class RangeRepair:
    """Requests of one node. `peer_states`: by active peer."""

    def __init__(
        self,
        ledger: Ledger,
        limits: Limits,
        peer_states: Mapping[PeerId, PeerLedgerState],
        broadcast: Broadcast,
    ) -> None:
        self._ledger = ledger
        self._limits = limits
        self._peer_states = peer_states
        self._broadcast = broadcast
        self._asked: dict[bytes, PeerId] = {}  # the peer that each author is requested from
        # Our number of entries of an author, and since when we lack more.
        self._lacked: dict[bytes, tuple[int, float]] = {}

    # --- requests ---------------------------------------------------------------------------------

    def request_missing(self, turn: Turn) -> None:
        """Ask every peer that has entries we lack and owes us no answer."""
        for peer_state in self._peer_states.values():
            if peer_state.asked or turn.now < peer_state.ask_at or not peer_state.has_more:
                continue
            wants, peer_state.ask_at = self._missing_from(peer_state, turn.now)
            if not wants:
                continue
            if not peer_state.asks.take(turn.now):
                peer_state.ask_at = turn.now + 1.0 / peer_state.asks.per_s
                continue
            peer_state.asked = wants
            peer_state.gained = False
            peer_state.due = self._limits.answer_frames_max
            peer_state.since = turn.now if peer_state.since == NEVER else peer_state.since
            peer_state.patience = turn.now + self._patience_s(peer_state)
            self._asked.update(dict.fromkeys(wants, peer_state.link.peer))
            turn.send(
                peer_state.link.peer,
                BatchRequest(
                    tuple(self._want(peer_state, tag, first) for tag, first in wants.items())
                ),
            )

    def _want(self, peer_state: PeerLedgerState, tag: bytes, first: int) -> tuple[bytes, int, int]:
        """Return the request for an author of whom we have `first` entries; it ends before the
        entries that came early.
        """
        log = self._ledger.log_of(tag)
        early = None if log is None or tag in peer_state.forked else self._ledger.next_early(log)
        return tag, peer_state.forked.get(tag, first), COUNT_MAX if early is None else early

    def _patience_s(self, peer_state: PeerLedgerState) -> float:
        """Return the timeout for a frame of an answer: the larger of twice the slowest lately, and
        a round trip with its margin.

        It doubles with each lost request.
        """
        usual = max(self._limits.ask_patience_s + 2 * peer_state.trip_s, 2 * peer_state.frame_s)
        return min(PATIENCE_S_MAX, usual * 2.0**peer_state.misses)

    def _missing_from(
        self, peer_state: PeerLedgerState, now: float
    ) -> tuple[dict[bytes, int], float]:
        """Return the authors to request from `peer_state`, with our number of entries of each, and
        the time of the next try.
        """
        wants: dict[bytes, int] = {}
        later = math.inf
        for tag in [*peer_state.orphans, *peer_state.forked, *peer_state.ahead]:
            if len(wants) >= self._limits.ask_items_max:
                break
            if tag in peer_state.orphans or self.is_missing(peer_state, tag):
                if tag in self._asked or not self._is_source(peer_state, tag):
                    continue
                if (due := self._lacked_since(tag, now) + self._under_way_s(peer_state, tag)) > now:
                    later = min(later, due)
                else:
                    wants[tag] = self._our_count(tag)
            else:
                peer_state.ahead.pop(tag, None)
                peer_state.forked.pop(tag, None)
        return wants, NEVER if wants or later == math.inf else later

    def _is_source(self, peer_state: PeerLedgerState, tag: bytes) -> bool:
        """Return True if this peer is the one to ask for this author: the author itself, or one of
        those with more, in turn.
        """
        if tag in peer_state.orphans or tag in peer_state.forked:
            return True
        having = [
            one
            for one in self._peer_states.values()
            if not one.misses and tag in one.ahead and self.is_missing(one, tag)
        ]
        log = self._ledger.log_of(tag)
        itself = [one for one in having if log is not None and one.link.peer == author_of(log)]
        return not having or (itself or having)[tag[0] % len(itself or having)] is peer_state

    def _lacked_since(self, tag: bytes, now: float) -> float:
        """Return the time since which we lack this author's next entry, as far as requests have
        shown.
        """
        ours = self._our_count(tag)
        if self._lacked.get(tag, (-1, now))[0] != ours:
            self._set_lacked(tag, ours, now)
        return self._lacked[tag][1]

    def _set_lacked(self, tag: bytes, ours: int, since: float) -> None:
        if len(self._lacked) >= self._limits.ledger_authors_max:
            self._lacked.clear()
        self._lacked[tag] = ours, since

    def _under_way_s(self, peer_state: PeerLedgerState, tag: bytes) -> float:
        """Return how long to wait for entries that this peer has already to be pushed to us: a
        request would bring them twice.

        It is short for entries that were passed over, and for authors whose batches no peer pushes
        to us.
        """
        log = self._ledger.log_of(tag)
        if log is None or tag in peer_state.orphans or tag in peer_state.forked:
            return 0.0
        if not self._broadcast.is_fed(log):
            return 0.0 if author_of(log) == peer_state.link.peer else OTHERS_S
        # While no entries are made, those already sent are nearly here.
        trips = 1 if self._broadcast.idle else 2
        return (
            UNDER_WAY_S + trips * peer_state.trip_s if self._ledger.next_early(log) is None else 0.0
        )

    def is_missing(self, peer_state: PeerLedgerState, tag: bytes) -> bool:
        """Return True if `peer_state` has entries of this author that would count here, as far as
        we know.
        """
        ours = self._our_count(tag)
        log = self._ledger.log_of(tag)
        if tag in peer_state.forked:
            return True
        more = peer_state.theirs.get(tag, 0) > ours >= peer_state.beyond.get(tag, 0)
        return more and (log is None or self._ledger.takes(log, ours))

    def _our_count(self, tag: bytes) -> int:
        log = self._ledger.log_of(tag)
        return 0 if log is None else self._broadcast.count(log)

    @property
    def missing_entries(self) -> int:
        """Number of entries that peers have, or claim to have, and we lack."""
        claims: dict[bytes, int] = {}
        for peer_state in self._peer_states.values():
            for tag in peer_state.ahead:
                if self.is_missing(peer_state, tag):
                    claims[tag] = max(claims.get(tag, 0), peer_state.theirs.get(tag, 0))
        return sum(count - self._our_count(tag) for tag, count in claims.items())

    @property
    def usually_missing(self) -> int:
        """Median over peers of the entries that each has, or claims to have, and we lack: a single
        peer can't raise it.
        """
        found = [
            sum(
                one.theirs[tag] - self._our_count(tag)
                for tag in one.ahead
                if self.is_missing(one, tag)
            )
            for one in self._peer_states.values()
        ]
        return median_low(found or [0])

    # --- answers ----------------------------------------------------------------------------------

    def on_answer(
        self, peer_state: PeerLedgerState, batches: SignedBatches, now: float, *, gained: bool
    ) -> None:
        """Process a frame of an answer; `gained`: it had new entries."""
        if peer_state.since != NEVER:
            # After a miss, the lost request took part of it.
            took_s = 0.0 if peer_state.misses else now - peer_state.since
            peer_state.frame_s = max(took_s, FORGET * peer_state.frame_s)
            peer_state.since = now
        if not peer_state.asked:
            return
        peer_state.gained = peer_state.gained or gained
        peer_state.misses = 0
        peer_state.patience = (
            now + self._patience_s(peer_state) if peer_state.due else now
        )  # an answer with more frames than allowed gets no more time
        for batch in batches.batches:
            tag = self._ledger.tag(batch.log)
            # The next entries it lacks are requested at once.
            self._set_lacked(tag, self._our_count(tag), NEVER)
            if tag in peer_state.forked:
                peer_state.forked[tag] = max(peer_state.forked[tag], batch.first + batch.count)
        if batches.part is not BatchesKind.ANSWER:
            self._finish_request(peer_state, whole=batches.part is BatchesKind.END)

    def _finish_request(self, peer_state: PeerLedgerState, *, whole: bool) -> None:
        """End a request.

        Entries that its answer should have held and didn't, the peer lacks, or we don't take.
        """
        peer_state.since = NEVER
        for tag, before in peer_state.asked.items():
            peer_state.orphans.pop(tag, None)
            if whole:
                peer_state.forked.pop(tag, None)
            if (
                self._our_count(tag) == before
                and (whole or not peer_state.gained)
                and tag not in peer_state.forked
            ):
                peer_state.ahead.pop(tag, None)
                if tag in peer_state.theirs:
                    peer_state.theirs[tag] = min(peer_state.theirs[tag], self._our_count(tag))
        self.abandon_request(peer_state)

    def tick(self, turn: Turn) -> None:
        """Give up answers that are overdue, so that other peers are asked."""
        for peer_state in self._peer_states.values():
            if peer_state.asked and turn.now >= peer_state.patience:
                self.abandon_request(peer_state)
                peer_state.misses = min(peer_state.misses + 1, MISSES_MAX)
                peer_state.ask_at = (
                    turn.now
                    if len(self._peer_states) == 1
                    else turn.now + self._limits.ask_patience_s / 4
                )
        self.request_missing(turn)

    def abandon_request(self, peer_state: PeerLedgerState) -> None:
        """Give up the request to a peer, so that others are asked."""
        for tag in peer_state.asked:
            self._asked.pop(tag, None)
        peer_state.asked = {}

    @property
    def deadline(self) -> float:
        """Earliest time at which `tick` has something to do."""
        times = [math.inf]
        for peer_state in self._peer_states.values():
            if peer_state.asked:
                times.append(peer_state.patience)
            elif peer_state.has_more and peer_state.ask_at != NEVER:
                times.append(peer_state.ask_at)
        return min(times)

    # --- requests of peers ------------------------------------------------------------------------

    def on_request(self, peer_state: PeerLedgerState, ask: BatchRequest, turn: Turn) -> None:
        """Answer with the requested batches, within the bounds; the peer may then ask again."""
        if not peer_state.answers.take(turn.now):
            return
        frame = self._limits.frame_bytes_max - BATCHES_HEADER_BYTES
        # An answer is as long as the line has room for, or as it carries in `ANSWER_S` while no new
        # entries wait
        line = peer_state.line
        news_waits = any(one.out for one in self._peer_states.values())
        carried = max(1, line.room, 0 if news_waits else int(line.bytes_per_s * ANSWER_S))
        left = min(self._limits.answer_frames_max * frame // 2, carried)
        full = False
        found: list[SignedBatch] = []
        # Authors whose requested entries are compacted here.
        compacted: dict[bytes, AuthorSummary] = {}
        for tag, first, last in ask.wants:
            log = self._ledger.log_of(tag)
            if log is None:
                continue
            peer_state.eager[tag] = None
            if left <= 0:
                full = True
                break
            row = self._ledger.row(log)
            if row is not None and first < row.base:
                compacted[tag] = row
                continue
            batches = self._ledger.batches_from(log, first, left, last)
            found += batches
            left -= sum(map(batch_bytes, batches))
            full = full or bool(
                batches
                and batches[-1].first + batches[-1].count < min(last, self._broadcast.count(log))
            )
        if compacted:
            self._broadcast.send_versions(
                peer_state, [compacted[tag] for tag in sorted(compacted)], turn, answer=True
            )
        line.short |= full
        *groups, final = list(split_into_frames(found, self._limits))[
            : self._limits.answer_frames_max
        ] or [()]
        for group in groups:
            self._broadcast.send_batches(peer_state, SignedBatches(group, BatchesKind.ANSWER), turn)
        self._broadcast.send_batches(
            peer_state, SignedBatches(final, BatchesKind.FULL if full else BatchesKind.END), turn
        )
