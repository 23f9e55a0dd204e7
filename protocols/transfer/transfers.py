"""Transfers of blobs: want → chunks → a verified blob. Pull only.

Owns all fetches, in progress or parked, each with its requester, which is told when the fetch ends.
`BlobServer` serves blobs to others, and `fetch` has the state of one fetch. Memory is spent only on
requested blobs. There is one fetch a digest, and with several sources chunks come from all of them
at once. Every chunk is verified alone against the digest (`merkle`) before it is kept. An
unrequested chunk is a fault. A broken link or a silent source costs only the chunks that it owed.

A fetch without sources is *parked* with its verified chunks. It resumes when a peer offers the same
digest or a former source returns, and ends when it is stale. Parked fetches count in
`fetch_bytes_max`, and are dropped, oldest first, as soon as a new fetch needs the room.
`gossip/model_fetcher.py` decides which of the two goes on first.

The driver keeps the bytes (`WriteChunk`, `SendBlob`, `Discard`). Idea: Bitswap's want lists;
BitTorrent's pipelined requests (ask for the next window when half of the last one is there).

**Served blobs** are the newest own models, older ones that a peer still reads, and others' that are
kept anyway.

A node may publish faster than its peers can fetch. If every new model replaced an old one, a
transfer that outlasts a few rounds would never end: its reader would be told that the model is
gone, begin the next one, and never merge any. So a model requested lately stays, up to a bound, at
which models without requests go first. A peer may request the same model a few times over, not for
ever.

Owns the list of served blobs, and the readers' quotas. The driver keeps the bytes (`SendBlob`) as
long as a blob is on the list.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from p2pnode.protocols.api.effects import ReportKind, WriteChunk
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.transfer.blob_refs import BlobRefs
from p2pnode.protocols.transfer.fetch import Fetch, Requester
from p2pnode.protocols.transfer.link_speed import LinkSpeed
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.merkle import (
    CHUNK_BYTES,
    Buffer,
    Digest,
    chunk_size,
    is_leaf_of_any_size,
    leaf,
    verify_leaf,
)
from p2pnode.protocols.wire.messages import Chunk, Offer, Want

PENALTY_BAD_CHUNK = 50.0  # bytes that don't belong to the digest: broken memory, or a lie
PENALTY_UNASKED_CHUNK = 10.0
# Repeats of a chunk that are no fault: its request, and each of the answers, may have come twice.
REPEATS_MAX = 3
# Offered, requested, and no chunk for `chunk_gap_s_max`: else stalling would cost nothing.
PENALTY_STALLED = 15.0

# Returns the leaf hash of bytes claimed to be this chunk of that blob.
ChunkHash = Callable[[Digest, int, Buffer], bytes]


def chunk_hash(digest: Digest, index: int, data: Buffer) -> bytes:
    """Return the leaf hash of the bytes alone: the default `ChunkHash`."""
    return leaf(data)


class Transfers:
    """Fetches of one node. `late`: chunks that came after they were needed, which is no fault."""

    def __init__(self, limits: Limits, refs: BlobRefs, leaf_of: ChunkHash = chunk_hash) -> None:
        self._limits = limits
        self._refs = refs
        self._leaf_of = leaf_of
        self.fetching: dict[Digest, Fetch] = {}  # in progress; read only for others, as is `parked`
        self.parked: dict[Digest, Fetch] = {}  # waiting for a source, oldest first
        # Chunks that may still come, though they aren't needed any more.
        self._expected: dict[tuple[PeerId, Digest], int] = {}
        self._lines: dict[PeerId, LinkSpeed] = {}  # of all sources whose links are up
        # Silent sources, and when that becomes a fault.
        self._doubts: dict[tuple[PeerId, Digest], float] = {}
        # `again`: chunks asked of a second source because the first was slow.
        self.late = self.again = 0

    def __contains__(self, digest: Digest) -> bool:
        """Return True if this blob is fetched or parked, for any requester: it isn't complete
        then.
        """
        return digest in self.fetching or digest in self.parked

    @property
    def unfinished(self) -> tuple[Fetch, ...]:
        """Return the fetches in progress, then the parked ones."""
        return *self.fetching.values(), *self.parked.values()

    # --- starting and stopping --------------------------------------------------------------------

    def room_for(self, size: int, whole_bytes: int) -> bool:
        """Return True if a fetch of `size` bytes may start beside `whole_bytes` of complete blobs
        that wait for a merge.
        """
        reserved = whole_bytes + sum(fetch.size for fetch in self.fetching.values())
        return self.has_free_slot and reserved + size <= self._limits.fetch_bytes_max

    @property
    def has_free_slot(self) -> bool:
        """Return True if one more fetch may be in progress.

        A parked one has its bytes reserved already.
        """
        return len(self.fetching) < self._limits.fetches_max

    @property
    def alone(self) -> PeerId | None:
        """Return the peer that is the only source of all fetches while no place is free.

        None with a single place.
        """
        sources = {peer for fetch in self.fetching.values() for peer in fetch.sources}
        return (
            sources.pop()
            if len(sources) == 1 < len(self.fetching) and not self.has_free_slot
            else None
        )

    def fetch(
        self,
        digest: Digest,
        size: int,
        requester: Requester,
        sources: list[PeerId],
        stale: float,
        whole_bytes: int,
        turn: Turn,
    ) -> None:
        """Start to fetch a blob that is useless from `stale` on; call only with `room_for` it and
        at least one source.
        """
        assert digest not in self, "one fetch a digest"
        self._refs.keep(digest)
        self.fetching[digest] = Fetch(digest, size, requester, stale, turn.now, self._limits)
        while self.parked and self._reserved + whole_bytes > self._limits.fetch_bytes_max:
            self._drop_oldest("a half-fetched model made room for a fresh one", turn)
        self.add_sources(digest, sources, turn)

    def resume(self, digest: Digest, sources: list[PeerId], turn: Turn) -> None:
        """Continue a parked fetch; call only when there is a `has_free_slot` and at least one
        source.
        """
        self.fetching[digest] = self.parked.pop(digest)
        self.fetching[digest].begun = turn.now
        self.add_sources(digest, sources, turn)

    def add_sources(self, digest: Digest, peers: Iterable[PeerId], turn: Turn) -> None:
        """Add sources of a blob that is being fetched."""
        fetch = self.fetching[digest]
        for peer in peers:
            fetch.join(peer, turn.now, self._lines.setdefault(peer, LinkSpeed(turn.now)))
        self._ask(fetch, turn)

    def came_back(self, peer: PeerId) -> tuple[Digest, ...]:
        """Return the partial blobs that `peer` was a source of until its link broke."""
        return tuple(one.digest for one in self.unfinished if one.here and peer in one.former)

    def set_aside(self, digest: Digest, turn: Turn) -> tuple[PeerId, ...]:
        """Park a fetch. Return the sources that could continue it."""
        fetch = self.fetching[digest]
        sources = tuple(fetch.sources)
        for peer in sources:
            self._lose(fetch, peer, may_return=True)
        self._park(fetch, turn)
        return sources

    def overlong(self, now: float) -> Digest | None:
        """Return the longest fetch in progress, if it has taken longer than an offer may wait."""
        longest = min(self.fetching.values(), key=lambda fetch: fetch.begun, default=None)
        return (
            None
            if longest is None or now < longest.begun + self._limits.offer_age_s_max
            else longest.digest
        )

    def restore(
        self, offer: Offer, requester: Requester, chunks: tuple[int, ...], stale: float, now: float
    ) -> None:
        """Park a fetch whose saved chunks are on the disk, if there is room.

        Its author may have the rest.
        """
        room = self._reserved + offer.size <= self._limits.fetch_bytes_max
        if not chunks or not room or len(self.parked) >= self._limits.parked_fetches_max:
            return
        fetch = Fetch(offer.digest, offer.size, requester, stale, now, self._limits)
        fetch.restore(chunks)
        fetch.join(offer.author, now, LinkSpeed(now))
        fetch.part(offer.author, may_return=True)
        self._refs.keep(offer.digest)
        self.parked[offer.digest] = fetch

    def forget(self, digest: Digest, turn: Turn) -> None:
        """Drop a fetch, parked or in progress."""
        self._end(digest)
        self._refs.release(digest, turn)

    def _end(self, digest: Digest) -> None:
        fetch = self.parked.pop(digest, None) or self.fetching.pop(digest)
        for peer in list(fetch.sources):
            self._lose(fetch, peer)

    # --- messages ---------------------------------------------------------------------------------

    def on_chunk(self, link: Link, chunk: Chunk, turn: Turn) -> None:
        """Take a chunk.

        Tell the requester when the blob is complete, or when a parked fetch goes on.
        """
        whole = self._take(link, chunk, turn)
        if whole is not None:
            whole.requester.on_fetched(turn)
        elif chunk.digest in self.parked:
            self.parked[chunk.digest].requester.on_chunk_while_parked(link.peer, turn)

    def _take(self, link: Link, chunk: Chunk, turn: Turn) -> Fetch | None:
        """Verify and keep one chunk.

        Return the fetch when it is complete. Raise RemoteError for a bad or unrequested chunk.
        """
        peer = link.peer
        fetch = self.fetching.get(chunk.digest) or self.parked.get(chunk.digest)
        waited_for = (
            fetch is not None and peer in fetch.sources and chunk.index in fetch.sources[peer].asked
        )
        if not waited_for:
            self._unasked(peer, chunk.digest, turn)
        if fetch is None or not fetch.wants(chunk.index):
            self.late += 1
            return None
        node = self._leaf_of(fetch.digest, chunk.index, chunk.data)
        sized = len(chunk.data) == chunk_size(fetch.size, chunk.index)
        if not sized or not verify_leaf(fetch.digest, fetch.size, chunk.index, node, chunk.proof):
            self._forsake(fetch, peer, turn)
            if is_leaf_of_any_size(fetch.digest, chunk.index, node, chunk.proof):
                # An author lied about the size, perhaps of another's model, and the source can't
                # know that.
                return None
            raise RemoteError(
                "chunk that doesn't belong to its digest",
                PENALTY_BAD_CHUNK,
                code=Violation.BAD_CHUNK,
            )
        link.models.fetched_at = turn.now
        if waited_for:
            source = fetch.sources[peer]
            source.delivers(turn.now)
            source.asked.remove(chunk.index)
            source.line.round_trip_s = link.round_trip_s or 0.0
            self._expect(peer, fetch.digest, REPEATS_MAX)
        fetch.keep(chunk.index)
        turn.add(WriteChunk(fetch.digest, fetch.size, chunk.index * CHUNK_BYTES, chunk.data, node))
        if fetch.here == fetch.chunks:
            self._end(fetch.digest)
            return fetch
        if fetch.digest in self.fetching:
            self._ask(fetch, turn)
        return None

    def on_gone(self, peer: PeerId, digest: Digest, turn: Turn) -> None:
        """Remove a source that no longer has the blob.

        That is an answer, though perhaps a late one.
        """
        self._doubts.pop((peer, digest), None)
        fetch = self.fetching.get(digest)
        if fetch is not None and peer in fetch.sources:
            self._forsake(fetch, peer, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Remove `peer` as a source of all blobs: its link is gone, with all chunks under way."""
        for fetch in list(self.fetching.values()):
            if peer in fetch.sources:
                fetch.broken(peer)
                self._ask(fetch, turn)
        self._lines.pop(peer, None)
        for table in (self._expected, self._doubts):
            for key in [key for key in table if key[0] == peer]:
                del table[key]

    # --- time -------------------------------------------------------------------------------------

    def tick(self, turn: Turn) -> list[PeerId]:
        """Give up fetches that take too long, even steady ones, and silent sources.

        Return the peers that stalled for too long.

        A fast source that is silent for some seconds is replaced or waited for, and not blamed: its
        chunks may still come.
        """
        stalled: list[PeerId] = []
        for fetch in list(self.fetching.values()):
            if turn.now >= fetch.until:
                self._give_up(fetch, "a model took too long", turn)
                continue
            for peer in fetch.silent(turn.now):
                if (owed := fetch.remind(peer, turn.now)) is None:
                    due = max(turn.now, fetch.sources[peer].heard + self._limits.chunk_gap_s_max)
                    # Until it delivers a chunk after all.
                    self._lose(fetch, peer, may_return=turn.now < due)
                    remember(self._doubts, (peer, fetch.digest), due, self._limits.late_fetches_max)
                else:
                    self._expect(peer, fetch.digest, owed)
            self._ask(fetch, turn)
        for key in [key for key, due in self._doubts.items() if turn.now >= due]:
            del self._doubts[key]
            stalled.append(key[0])
        for fetch in [one for one in self.parked.values() if turn.now >= one.stale]:
            self._give_up(fetch, "no peer had the rest of a model", turn)
        return stalled

    def slept(self, seconds: float) -> None:
        """Extend all times by `seconds` in which this node slept: no source was silent, and no
        fetch could progress.
        """
        for line in self._lines.values():
            line.heard += seconds
        for fetch in self.fetching.values():
            fetch.begun += seconds
            for source in fetch.sources.values():
                source.heard += seconds
        self._doubts = {key: due + seconds for key, due in self._doubts.items()}

    @property
    def deadline(self) -> float:
        """Return when `tick` has something to do at the earliest (seconds)."""
        times = [fetch.deadline for fetch in self.fetching.values()]
        times += [fetch.stale for fetch in self.parked.values()]
        times += self._doubts.values()
        return min(times, default=float("inf"))

    # --- inside -----------------------------------------------------------------------------------

    @property
    def _reserved(self) -> int:
        return sum(fetch.size for fetch in self.unfinished)

    def _ask(self, fetch: Fetch, turn: Turn) -> None:
        """Send requests to every source that has too few. Park a fetch without sources."""
        again = fetch.again
        for peer in list(fetch.sources):
            for first, count in fetch.ask(peer, turn.now):
                turn.send(peer, Want(fetch.digest, first, count))
        self.again += fetch.again - again
        for peer in fetch.used_up():
            fetch.part(peer, may_return=True)
        if not fetch.sources:
            self._park(fetch, turn)

    def _forsake(self, fetch: Fetch, peer: PeerId, turn: Turn) -> None:
        """Go on without `peer`. A parked fetch sends no requests."""
        self._lose(fetch, peer)
        if fetch.digest in self.fetching:
            self._ask(fetch, turn)

    def _lose(self, fetch: Fetch, peer: PeerId, *, may_return: bool = False) -> None:
        """Remove `peer` as a source. Its link is up, so the chunks that it owes may still come."""
        self._expect(peer, fetch.digest, fetch.part(peer, may_return=may_return))

    def _park(self, fetch: Fetch, turn: Turn) -> None:
        """Park a fetch without sources.

        Give it up if it has neither a chunk nor a former source.
        """
        if not fetch.here and not fetch.former:
            self._give_up(fetch, "no source left for a model", turn)
            return
        self.parked[fetch.digest] = self.fetching.pop(fetch.digest)
        fetch.requester.on_parked()
        if len(self.parked) > self._limits.parked_fetches_max:
            self._drop_oldest("too many half-fetched models wait for a source", turn)

    def _drop_oldest(self, why: str, turn: Turn) -> None:
        self._give_up(next(iter(self.parked.values())), why, turn)

    def _give_up(self, fetch: Fetch, why: str, turn: Turn) -> None:
        self.forget(fetch.digest, turn)
        fetch.requester.on_given_up()
        turn.report(ReportKind.TRANSFER_FAILED, None, why)

    def _expect(self, peer: PeerId, digest: Digest, chunks: int) -> None:
        """Accept that many requested chunks of `peer` later, or again, without a fault."""
        if chunks:
            key = (peer, digest)
            remember(
                self._expected,
                key,
                self._expected.get(key, 0) + chunks,
                self._limits.late_fetches_max,
            )

    def _unasked(self, peer: PeerId, digest: Digest, turn: Turn) -> None:
        """Record a chunk that isn't needed. Raise RemoteError unless it is merely late."""
        fetch = self.fetching.get(digest)
        # Settle its debt first, or it would seem to owe for ever.
        if fetch is None or not fetch.take_late(peer, turn.now):
            left = self._expected.pop((peer, digest), 0)
            if not left:
                raise RemoteError(
                    "chunk that wasn't asked for", PENALTY_UNASKED_CHUNK, code=Violation.UNEXPECTED
                )
            if left > 1:
                self._expected[peer, digest] = left - 1
        back = self._doubts.pop((peer, digest), None) is not None
        if fetch is not None:
            self.add_sources(digest, [peer] if back else [], turn)
