"""The ledger jobs of a simulated node's training process, and the ledger's disk writes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from p2pnode.protocols.api.effects import (
    Adopt,
    AppendLedger,
    Apply,
    Compact,
    Fingerprint,
    TrainLocally,
    TrimLedger,
)
from p2pnode.protocols.api.events import (
    Adopted,
    Applied,
    Compacted,
    Event,
    Fingerprinted,
    TrainedLocally,
)
from p2pnode.protocols.ledger.joined_logs import join_counts
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.simulations.environment.disk import (
    SimulatedDisk,
    pack_ledger_checkpoint,
    unpack_ledger_checkpoint,
)
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.simulations.violations import ViolationKind

APPLY_S = 0.01  # Duration of every job except training.
LedgerJob = TrainLocally | Apply | Fingerprint | Compact | Adopt


class LedgerJobHost(Protocol):
    """The part of a node that the ledger jobs need."""

    def keep(self, data: bytes) -> Digest: ...
    def held(self, digest: Digest) -> bytes | None: ...
    def violated(self, kind: ViolationKind, detail: str) -> None: ...


class SimulatedLedgerJobs:
    """Runs a node's ledger jobs, one at a time.

    Args:
        host: The node.
        model: Its model.
        disk: Its disk. A ledger checkpoint on it is loaded.
        pace: Returns the duration of a number of training steps.
    """

    def __init__(
        self,
        host: LedgerJobHost,
        model: LedgerModel,
        disk: SimulatedDisk,
        pace: Callable[[int], float],
    ) -> None:
        self.model = model
        self._host = host
        self._disk = disk
        self._pace = pace
        self.adopted = 0  # Number of ledger checkpoints that replaced the sum.
        self._latest_checkpoint = b""  # Compacted or adopted.
        if disk.ledger_checkpoint:
            self._host.keep(disk.ledger_checkpoint)
            self._load(disk.ledger_checkpoint)

    def _load(self, ledger_checkpoint: bytes) -> tuple[PrefixHash, ...]:
        """Load a ledger checkpoint's sum, and return its version vector.

        Raises:
            ValueError: The checkpoint is invalid or belongs to another model.
        """
        vector, values = unpack_ledger_checkpoint(ledger_checkpoint)
        self.model.adopt({prefix.log: prefix.count for prefix in vector}, values)
        return vector

    def seconds(self, effect: LedgerJob) -> float:
        """Return the time that a job takes."""
        return self._pace(self.model.steps(effect)) if isinstance(effect, TrainLocally) else APPLY_S

    def done(self, effect: LedgerJob) -> Event:
        """Run a job whose time has elapsed, and return the resulting event."""
        match effect:
            case TrainLocally():
                self.model.sum.log = effect.log
                return TrainedLocally(effect.first, *self.model.train(effect))
            case Apply(add, retract):
                try:
                    self.model.change(add, retract)
                except ValueError as error:
                    self._host.violated(
                        ViolationKind.INVALID_APPLY, f"applies an invalid change: {error}"
                    )
                return Applied()
            case Fingerprint():
                return Fingerprinted(self.model.sum.digest)
            case Compact(vector, tail):
                counts, values = self.model.without(tail)
                below = {prefix.log: prefix.count for prefix in vector}
                if join_counts(counts, below) != below:
                    self._host.violated(
                        ViolationKind.INVALID_COMPACTION,
                        "compacts a sum that doesn't match the version vector",
                    )
                self._latest_checkpoint = pack_ledger_checkpoint(vector, values)
                return Compacted(
                    self._host.keep(self._latest_checkpoint), len(self._latest_checkpoint)
                )
            case Adopt(digest):
                if (data := self._host.held(digest)) is None:
                    return Adopted((), "it isn't here")
                try:
                    vector = self._load(data)
                except ValueError as error:
                    return Adopted((), str(error))
                self._latest_checkpoint = data
                self.adopted += 1
                return Adopted(vector)

    def written(self, effect: AppendLedger | TrimLedger) -> None:
        """Apply a completed write to the disk."""
        disk = self._disk
        match effect:
            case AppendLedger(batches, proofs):
                disk.batches.update(
                    {(batch.log, batch.first, batch.count): batch for batch in batches}
                )
                disk.proofs.extend(proofs)
            case TrimLedger(vector):
                floor = {prefix.log: prefix.count for prefix in vector}
                disk.ledger_checkpoint = self._latest_checkpoint
                disk.batches = {
                    key: batch
                    for key, batch in disk.batches.items()
                    if batch.first + batch.count > floor.get(batch.log, 0)
                }
