"""Keep models as files that are named by their digest.

The `blobs` directory holds the trainer's models, to be served, and peers' models, to be merged,
until the core discards them. No model is ever held in memory: chunks are written to a file and read
from it.

No blob survives a restart.
"""

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from p2pnode.paths import exists
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Buffer, Digest, Tree, chunk_count
from p2pnode.protocols.wire.messages import Chunk
from p2pnode.storage import durable

_PART = ".part"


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

    def clear(self) -> None:
        """Create the directory, and remove everything in it."""
        self.directory.mkdir(mode=durable.DIRECTORY_MODE, exist_ok=True)
        for path in self.directory.iterdir():
            path.unlink()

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
            self._partial[digest] = _Partial(size)
        partial = self._partial[digest]
        _put(self._part(digest), data, offset)
        partial.leaves[offset] = leaf
        if len(partial.leaves) == chunk_count(size):
            self._complete(digest, partial)

    def _complete(self, digest: Digest, partial: _Partial) -> None:
        self._part(digest).rename(self.path(digest))
        del self._partial[digest]
        self._complete_sizes[digest] = partial.size
        leaves = [leaf for _, leaf in sorted(partial.leaves.items())]
        self._trees[digest] = Tree.of_leaves(leaves)

    def _part(self, digest: Digest) -> Path:
        return self.path(digest).with_suffix(_PART)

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
        if tree is None or not exists(path := self.path(digest)):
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
        for path in (self.path(digest), self._part(digest)):
            path.unlink(missing_ok=True)


def _put(path: Path, data: Buffer, offset: int) -> None:
    """Write all of `data`. A nearly full disk accepts a part, and fails only on the next write."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, durable.FILE_MODE)
    try:
        durable.put(fd, data, offset)
    finally:
        os.close(fd)
