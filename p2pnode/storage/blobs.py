"""Keep models as files that are named by their digest.

The `blobs` directory holds the trainer's models, to be served, and peers' models, to be merged,
until the core discards them. No model is ever held in memory: chunks are written to a file and read
from it.

Only partial downloads survive a restart. `<digest>.leaves` holds the hashes of the verified chunks
in `<digest>.part`, and a chunk counts after a restart if it still matches its hash.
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
from p2pnode.protocols.wire.merkle import leaf as hash_leaf
from p2pnode.protocols.wire.messages import Chunk
from p2pnode.storage import durable

_PART = ".part"
_LEAVES = ".leaves"
_NO_LEAF = bytes(DIGEST_BYTES)


@dataclass(slots=True)
class _Partial:
    size: int
    leaves: dict[int, bytes] = field(default_factory=dict)  # By offset.


class Blobs:
    """The blobs of one node. Methods that touch the disk raise `OSError` on failure.

    Args:
        directory: Where the blobs are stored.
        bytes_max: Limit on the total size of the blobs that come from peers.
    """

    def __init__(self, directory: Path, bytes_max: int) -> None:
        self.directory = directory
        self._bytes_max = bytes_max
        # The blobs that peers can fetch: the trainer's, and complete downloads.
        self._trees: dict[Digest, Tree] = {}
        self._partial: dict[Digest, _Partial] = {}
        self._complete_sizes: dict[Digest, int] = {}  # Sizes of complete downloads.

    def clear(self, keep: Collection[Digest] = ()) -> None:
        """Create the directory, and remove everything but the partial downloads in `keep`."""
        self.directory.mkdir(mode=durable.DIRECTORY_MODE, exist_ok=True)
        names = {digest.hex() + suffix for digest in keep for suffix in (_PART, _LEAVES)}
        for path in self.directory.iterdir():
            if path.name not in names:
                path.unlink()

    @property
    def partial_digests(self) -> tuple[Digest, ...]:
        return tuple(self._partial)

    def resume(self, digest: Digest, size: int) -> tuple[int, ...]:
        """Return the indices of the intact chunks that an earlier process has downloaded.

        If the result is empty, the download must start over. That includes the case that the blob
        no longer fits.
        """
        part = self._part(digest)
        leaves_path = self._leaves(digest)
        leaves: dict[int, bytes] = {}
        with suppress(FileNotFoundError), part.open("rb") as file:
            hashes = leaves_path.read_bytes()
            for index in range(chunk_count(size)):
                expected = hashes[index * DIGEST_BYTES : (index + 1) * DIGEST_BYTES]
                if len(expected) == DIGEST_BYTES and expected != _NO_LEAF:
                    file.seek(index * CHUNK_BYTES)
                    if hash_leaf(file.read(chunk_size(size, index))) == expected:
                        leaves[index * CHUNK_BYTES] = expected
        if (
            not leaves
            or len(leaves) == chunk_count(size)
            or self.bytes_held + size > self._bytes_max
        ):
            part.unlink(missing_ok=True)
            leaves_path.unlink(missing_ok=True)
            return ()
        self._partial[digest] = _Partial(size, leaves)
        return tuple(offset // CHUNK_BYTES for offset in leaves)

    def path(self, digest: Digest) -> Path:
        """Return the path of a complete blob."""
        return self.directory / digest.hex()

    def own(self, digest: Digest, leaves: Sequence[bytes]) -> None:
        """Register a blob that the trainer has written, given its leaf hashes."""
        if digest not in self._trees:
            self._trees[digest] = Tree.of_leaves(leaves)

    def write(self, digest: Digest, size: int, offset: int, data: Buffer, leaf: bytes) -> None:
        """Write a verified chunk of a peer's blob.

        The complete blob is served to others with the `leaf` hashes of its chunks.

        Raises:
            OSError: The write failed, or the blob would exceed `bytes_max`.
        """
        if self.has(digest):
            return
        if digest not in self._partial:
            if self.bytes_held + size > self._bytes_max:
                raise OSError(errno.ENOSPC, "the storage limit for peers' blobs has been reached")
            self._leaves(digest).unlink(missing_ok=True)  # From an earlier download.
            self._partial[digest] = _Partial(size)
        partial = self._partial[digest]
        _put(self._part(digest), data, offset)
        partial.leaves[offset] = leaf
        if len(partial.leaves) == chunk_count(size):
            self._complete(digest, partial)
        else:
            # After the chunk itself, and neither is synced: chunks that are lost are fetched again.
            _put(self._leaves(digest), leaf, offset // CHUNK_BYTES * DIGEST_BYTES)

    def _complete(self, digest: Digest, partial: _Partial) -> None:
        self._part(digest).rename(self.path(digest))
        self._leaves(digest).unlink(missing_ok=True)
        del self._partial[digest]
        self._complete_sizes[digest] = partial.size
        leaves = [leaf for _, leaf in sorted(partial.leaves.items())]
        self._trees[digest] = Tree.of_leaves(leaves)

    def _part(self, digest: Digest) -> Path:
        return self.path(digest).with_suffix(_PART)

    def _leaves(self, digest: Digest) -> Path:
        return self.path(digest).with_suffix(_LEAVES)

    @property
    def bytes_held(self) -> int:
        """Bytes that blobs of peers take up or have reserved."""
        return sum(self._complete_sizes.values()) + sum(
            partial.size for partial in self._partial.values()
        )

    def has(self, digest: Digest) -> bool:
        """Return True if the blob is complete."""
        return digest in self._trees

    def size(self, digest: Digest) -> int:
        """Return the size of a complete blob in bytes, or 0 if it is missing."""
        try:
            return self.path(digest).stat().st_size if self.has(digest) else 0
        except OSError:
            return 0

    @contextmanager
    def frames(self, digest: Digest, first: int, count: int) -> Iterator[Iterator[bytes] | None]:
        """Yield a lazy iterator over a blob's encoded chunks, or None if the blob is gone."""
        tree = self._trees.get(digest)
        if tree is None or not (path := self.path(digest)).exists():
            yield None
            return
        # Not memory-mapped, because an unreadable page would kill the process.
        with path.open("rb", buffering=0) as file:
            last = min(first + count, len(tree.levels[0]))

            def read_frame(index: int) -> bytes:
                data = os.pread(file.fileno(), CHUNK_BYTES, index * CHUNK_BYTES)
                return encode(Chunk(digest, index, tree.proof(index), data))

            yield map(read_frame, range(first, last))

    def discard(self, digest: Digest) -> None:
        """Remove a complete or partial blob."""
        self._trees.pop(digest, None)
        self._complete_sizes.pop(digest, None)
        self._partial.pop(digest, None)
        for path in (self.path(digest), self._part(digest), self._leaves(digest)):
            path.unlink(missing_ok=True)


def _put(path: Path, data: Buffer, offset: int) -> None:
    """Write all of `data`. A nearly full disk accepts a part, and fails only on the next write."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, durable.FILE_MODE)
    try:
        durable.put(fd, data, offset)
    finally:
        os.close(fd)
