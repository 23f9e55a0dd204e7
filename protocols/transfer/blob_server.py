"""Serve blobs to peers: recent local models, and fetched models that are stored anyway.

A node may publish faster than its peers can fetch. If each new model replaced the previous one, a
transfer that lasts several rounds would never finish. So a model stays available while a peer is
reading it. At the limit `serve_models_max`, models without readers are dropped first.

Each peer has a quota that allows it to fetch the same model a few times, but not indefinitely.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from p2pnode.protocols.api.effects import SendBlob
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.transfer.blob_refs import BlobRefs
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.merkle import (
    CHUNK_BYTES,
    Buffer,
    Digest,
    Tree,
    chunk_count,
)
from p2pnode.protocols.wire.messages import Chunk, Gone, Want

PENALTY_BAD_WANT = 20.0


def blob_frames(
    digest: Digest, data: Buffer, tree: Tree, first: int, count: int
) -> Iterator[bytes]:
    """Yield the chunk frames that answer `SendBlob(peer, digest, first, count)`; `tree` is the
    Merkle tree over `data`.
    """
    view = memoryview(data)
    for index in range(first, min(first + count, chunk_count(len(view)))):
        start = index * CHUNK_BYTES
        yield encode(Chunk(digest, index, tree.proof(index), view[start : start + CHUNK_BYTES]))


@dataclass(slots=True)
class _Item:
    size: int
    wanted: float  # when a chunk was last requested, or the blob was published
    # By reader: chunks requested lately, and when last.
    asked: dict[PeerId, tuple[float, float]] = field(default_factory=dict)
    reasons: int = 0  # number of references


class BlobServer:
    """Served blobs of one node, oldest first."""

    def __init__(self, limits: Limits, refs: BlobRefs) -> None:
        self._limits = limits
        self._refs = refs
        self._items: dict[Digest, _Item] = {}
        # Others' models that wait for a merge.
        self._shared: dict[Digest, _Item] = {}
        # The own model that each reader requested last, and until when.
        self._reading: dict[PeerId, tuple[Digest, float]] = {}
        self.bulk = True  # models may be served at present

    def publish(self, digest: Digest, size: int, turn: Turn) -> None:
        """Serve `digest` from now on, and stop serving own models that no peer reads any more."""
        item = self._items.pop(digest, None)
        if item is None:
            self._refs.keep(digest)
            item = _Item(size, turn.now)
        self._items[digest] = item
        older = list(self._items)[: -self._limits.own_models_kept]
        read = {one for one, until in self._reading.values() if turn.now < until}
        # Those idle for longest go first.
        for old in sorted(older, key=lambda one: (one in read, self._items[one].wanted)):
            idle = (
                old not in read
                and turn.now - self._items[old].wanted >= self._limits.serve_idle_s_max
            )
            if idle or len(self._items) > self._limits.serve_models_max:
                del self._items[old]
                self._refs.release(old, turn)

    def serve(self, digest: Digest, size: int, now: float) -> None:
        """Keep and serve a fetched model, too, until `stop_serving` was called as often."""
        self._refs.keep(digest)
        self._shared.setdefault(digest, _Item(size, now)).reasons += 1

    def stop_serving(self, digest: Digest, turn: Turn) -> None:
        """Undo one call of `serve`."""
        self._shared[digest].reasons -= 1
        if not self._shared[digest].reasons:
            del self._shared[digest]
        self._refs.release(digest, turn)

    def on_want(self, link: Link, want: Want, turn: Turn) -> None:
        """Answer a peer's request for chunks. Raise RemoteError when they don't exist.

        A reader over its quota gets them again later: a board may begin again from an old disk at
        each start.

        On a fast link a large model takes hundreds of requests a second, so served ones count by
        their chunks alone.
        """
        item = self._items.get(want.digest) or self._shared.get(want.digest)
        peer = link.peer
        if item is None or not self.bulk:
            link.charge(turn.now, self._limits)
            turn.send(peer, Gone(want.digest))
            return
        chunks = chunk_count(item.size)
        if not 1 <= want.count <= self._limits.serve_chunks_max or want.first + want.count > chunks:
            raise RemoteError(
                "want for chunks that don't exist or are too many",
                PENALTY_BAD_WANT,
                code=Violation.BAD_REQUEST,
            )
        before, at = item.asked.get(peer, (0.0, turn.now))
        asked = (
            max(0.0, before - chunks * (turn.now - at) / self._limits.serve_again_s) + want.count
        )
        is_much = asked > chunks * self._limits.serve_factor_max
        remember(
            item.asked,
            peer,
            (before, at) if is_much else (asked, turn.now),
            self._limits.serve_readers_max,
        )
        if is_much:
            link.charge(turn.now, self._limits)
            turn.send(peer, Gone(want.digest))
            return
        item.wanted = link.models.served_at = turn.now
        if want.digest in self._items:
            until = turn.now + want.count * self._limits.chunk_gap_s_max
            remember(self._reading, peer, (want.digest, until), self._limits.serve_readers_max)
        turn.add(SendBlob(peer, want.digest, want.first, want.count))
