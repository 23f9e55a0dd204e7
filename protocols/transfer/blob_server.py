"""Serve blobs to peers: recent local models, and fetched models that are stored anyway.

A node may publish faster than its peers can fetch. If each new model replaced the previous one, a
transfer that lasts several rounds would never finish. So a model stays available while a peer is
reading it. At the limit `serve_models_max`, models without readers are dropped first.

Each peer has a quota that allows it to fetch the same model a few times, but not indefinitely.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field

from p2pnode.protocols.api.effects import SendBlob
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.transfer.blob_refs import BlobRefs
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import OWN_MODELS_KEPT, SERVE_CHUNKS_MAX, Limits, remember
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Buffer, Digest, Tree, chunk_count
from p2pnode.protocols.wire.messages import Chunk, Gone, Want

PENALTY_BAD_WANT = 20.0
# A peer's quota refills by one fetch in this time: a device may restart 50 times a day.
SERVE_AGAIN_S = 600.0
SERVE_READERS_MAX = 64  # Readers per model whose requests are counted: twice `links_max`.
# An older model is still served while it is requested this often.
SERVE_IDLE_S_MAX = 15.0


def blob_frames(
    digest: Digest, data: Buffer, tree: Tree, first: int, count: int
) -> Iterator[bytes]:
    """Yield the frames for a `SendBlob` effect. `tree` is the Merkle tree over `data`."""
    view = memoryview(data)
    for index in range(first, min(first + count, chunk_count(len(view)))):
        start = index * CHUNK_BYTES
        yield encode(Chunk(digest, index, tree.proof(index), view[start : start + CHUNK_BYTES]))


@dataclass(slots=True)
class _ServedBlob:
    size: int
    requested_at: float  # Time of the last request, or of publication.
    # For each reader, the chunks counted against its quota and the time of that count.
    usage: dict[PeerId, tuple[float, float]] = field(default_factory=dict)
    references: int = 0


class BlobServer:
    """Answers peers' requests for chunks. The driver keeps a blob as long as it is served.

    Attributes:
        bulk: False while the data cap forbids serving and fetching models.
    """

    def __init__(self, limits: Limits, refs: BlobRefs) -> None:
        self._limits = limits
        self._refs = refs
        self._published: dict[Digest, _ServedBlob] = {}  # Local models, oldest first.
        self._shared: dict[Digest, _ServedBlob] = {}  # Blobs passed to `serve`.
        # For each reader, the local model that it requested last and when that request expires.
        self._reading: dict[PeerId, tuple[Digest, float]] = {}
        self.bulk = True

    def publish(self, digest: Digest, size: int, turn: Turn) -> None:
        """Serve a new local model, and drop older ones that no peer is reading."""
        blob = self._published.pop(digest, None)
        if blob is None:
            self._refs.keep(digest)
            blob = _ServedBlob(size, requested_at=turn.now)
        self._published[digest] = blob
        self._drop_old_models(turn)

    def serve(self, digest: Digest, size: int, now: float) -> None:
        """Keep and serve a blob until a matching call of `stop_serving`."""
        self._refs.keep(digest)
        blob = self._shared.setdefault(digest, _ServedBlob(size, requested_at=now))
        blob.references += 1

    def stop_serving(self, digest: Digest, turn: Turn) -> None:
        """Undo one call of `serve`."""
        blob = self._shared[digest]
        blob.references -= 1
        if not blob.references:
            del self._shared[digest]
        self._refs.release(digest, turn)

    def requested_at(self, digest: Digest) -> float:
        """Return when a blob that was passed to `serve` was last requested, or first served."""
        return self._shared[digest].requested_at

    def on_want(self, link: Link, want: Want, turn: Turn) -> None:
        """Answer a request for chunks.

        Raises:
            RemoteError: The chunks don't exist or are too many, or the peer is flooding us.
        """
        blob = self._published.get(want.digest) or self._shared.get(want.digest)
        if blob is None or not self.bulk:
            self._decline(link, want, turn)
            return
        is_in_range = want.first + want.count <= chunk_count(blob.size)
        if not (is_in_range and 1 <= want.count <= SERVE_CHUNKS_MAX):
            reason = "request for nonexistent or too many chunks"
            raise RemoteError(reason, PENALTY_BAD_WANT, code=Violation.BAD_REQUEST)
        if not self._take_quota(blob, link.peer, want.count, turn.now):
            self._decline(link, want, turn)
            return

        blob.requested_at = turn.now
        if want.digest in self._published:
            until = turn.now + want.count * self._limits.chunk_gap_s_max
            remember(self._reading, link.peer, (want.digest, until), SERVE_READERS_MAX)
        turn.add(SendBlob(link.peer, want.digest, want.first, want.count))

    def _decline(self, link: Link, want: Want, turn: Turn) -> None:
        # Only declined requests count against the rate limit: on a fast link, a large model takes
        # hundreds of requests per second.
        link.charge(turn.now, self._limits)
        turn.send(link.peer, Gone(want.digest))

    def _take_quota(self, blob: _ServedBlob, peer: PeerId, count: int, now: float) -> bool:
        """Count chunks against a reader's quota. Return False if that would exceed it.

        The quota refills slowly, because a device may restart from an old disk image many times.
        """
        chunks = chunk_count(blob.size)
        used_before, counted_at = blob.usage.get(peer, (0.0, now))
        refilled = chunks * (now - counted_at) / SERVE_AGAIN_S
        used = max(0.0, used_before - refilled) + count
        is_allowed = used <= chunks * self._limits.serve_factor_max
        usage = (used, now) if is_allowed else (used_before, counted_at)
        remember(blob.usage, peer, usage, SERVE_READERS_MAX)
        return is_allowed

    def _drop_old_models(self, turn: Turn) -> None:
        published = self._published
        being_read = {digest for digest, until in self._reading.values() if turn.now < until}
        older = list(published)[:-OWN_MODELS_KEPT]
        older.sort(key=lambda digest: (digest in being_read, published[digest].requested_at))
        for digest in older:
            idle_s = turn.now - published[digest].requested_at
            is_idle = digest not in being_read and idle_s >= SERVE_IDLE_S_MAX
            if is_idle or len(published) > self._limits.serve_models_max:
                del published[digest]
                self._refs.release(digest, turn)
