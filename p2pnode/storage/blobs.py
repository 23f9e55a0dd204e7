"""Blobs: models as files, named by their digest.

Owns the directory `blobs`: models of the trainer (to be served) and of peers (to be merged), until
the core discards them. Only partly fetched models outlive the process: `<digest>.leaves` has the
hashes of the verified chunks of `<digest>.part`, and after a restart a chunk counts if it still has
its hash. Never holds a model in memory: chunks go to a
file, and are read from it. Never takes more than `bytes_max` from peers.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.merkle import (
    CHUNK_BYTES,
    DIGEST_BYTES,
    Buffer,
    Digest,
    Tree,
    chunk_count,
    chunk_size,
)
from p2pnode.protocols.wire.merkle import leaf as leaf_of
from p2pnode.protocols.wire.messages import Chunk
from p2pnode.storage import durable

_PART = ".part"
_LEAVES = ".leaves"
_NO_LEAF = bytes(DIGEST_BYTES)


@dataclass(slots=True)
class _Partial:
    size: int
    leaves: dict[int, bytes | None] = field(default_factory=dict)  # by offset


class Blobs:
    """Blobs of one node. Sizes in bytes."""

    def __init__(self, directory: Path, bytes_max: int) -> None:
        self.directory = directory
        self._bytes_max = bytes_max
        # Of the blobs that peers can fetch: our own, and those that came with their leaves.
        self._trees: dict[Digest, Tree] = {}
        self._partial: dict[Digest, _Partial] = {}
        self._whole: dict[Digest, int] = {}  # fetched from peers, with their sizes

    def clear(self, keep: Collection[Digest] = ()) -> None:
        """Make the directory, and remove all files but the partly fetched blobs of `keep`.

        Raises OSError.
        """
        self.directory.mkdir(mode=0o700, exist_ok=True)
        names = {digest.hex() + suffix for digest in keep for suffix in (_PART, _LEAVES)}
        for path in self.directory.iterdir():
            if path.name not in names:
                path.unlink()

    @property
    def partial_digests(self) -> tuple[Digest, ...]:
        """Models that are here in part."""
        return tuple(self._partial)

    def resume(self, digest: Digest, size: int) -> tuple[int, ...]:
        """Return the chunks that an earlier process fetched and that still have their hash; none:
        begin again.

        Raises OSError. Without room for the rest it returns none.
        """
        part = self._part(digest)
        noted = self._leaves(digest)
        leaves: dict[int, bytes | None] = {}
        with suppress(FileNotFoundError), part.open("rb") as file:
            hashes = noted.read_bytes()
            for index in range(chunk_count(size)):
                said = hashes[index * DIGEST_BYTES : (index + 1) * DIGEST_BYTES]
                if len(said) == DIGEST_BYTES and said != _NO_LEAF:
                    file.seek(index * CHUNK_BYTES)
                    if leaf_of(file.read(chunk_size(size, index))) == said:
                        leaves[index * CHUNK_BYTES] = said
        if (
            not leaves
            or len(leaves) == chunk_count(size)
            or self.bytes_held + size > self._bytes_max
        ):
            part.unlink(missing_ok=True)
            noted.unlink(missing_ok=True)
            return ()
        self._partial[digest] = _Partial(size, leaves)
        return tuple(offset // CHUNK_BYTES for offset in leaves)

    def path(self, digest: Digest) -> Path:
        """Return the path of a whole blob."""
        return self.directory / digest.hex()

    def own(self, digest: Digest, leaves: Sequence[bytes]) -> None:
        """Note a blob that the trainer has written; `leaves` are its leaf hashes."""
        if digest not in self._trees:
            self._trees[digest] = Tree.of_leaves(leaves)

    def write(
        self, digest: Digest, size: int, offset: int, data: Buffer, leaf: bytes | None = None
    ) -> None:
        """Write a verified chunk of a peer's blob; if each has its `leaf` hash, the whole can be
        served to others.

        Raises OSError, also when the space for peers' blobs is used up.
        """
        if self.has(digest):
            return
        if digest not in self._partial:
            if self.bytes_held + size > self._bytes_max:
                raise OSError(errno.ENOSPC, "the blobs of peers take up all the space they may")
            self._leaves(digest).unlink(missing_ok=True)  # of an earlier fetch
            self._partial[digest] = _Partial(size)
        partial = self._partial[digest]
        _put(self._part(digest), data, offset)
        partial.leaves[offset] = leaf
        if len(partial.leaves) == chunk_count(size):
            self._complete(digest, partial)
        elif leaf is not None:
            # After the chunk itself, and neither is synced: chunks that are lost are fetched again.
            _put(self._leaves(digest), leaf, offset // CHUNK_BYTES * DIGEST_BYTES)

    def _complete(self, digest: Digest, partial: _Partial) -> None:
        self._part(digest).rename(self.path(digest))
        self._leaves(digest).unlink(missing_ok=True)
        del self._partial[digest]
        self._whole[digest] = partial.size
        leaves = [one for _, one in sorted(partial.leaves.items()) if one is not None]
        if len(leaves) == len(partial.leaves):
            self._trees[digest] = Tree.of_leaves(leaves)

    def _part(self, digest: Digest) -> Path:
        return self.path(digest).with_suffix(_PART)

    def _leaves(self, digest: Digest) -> Path:
        return self.path(digest).with_suffix(_LEAVES)

    @property
    def bytes_held(self) -> int:
        """Bytes that blobs of peers take up or have reserved."""
        return sum(self._whole.values()) + sum(partial.size for partial in self._partial.values())

    def has(self, digest: Digest) -> bool:
        """Return True if the whole blob is here."""
        return digest in self._trees or digest in self._whole

    def size(self, digest: Digest) -> int:
        """Return the bytes of a whole blob; 0 when it isn't here."""
        try:
            return self.path(digest).stat().st_size if self.has(digest) else 0
        except OSError:
            return 0

    @contextmanager
    def frames(self, digest: Digest, first: int, count: int) -> Iterator[Iterator[bytes] | None]:
        """Yield an iterator of a whole blob's chunk frames, made one by one; None when the blob is
        gone.
        """
        tree = self._trees.get(digest)
        if tree is None or not (path := self.path(digest)).exists():
            yield None
            return
        # Not mapped: a page that the disk can't read would end the process.
        with path.open("rb", buffering=0) as file:
            last = min(first + count, len(tree.levels[0]))
            fd = file.fileno()
            yield (
                encode(
                    Chunk(
                        digest,
                        index,
                        tree.proof(index),
                        os.pread(fd, CHUNK_BYTES, index * CHUNK_BYTES),
                    )
                )
                for index in range(first, last)
            )

    def discard(self, digest: Digest) -> None:
        """Forget a blob, whole or partial. Raises OSError."""
        self._trees.pop(digest, None)
        self._whole.pop(digest, None)
        self._partial.pop(digest, None)
        for path in (self.path(digest), self._part(digest), self._leaves(digest)):
            path.unlink(missing_ok=True)


def _put(path: Path, data: Buffer, offset: int) -> None:
    """Write all of `data`: a nearly full disk takes a part of it, and reports the error only at the
    next write.
    """
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, durable.FILE_MODE)
    try:
        durable.put(fd, data, offset)
    finally:
        os.close(fd)
