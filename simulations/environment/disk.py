"""The disk of a simulated node, and what a crash leaves on it.

A write takes effect when its fsync completes, in order. If the power fails before that, a prefix of
the pending writes may have reached the disk unacknowledged, and the rest are lost. A torn
checkpoint is detected, and the previous one is used. On a full disk, writes wait.

The model follows TigerBeetle's storage simulator and Pillai et al. 2014.
"""

import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Any

from p2pnode.protocols.api.effects import AppendLedger, TrimLedger
from p2pnode.protocols.api.saved_state import EMPTY_SAVED_STATE, SavedState, decode_saved_state
from p2pnode.protocols.wire.entries import PrefixHash, SavedLedger, SignedBatch
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Tree
from p2pnode.protocols.wire.messages import Contact, RecordKind, SignedRecord
from p2pnode.simulations.environment.blobs import SimulatedBlob
from p2pnode.simulations.environment.world import World

CHECKPOINTS_KEPT = 2  # As in the daemon.
PREFIX = struct.Struct(">40sQ32s")  # Log, count, chain hash.
PREFIX_COUNT = struct.Struct(">I")


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulatedCheckpoint:
    """A node's checkpoint.

    Attributes:
        at: Virtual time at which it was taken.
        model: The last published model.
        age: The model's age.
        steps: The node's local steps.
        core_state: The core's packed state.
        known: The node's contacts.
    """

    at: float
    model: SimulatedBlob
    age: int = 0
    steps: int = 0
    core_state: bytes = b""
    known: tuple[Contact, ...] = ()


@dataclass(slots=True)
class SimulatedDisk:
    """One node's disk. In the ledger modes, it also holds the ledger."""

    # By author, first step and count.
    batches: dict[tuple[LogId, int, int], SignedBatch] = field(default_factory=dict)
    ledger_checkpoint: bytes = b""
    bases: tuple[PrefixHash, ...] = ()  # Where the stored batches of each log begin.
    stride_limit: dict[str, float] = field(default_factory=dict)  # Its `state_dict`.
    # The keeper's state and its model, as of the last ledger checkpoint.
    kept: tuple[Mapping[str, Any], Mapping[str, Any]] = field(default_factory=lambda: ({}, {}))
    # Membership records.
    records: list[tuple[RecordKind, SignedRecord]] = field(default_factory=list)
    checkpoints: list[SimulatedCheckpoint] = field(default_factory=list)  # Oldest first.
    full_until: float = 0.0
    _pending_writes: list[Callable[[], None]] = field(default_factory=list)

    # --- writing ----------------------------------------------------------------------------------

    def write(self, world: World, seconds: float, change: Callable[[], None]) -> None:
        """Make `change` durable after `seconds`, unless the process exits first."""
        self._pending_writes.append(change)

        def synced() -> None:
            while change in self._pending_writes:  # No write overtakes an earlier write.
                self._pending_writes.pop(0)()

        world.at(max(world.now, self.full_until) + seconds, synced)

    def add_checkpoint(self, checkpoint: SimulatedCheckpoint) -> None:
        """Store a checkpoint, and delete the oldest."""
        self.checkpoints = [*self.checkpoints, checkpoint][-CHECKPOINTS_KEPT:]

    def append(self, effect: AppendLedger) -> None:
        """Store batches."""
        for batch in effect.batches:
            self.batches[batch.log, batch.first, batch.count] = batch

    def trim(self, effect: TrimLedger, checkpoint: bytes) -> None:
        """Replace the ledger checkpoint, and delete the batches that are not retained."""
        retained = {base.log: range(base.count, count) for base, count in effect.retained}
        self.ledger_checkpoint = checkpoint
        self.bases = tuple(base for base, _ in effect.retained)
        for key, batch in list(self.batches.items()):
            steps = retained.get(batch.log, range(0))
            if batch.first + batch.count <= steps.start or batch.first >= steps.stop:
                del self.batches[key]

    def crash(self, randomness: Random, *, torn: bool) -> None:
        """Simulate a power failure. `torn`: the newest checkpoint can't be read afterwards."""
        for change in self._pending_writes[: randomness.randrange(len(self._pending_writes) + 1)]:
            change()
        self._pending_writes.clear()
        if torn and len(self.checkpoints) == CHECKPOINTS_KEPT:
            self.checkpoints.pop()

    def forget_pending(self) -> None:
        """Drop the writes of a process that has ended."""
        self._pending_writes.clear()

    # --- reading ----------------------------------------------------------------------------------

    def saved_ledger(self) -> SavedLedger:
        """Return the saved ledger for a restarting core in ledger mode."""
        batches = tuple(self.batches.values())
        if not self.ledger_checkpoint:
            return SavedLedger((), batches, None, self.bases)
        vector, _ = unpack_ledger_checkpoint(self.ledger_checkpoint)
        digest_and_size = (Tree.of(self.ledger_checkpoint).digest, len(self.ledger_checkpoint))
        return SavedLedger(vector, batches, digest_and_size, self.bases)

    def saved_state(self, limits: Limits) -> SavedState:
        """Return the core's state from the latest checkpoint."""
        if not self.checkpoints or not self.checkpoints[-1].core_state:
            return EMPTY_SAVED_STATE
        return decode_saved_state(self.checkpoints[-1].core_state, limits)


def pack_ledger_checkpoint(vector: tuple[PrefixHash, ...], values: bytes) -> bytes:
    """Encode a version vector and its sum."""
    rows = b"".join(PREFIX.pack(prefix.log, prefix.count, prefix.chain) for prefix in vector)
    return PREFIX_COUNT.pack(len(vector)) + rows + values


def unpack_ledger_checkpoint(data: bytes) -> tuple[tuple[PrefixHash, ...], bytes]:
    """Decode a ledger checkpoint into its version vector and its sum.

    Raises:
        ValueError: The data is truncated.
    """
    if len(data) < PREFIX_COUNT.size:
        raise ValueError("not a ledger checkpoint")
    (count,) = PREFIX_COUNT.unpack_from(data)
    end = PREFIX_COUNT.size + count * PREFIX.size
    if len(data) < end:
        raise ValueError("not a ledger checkpoint")
    rows = PREFIX.iter_unpack(data[PREFIX_COUNT.size : end])
    vector = tuple(PrefixHash(LogId(log), entries, chain) for log, entries, chain in rows)
    return vector, data[end:]
