"""Blobs that simulated nodes hold, shared between the nodes to save memory.

Equal digests mean equal bytes. Each node holds about a dozen models, so only the newest blobs stay
in memory, and older ones are spilled to a temporary file.
"""

import os
import tempfile
from collections import defaultdict, deque
from dataclasses import dataclass, field
from weakref import WeakValueDictionary, ref

from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Buffer, Digest, Tree, chunk_size, leaf

# Models kept in memory. Reading one back costs a tenth of hashing it, so more gains nothing.
MEMORY_BYTES = 8 << 20


class Spool:
    """An anonymous temporary file, with a free list for each size."""

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - open for as long as this lives
        self._free = defaultdict[int, list[int]](list)  # Offsets, by size.
        self._end = 0

    def write(self, data: bytes) -> int:
        """Write `data`, and return its offset."""
        free = self._free[len(data)]
        offset = free.pop() if free else self._end
        self._end = max(self._end, offset + len(data))
        assert os.pwrite(self._file.fileno(), data, offset) == len(data), (
            "a write to a regular file is complete or raises"
        )
        return offset

    def read(self, offset: int, size: int) -> bytes:
        return os.pread(self._file.fileno(), size, offset)

    def free(self, offset: int, size: int) -> None:
        """Release a range for reuse by data of the same size."""
        self._free[size].append(offset)

    def __del__(self) -> None:
        self._file.close()


class SimulatedBlob:
    """A complete blob, in memory or in a `Spool`."""

    __slots__ = ("__weakref__", "_data", "_offset", "_spool", "_tree", "digest", "size")

    def __init__(self, data: bytes, tree: Tree) -> None:
        self._data = data
        self.size = len(data)
        self.digest = tree.digest
        # The tree of a single chunk is only its digest.
        self._tree = tree if self.size > CHUNK_BYTES else None
        self._spool: Spool | None = None
        self._offset = 0

    @property
    def data(self) -> bytes:
        """All bytes of the model."""
        return self._read(0, self.size)

    def _read(self, at: int, size: int) -> bytes:
        if self._spool is None:
            return self._data[at : at + size]
        return self._spool.read(self._offset + at, min(size, self.size - at))

    @property
    def tree(self) -> Tree:
        """Merkle tree of the model's chunks."""
        return self._tree or Tree.of_leaves([self.digest])

    def has(self, data: Buffer, at: int) -> bool:
        """Return True if the model has these bytes at offset `at`."""
        return self._read(at, len(data)).startswith(data)

    def has_chunk(self, index: int, data: Buffer) -> bool:
        """Return True if these bytes are the model's chunk `index`."""
        return len(data) == chunk_size(self.size, index) and self.has(data, index * CHUNK_BYTES)

    def spill(self, spool: Spool) -> None:
        """Move the bytes from memory to `spool`."""
        self._offset = spool.write(self._data)
        self._spool = spool
        self._data = b""

    def __del__(self) -> None:
        if self._spool is not None:
            self._spool.free(self._offset, self.size)


class BlobCache(WeakValueDictionary[Digest, SimulatedBlob]):
    """Every blob that any node holds, stored once."""

    def __init__(self) -> None:
        super().__init__()
        # The models in memory with their sizes, oldest first. Some may have been freed.
        self._newest: deque[tuple[ref[SimulatedBlob], int]] = deque()
        self._bytes = 0
        self._spool: Spool | None = None

    def add(self, data: bytes, tree: Tree) -> SimulatedBlob:
        """Return the blob with this content, reusing a cached blob if possible."""
        if known := self.get(tree.digest):
            return known
        blob = self[tree.digest] = SimulatedBlob(data, tree)
        self._newest.append((ref(blob), blob.size))
        self._bytes += blob.size
        while self._bytes > MEMORY_BYTES and len(self._newest) > 1:
            held, size = self._newest.popleft()
            self._bytes -= size
            if oldest := held():
                self._spool = self._spool or Spool()
                oldest.spill(self._spool)
        return blob

    def leaf_of(self, digest: Digest, index: int, data: Buffer) -> bytes:
        """Return a chunk's leaf hash.

        Comparing with a known blob is ten times as fast as hashing.
        """
        known = self.get(digest)
        return (
            known.tree.levels[0][index]
            if known is not None and known.has_chunk(index, data)
            else leaf(data)
        )


@dataclass(slots=True)
class PartialBlob:
    """A blob of `size` bytes that is being received, with its chunks by offset."""

    size: int
    chunks: dict[int, Buffer] = field(default_factory=dict)

    @property
    def is_complete(self) -> bool:
        return sum(map(len, self.chunks.values())) == self.size

    def blob(self, digest: Digest, blob_cache: BlobCache) -> SimulatedBlob:
        """Join the chunks, or return the cached blob with the same content.

        Raises:
            ValueError: The chunks don't match `digest`.
        """
        known = blob_cache.get(digest)
        if known is not None and all(
            known.has(piece[:64], offset) for offset, piece in self.chunks.items()
        ):
            return known
        data = b"".join(self.chunks[offset] for offset in sorted(self.chunks))
        tree = Tree.of(data)
        if tree.digest != digest:
            raise ValueError(f"writes bytes that don't match digest {digest.hex()[:8]}")
        return blob_cache.add(data, tree)
