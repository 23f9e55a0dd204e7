"""The disk of a simulated node, and its content after a crash.

Owns durability. A write takes effect when its fsync is over, in the order of the writes. When the
power fails in between, the first few pending writes may be on disk, though the node was never told
so; later ones are lost. A hash reveals a half-written file, and the checkpoint before it is used.
On a full disk, writes wait. The disk never looks at a core: when a node restarts, its new core gets
the disk's content.

Idea: TigerBeetle's storage simulator; Pillai et al. 2014 on what crashes leave of writes.
"""

from __future__ import annotations

import os
import struct
import tempfile
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from random import Random
from weakref import WeakValueDictionary, ref

from p2pnode.protocols.api.saved_state import (
    EMPTY_SAVED_STATE,
    SavedState,
    after_downtime,
    decode_saved_state,
)
from p2pnode.protocols.wire.entries import EquivocationProof, PrefixHash, SavedLedger, SignedBatch
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Buffer, Digest, Tree, chunk_size, leaf
from p2pnode.protocols.wire.messages import Contact, RecordKind, SignedRecord
from p2pnode.simulations.environment.world import World

# --- Models as bytes: whole ones, shared by all simulated nodes that hold them, and partial ones ---
# Owns the sharing, which only saves memory: equal digests mean equal bytes. Nodes keep models for
# others as daemons do on their disks, a dozen each; so only the newest lie in memory here, and
# older ones in a temporary file until they are read. Must never return bytes that don't match their
# digest.


# Of models in memory; to read others back takes a tenth of a hash (measured: no slower than with 64
# MiB).
MEMORY_BYTES = 8 << 20


class Spool:
    """Temporary file without a name, with a free list for each size."""

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - open for as long as this lives
        self._free = defaultdict[int, list[int]](list)  # by size
        self._end = 0

    def write(self, data: bytes) -> int:
        """Write these bytes; return their place."""
        free = self._free[len(data)]
        place = free.pop() if free else self._end
        self._end = max(self._end, place + len(data))
        assert os.pwrite(self._file.fileno(), data, place) == len(data), (
            "a regular file takes all, or raises"
        )
        return place

    def read(self, place: int, size: int) -> bytes:
        """Read `size` bytes from a place, or from an offset behind it."""
        return os.pread(self._file.fileno(), size, place)

    def free(self, place: int, size: int) -> None:
        """Free a place for other bytes of the same size."""
        self._free[size].append(place)

    def __del__(self) -> None:
        self._file.close()


class SimulatedBlob:
    """Whole model as bytes, in memory or in a `Spool`."""

    __slots__ = ("__weakref__", "_data", "_place", "_spool", "_tree", "digest", "size")

    def __init__(self, data: bytes, tree: Tree) -> None:
        self._data = data
        self.size = len(data)
        self.digest = tree.digest
        # The tree of a single chunk is only its digest.
        self._tree = tree if self.size > CHUNK_BYTES else None
        self._spool: Spool | None = None
        self._place = 0

    @property
    def data(self) -> bytes:
        """All bytes of the model."""
        return self._read(0, self.size)

    def _read(self, at: int, size: int) -> bytes:
        if self._spool is None:
            return self._data[at : at + size]
        return self._spool.read(self._place + at, min(size, self.size - at))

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

    def put_aside(self, spool: Spool) -> None:
        """Move the bytes from memory to `spool`."""
        if self._spool is None:
            self._place = spool.write(self._data)
            self._spool = spool
            self._data = b""

    def __del__(self) -> None:
        if self._spool is not None:
            self._spool.free(self._place, self.size)


class BlobCache(WeakValueDictionary[Digest, SimulatedBlob]):
    """All models that any node holds, each in memory once."""

    def __init__(self) -> None:
        super().__init__()
        # Models in memory with their sizes; no node holds some of them.
        self._newest: deque[tuple[ref[SimulatedBlob], int]] = deque()
        self._bytes = 0
        self._spool: Spool | None = None

    def add(self, data: bytes, tree: Tree) -> SimulatedBlob:
        """Return the blob of these bytes, an existing one if there is any."""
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
                oldest.put_aside(self._spool)
        return blob

    def leaf_of(self, digest: Digest, index: int, data: Buffer) -> bytes:
        """Return the leaf hash of a chunk (a `ChunkHash`).

        To compare the chunk with a known model takes a tenth of the time.
        """
        known = self.get(digest)
        return (
            known.tree.levels[0][index]
            if known is not None and known.has_chunk(index, data)
            else leaf(data)
        )


@dataclass(slots=True)
class PartialBlob:
    """Blob of `size` bytes that is being received: the pieces written so far, by offset."""

    size: int
    at: dict[int, Buffer] = field(default_factory=dict)

    @property
    def whole(self) -> bool:
        """True if all pieces are here."""
        return sum(map(len, self.at.values())) == self.size

    def blob(self, digest: Digest, library: BlobCache) -> SimulatedBlob:
        """Join the pieces, or return the equal blob of another node.

        Raises ValueError when they don't match `digest`.
        """
        known = library.get(digest)
        if known is not None and all(known.has(piece[:64], at) for at, piece in self.at.items()):
            return known
        data = b"".join(self.at[at] for at in sorted(self.at))
        tree = Tree.of(data)
        if tree.digest != digest:
            raise ValueError(f"was told to write bytes that are not those of {digest.hex()[:8]}")
        return library.add(data, tree)


CHECKPOINTS_KEPT = 2  # as in the daemon
MARK = struct.Struct(">40sQ32s")  # log, count, chain
MARKS = struct.Struct(">I")


@dataclass(frozen=True, slots=True)
class SimulatedCheckpoint:
    """A whole node at virtual second `at`: its model, and the state of its core.

    `memory`: the packed state; `known`: contacts; `merged`:
    number of merges that `checks` had counted.
    """

    at: float
    model: SimulatedBlob
    age: int = 0
    steps: int = 0
    memory: bytes = b""
    known: tuple[Contact, ...] = ()
    merged: int = 0


@dataclass(slots=True)
class SimulatedDisk:
    """One node's disk.

    In ledger mode: uncompacted batches, proofs, and a ledger checkpoint in place of all entries
    below it.
    """

    # By author, first step and count.
    batches: dict[tuple[LogId, int, int], SignedBatch] = field(default_factory=dict)
    proofs: list[EquivocationProof] = field(default_factory=list)
    ledger_checkpoint: bytes = b""
    # Records of the members.
    records: list[tuple[RecordKind, SignedRecord]] = field(default_factory=list)
    checkpoints: list[SimulatedCheckpoint] = field(default_factory=list)  # oldest first
    # Of models that were being fetched when the node stopped.
    partials: dict[Digest, PartialBlob] = field(default_factory=dict)
    full_until: float = 0.0
    _writing: list[Callable[[], None]] = field(default_factory=list)

    # --- writing ----------------------------------------------------------------------------------

    def write(self, world: World, seconds: float, change: Callable[[], None]) -> None:
        """Make `change` durable after `seconds`, unless the process ends before."""
        self._writing.append(change)

        def synced() -> None:
            if change in self._writing:
                self._writing.remove(change)
                change()

        world.at(max(world.now, self.full_until) + seconds, synced)

    def add_checkpoint(self, checkpoint: SimulatedCheckpoint) -> None:
        """Store a checkpoint, and delete the oldest."""
        self.checkpoints = [*self.checkpoints, checkpoint][-CHECKPOINTS_KEPT:]

    def crash(self, randomness: Random, *, torn: bool) -> None:
        """Simulate a power failure. `torn`: the newest checkpoint can't be read afterwards."""
        for change in self._writing[: randomness.randrange(len(self._writing) + 1)]:
            change()
        self._writing.clear()
        for pieces in self.partials.values():
            for offset in sorted(pieces.at):
                if randomness.random() < 0.5:
                    del pieces.at[offset]
        if torn and len(self.checkpoints) == CHECKPOINTS_KEPT:
            self.checkpoints.pop()

    def forget_pending(self) -> None:
        """Drop the writes of a process that has ended."""
        self._writing.clear()

    # --- reading ----------------------------------------------------------------------------------

    def saved_ledger(self) -> SavedLedger:
        """Return the saved ledger for a restarting core in ledger mode."""
        vector = opened(self.ledger_checkpoint)[0] if self.ledger_checkpoint else ()
        named = (
            (Tree.of(self.ledger_checkpoint).digest, len(self.ledger_checkpoint))
            if self.ledger_checkpoint
            else None
        )
        return SavedLedger(vector, tuple(self.batches.values()), tuple(self.proofs), named)

    def saved_state(self, now: float, limits: Limits) -> SavedState:
        """Return the core state of the newest checkpoint, aged by the time since then, without
        models that are missing here.
        """
        if not self.checkpoints or not self.checkpoints[-1].memory:
            return EMPTY_SAVED_STATE
        saved = self.checkpoints[-1]
        memory = after_downtime(decode_saved_state(saved.memory, limits), now - saved.at)
        halves = []
        for half in memory.partials:
            pieces = self.partials.get(half.signed.offer.digest)
            if pieces is not None and pieces.at:  # the chunks that are here
                halves.append(
                    replace(
                        half, chunks=tuple(sorted(offset // CHUNK_BYTES for offset in pieces.at))
                    )
                )
        return replace(memory, partials=tuple(halves))


def packed(vector: tuple[PrefixHash, ...], values: bytes) -> bytes:
    """Encode a ledger checkpoint: its prefix hashes by author, then the sum.

    The same version vector gives the same bytes on every node.
    """
    prefixes = sorted(vector, key=lambda prefix: prefix.log)
    return (
        MARKS.pack(len(prefixes))
        + b"".join(MARK.pack(one.log, one.count, one.chain) for one in prefixes)
        + values
    )


def opened(data: bytes) -> tuple[tuple[PrefixHash, ...], bytes]:
    """Decode a ledger checkpoint into its version vector and its sum.

    Raises ValueError when it is invalid.
    """
    if len(data) < MARKS.size or len(data) < (
        end := MARKS.size + MARKS.unpack_from(data)[0] * MARK.size
    ):
        raise ValueError("not a ledger checkpoint")
    vector = tuple(
        PrefixHash(LogId(log), count, chain)
        for log, count, chain in MARK.iter_unpack(data[MARKS.size : end])
    )
    return vector, data[end:]
