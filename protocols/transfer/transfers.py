"""Download blobs in verified chunks. Nothing is pushed: memory is spent only on requested blobs.

There is one fetch per digest, which draws on all of its sources at once. Each chunk is verified
against the digest before it is stored, and an unrequested chunk is a protocol violation. A broken
link or a silent source costs only the chunks that it had pending.

A fetch without sources is *parked* with its verified chunks. Its requester can resume it until it
is stale. Parked fetches count toward `fetch_bytes_max`, and are dropped, oldest first, when a new
fetch needs the room.

The bytes stay with the driver (`WriteChunk`, `Discard`).
"""

import math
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
from p2pnode.protocols.wire.messages import Chunk, Want

PENALTY_BAD_CHUNK = 50.0  # The peer is malicious, or its memory is faulty.
PENALTY_UNASKED_CHUNK = 10.0
PENALTY_STALLED = 15.0  # Without a penalty, a peer could block our fetch slots at no cost.
REPEATS_MAX = 3  # Tolerated repeats of a chunk: the request and each answer may be duplicated.
# Abandoned fetches and silent sources whose last chunks may still arrive.
LATE_FETCHES_MAX = 256

# Computes the leaf hash of data that claims to be the given chunk of the given blob.
ChunkHash = Callable[[Digest, int, Buffer], bytes]


def chunk_hash(digest: Digest, index: int, data: Buffer) -> bytes:
    """The default `ChunkHash`, which always hashes the data."""
    return leaf(data)


class Transfers:
    """All fetches of one node.

    Attributes:
        fetching: Running fetches. Other classes only read this.
        parked: Fetches that wait for a source, oldest first. Other classes only read this.
        late: Number of chunks that arrived when they were no longer needed.
        duplicates: Number of chunks that were requested from a second source.
    """

    def __init__(self, limits: Limits, refs: BlobRefs, leaf_of: ChunkHash = chunk_hash) -> None:
        self._limits = limits
        self._refs = refs
        self._leaf_of = leaf_of
        self._speeds: dict[PeerId, LinkSpeed] = {}  # One entry per connected source.
        # Chunks that are no longer needed, but may still arrive without a penalty.
        self._expected: dict[tuple[PeerId, Digest], int] = {}
        # Silent sources, and when their silence will be penalized.
        self._stalling: dict[tuple[PeerId, Digest], float] = {}
        self.fetching: dict[Digest, Fetch] = {}
        self.parked: dict[Digest, Fetch] = {}
        self.late = 0
        self.duplicates = 0

    def __contains__(self, digest: Digest) -> bool:
        """Return True if any requester has a running or parked fetch of this blob."""
        return digest in self.fetching or digest in self.parked

    @property
    def unfinished(self) -> tuple[Fetch, ...]:
        """The running fetches, followed by the parked ones."""
        return (*self.fetching.values(), *self.parked.values())

    @property
    def has_free_slot(self) -> bool:
        """True if one more fetch may run. A parked fetch needs no further bytes, only a slot."""
        return len(self.fetching) < self._limits.fetches_max

    @property
    def sole_source(self) -> PeerId | None:
        """The peer that occupies all slots on its own, provided there are several slots."""
        if self.has_free_slot or len(self.fetching) < 2:
            return None
        sources = {peer for fetch in self.fetching.values() for peer in fetch.sources}
        return sources.pop() if len(sources) == 1 else None

    def room_for(self, size: int, complete_bytes: int) -> bool:
        """Return True if a fetch of `size` bytes may start while the caller holds more blobs."""
        reserved = complete_bytes + sum(fetch.size for fetch in self.fetching.values())
        return self.has_free_slot and reserved + size <= self._limits.fetch_bytes_max

    def resumable_from(self, peer: PeerId) -> tuple[Digest, ...]:
        """Return the partial blobs of which `peer` is a former source."""
        return tuple(
            fetch.digest for fetch in self.unfinished if fetch.stored and peer in fetch.former
        )

    def overlong(self, now: float) -> Digest | None:
        """Return the oldest running fetch, if it has taken longer than an offer may wait."""
        oldest = min(self.fetching.values(), key=lambda fetch: fetch.started_at, default=None)
        if oldest is None or now < oldest.started_at + self._limits.offer_age_s_max:
            return None
        return oldest.digest

    # Starting and stopping

    def fetch(
        self,
        digest: Digest,
        size: int,
        requester: Requester,
        sources: list[PeerId],
        *,
        stale_at: float,
        complete_bytes: int,
        turn: Turn,
    ) -> None:
        """Start to fetch a blob. Check `room_for` first.

        Args:
            digest: The blob's Merkle root.
            size: The blob's size in bytes.
            requester: Is notified of the outcome.
            sources: Peers that have the blob; at least one.
            stale_at: When the blob becomes useless.
            complete_bytes: Size of the complete blobs that the caller still holds.
            turn: Collects the effects.
        """
        assert digest not in self, "this blob is already being fetched"
        self._refs.keep(digest)
        self.fetching[digest] = Fetch(
            digest, size, requester, stale_at=stale_at, started_at=turn.now, limits=self._limits
        )
        while self.parked and self._reserved_bytes + complete_bytes > self._limits.fetch_bytes_max:
            self._drop_oldest("a partial download was evicted for a new download", turn)
        self.add_sources(digest, sources, turn)

    def resume(self, digest: Digest, sources: list[PeerId], turn: Turn) -> None:
        """Continue a parked fetch. This requires `has_free_slot` and at least one source."""
        fetch = self.parked.pop(digest)
        fetch.resume(turn.now)
        self.fetching[digest] = fetch
        self.add_sources(digest, sources, turn)

    def add_sources(self, digest: Digest, peers: Iterable[PeerId], turn: Turn) -> None:
        """Add sources to a running fetch."""
        fetch = self.fetching[digest]
        for peer in peers:
            speed = self._speeds.setdefault(peer, LinkSpeed(turn.now))
            fetch.add_source(peer, turn.now, speed)
        self._send_requests(fetch, turn)

    def set_aside(self, digest: Digest, turn: Turn) -> tuple[PeerId, ...]:
        """Park a running fetch, and return the sources that could continue it."""
        fetch = self.fetching[digest]
        sources = tuple(fetch.sources)
        for peer in sources:
            self._remove_source(fetch, peer, may_return=True)
        self._park(fetch, turn)
        return sources

    def forget(self, digest: Digest, turn: Turn) -> None:
        """Drop a running or parked fetch, without notifying its requester."""
        self._end(digest)
        self._refs.release(digest, turn)

    # Messages

    def on_chunk(self, link: Link, chunk: Chunk, turn: Turn) -> None:
        """Verify and store a chunk, and notify the requester if appropriate.

        Raises:
            RemoteError: The chunk was not requested, or does not match its digest.
        """
        completed = self._accept_chunk(link, chunk, turn)
        if completed is not None:
            completed.requester.on_fetched(turn)
        elif chunk.digest in self.parked:
            self.parked[chunk.digest].requester.on_chunk_while_parked(link.peer, turn)

    def on_gone(self, peer: PeerId, digest: Digest, turn: Turn) -> None:
        """Remove a source that no longer has the blob. Even a late answer is not a stall."""
        self._stalling.pop((peer, digest), None)
        fetch = self.fetching.get(digest)
        if fetch is not None and peer in fetch.sources:
            self._continue_without(fetch, peer, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Remove a disconnected peer from all fetches."""
        for fetch in list(self.fetching.values()):
            if peer in fetch.sources:
                fetch.on_link_lost(peer)
                self._send_requests(fetch, turn)
        self._speeds.pop(peer, None)
        for table in (self._expected, self._stalling):
            for source, digest in list(table):
                if source == peer:
                    del table[source, digest]

    def _accept_chunk(self, link: Link, chunk: Chunk, turn: Turn) -> Fetch | None:
        """Process a chunk, and return its fetch if that is now complete."""
        peer = link.peer
        fetch = self.fetching.get(chunk.digest) or self.parked.get(chunk.digest)
        source = fetch.sources.get(peer) if fetch else None
        is_awaited = source is not None and chunk.index in source.requested
        if not is_awaited:
            self._on_unawaited_chunk(peer, chunk.digest, turn)
        if fetch is None or not fetch.needs(chunk.index):
            self.late += 1
            return None
        leaf_hash = self._verify(fetch, chunk, peer, turn)
        if leaf_hash is None:
            return None

        if source is not None and is_awaited:
            source.on_chunk(turn.now)
            source.requested.remove(chunk.index)
            source.speed.round_trip_s = link.round_trip_s or 0.0
            self._expect(peer, fetch.digest, REPEATS_MAX)
        fetch.mark_stored(chunk.index)
        offset = chunk.index * CHUNK_BYTES
        turn.add(WriteChunk(fetch.digest, fetch.size, offset, chunk.data, leaf_hash))
        if fetch.stored == fetch.chunks:
            self._end(fetch.digest)
            return fetch
        if fetch.digest in self.fetching:
            self._send_requests(fetch, turn)
        return None

    def _verify(self, fetch: Fetch, chunk: Chunk, peer: PeerId, turn: Turn) -> bytes | None:
        """Return the leaf hash of a valid chunk. Otherwise, drop its sender as a source."""
        leaf_hash = self._leaf_of(fetch.digest, chunk.index, chunk.data)
        has_size = len(chunk.data) == chunk_size(fetch.size, chunk.index)
        if has_size and verify_leaf(fetch.digest, fetch.size, chunk.index, leaf_hash, chunk.proof):
            return leaf_hash
        self._continue_without(fetch, peer, turn)
        if is_leaf_of_any_size(fetch.digest, chunk.index, leaf_hash, chunk.proof):
            return None  # The author misstated the size, which the source cannot know.
        reason = "chunk that doesn't match its digest"
        raise RemoteError(reason, PENALTY_BAD_CHUNK, code=Violation.BAD_CHUNK)

    def _on_unawaited_chunk(self, peer: PeerId, digest: Digest, turn: Turn) -> None:
        """Account for a late or repeated chunk. Raise `RemoteError` for any other."""
        fetch = self.fetching.get(digest)
        # Count it against the source's pending chunks first, or those would never reach zero.
        if fetch is None or not fetch.accept_late(peer, turn.now):
            expected = self._expected.pop((peer, digest), 0)
            if not expected:
                reason = "unrequested chunk"
                raise RemoteError(reason, PENALTY_UNASKED_CHUNK, code=Violation.UNEXPECTED)
            if expected > 1:
                self._expected[peer, digest] = expected - 1
        was_stalling = self._stalling.pop((peer, digest), None) is not None
        if fetch is not None:
            self.add_sources(digest, [peer] if was_stalling else [], turn)

    # Timers

    @property
    def deadline(self) -> float:
        """The earliest time at which `tick` has work to do."""
        times = [fetch.deadline for fetch in self.fetching.values()]
        times += [fetch.stale_at for fetch in self.parked.values()]
        times += self._stalling.values()
        return min(times, default=math.inf)

    def tick(self, turn: Turn) -> list[PeerId]:
        """Drop expired fetches and silent sources. Return the peers to penalize for stalling."""
        for fetch in list(self.fetching.values()):
            if turn.now >= fetch.expires_at:
                self._give_up(fetch, "a model took too long", turn)
                continue
            for peer in fetch.overdue_sources(turn.now):
                self._on_timeout(fetch, peer, turn.now)
            self._send_requests(fetch, turn)
        stalled = [key for key, due_at in self._stalling.items() if turn.now >= due_at]
        for key in stalled:
            del self._stalling[key]
        for fetch in list(self.parked.values()):
            if turn.now >= fetch.stale_at:
                self._give_up(fetch, "no peer had the rest of a model", turn)
        return [peer for peer, _ in stalled]

    def slept(self, seconds: float) -> None:
        """Postpone all timeouts by the time for which this node was suspended."""
        for speed in self._speeds.values():
            speed.slept(seconds)
        for fetch in self.fetching.values():
            fetch.slept(seconds)
        self._stalling = {key: due_at + seconds for key, due_at in self._stalling.items()}

    def _on_timeout(self, fetch: Fetch, peer: PeerId, now: float) -> None:
        """Retry or replace a silent source. It is penalized only after `chunk_gap_s_max`."""
        pending = fetch.retry(peer, now)
        if pending is not None:
            self._expect(peer, fetch.digest, pending)
            return
        penalty_at = max(now, fetch.sources[peer].active_at + self._limits.chunk_gap_s_max)
        self._remove_source(fetch, peer, may_return=now < penalty_at)
        remember(self._stalling, (peer, fetch.digest), penalty_at, LATE_FETCHES_MAX)

    # Helpers

    @property
    def _reserved_bytes(self) -> int:
        return sum(fetch.size for fetch in self.unfinished)

    def _send_requests(self, fetch: Fetch, turn: Turn) -> None:
        """Fill each source's window, or park the fetch if it has no source left."""
        duplicates_before = fetch.duplicates
        for peer in list(fetch.sources):
            for first, count in fetch.next_requests(peer, turn.now):
                turn.send(peer, Want(fetch.digest, first, count))
        self.duplicates += fetch.duplicates - duplicates_before
        for peer in fetch.exhausted_sources():
            fetch.remove_source(peer, may_return=True)
        if not fetch.sources:
            self._park(fetch, turn)

    def _continue_without(self, fetch: Fetch, peer: PeerId, turn: Turn) -> None:
        self._remove_source(fetch, peer)
        if fetch.digest in self.fetching:
            self._send_requests(fetch, turn)

    def _remove_source(self, fetch: Fetch, peer: PeerId, *, may_return: bool = False) -> None:
        """Remove a source whose link is still up, so its pending chunks may yet arrive."""
        pending = fetch.remove_source(peer, may_return=may_return)
        self._expect(peer, fetch.digest, pending)

    def _expect(self, peer: PeerId, digest: Digest, chunks: int) -> None:
        """Tolerate `chunks` more late or repeated chunks from `peer`."""
        if chunks:
            total = self._expected.get((peer, digest), 0) + chunks
            remember(self._expected, (peer, digest), total, LATE_FETCHES_MAX)

    def _park(self, fetch: Fetch, turn: Turn) -> None:
        if not fetch.stored and not fetch.former:
            self._give_up(fetch, "no source left for a model", turn)
            return
        self.parked[fetch.digest] = self.fetching.pop(fetch.digest)
        fetch.requester.on_parked()
        if len(self.parked) > self._limits.parked_fetches_max:
            self._drop_oldest("too many partial downloads are waiting for a source", turn)

    def _drop_oldest(self, reason: str, turn: Turn) -> None:
        self._give_up(next(iter(self.parked.values())), reason, turn)

    def _give_up(self, fetch: Fetch, reason: str, turn: Turn) -> None:
        self.forget(fetch.digest, turn)
        fetch.requester.on_given_up()
        turn.report(ReportKind.TRANSFER_FAILED, None, reason)

    def _end(self, digest: Digest) -> None:
        fetch = self.parked.pop(digest, None) or self.fetching.pop(digest)
        for peer in list(fetch.sources):
            self._remove_source(fetch, peer)
