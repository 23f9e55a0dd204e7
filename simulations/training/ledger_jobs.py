"""The ledger jobs of a simulated node's training process, and the ledger's disk writes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from p2pnode.protocols.api.effects import AppendLedger, TrimLedger
from p2pnode.protocols.api.events import Event
from p2pnode.protocols.api.jobs import (
    Adopt,
    Adopted,
    Applied,
    Apply,
    Fingerprint,
    Fingerprinted,
    Inspect,
    Inspected,
    LedgerJob,
    RollBack,
    RolledBack,
    SaveSum,
    SumSaved,
    TrainLocally,
    Verdict,
)
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.simulations.environment.disk import (
    SimulatedDisk,
    pack_ledger_checkpoint,
    unpack_ledger_checkpoint,
)
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.simulations.violations import ViolationKind
from p2pnode.training.ledger_rounds import counts_of

APPLY_S = 0.01  # Duration of every job except training.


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
        self._latest_checkpoint = disk.ledger_checkpoint
        # Saved checkpoints by version vector, until their `TrimLedger` has reached the disk.
        self._unwritten: list[tuple[tuple[PrefixHash, ...], bytes]] = []
        if disk.ledger_checkpoint:
            self._host.keep(disk.ledger_checkpoint)
            vector, values = unpack_ledger_checkpoint(disk.ledger_checkpoint)
            model.restore(counts_of(vector), values)

    def seconds(self, effect: LedgerJob) -> float:
        """Return the time that a job takes."""
        return self._pace(self.model.steps(effect)) if isinstance(effect, TrainLocally) else APPLY_S

    def done(self, effect: LedgerJob) -> Event:
        """Run a job whose time has elapsed, and return the resulting event."""
        match effect:
            case TrainLocally():
                self.model.sum.log = effect.log
                return self.model.train(effect)
            case Apply(add, retract, forget, branches):
                self.model.rounds.note_branches(branches)
                try:
                    self.model.change(add, retract, forget)
                except ValueError as error:
                    self._host.violated(
                        ViolationKind.INVALID_APPLY, f"applies an invalid change: {error}"
                    )
                return Applied()
            case Fingerprint():
                return Fingerprinted(self.model.sum.digest)
            case SaveSum(vector):
                return self._save(vector)
            case Inspect(digest):
                return self._inspect(digest)
            case Adopt():
                return self._adopt(effect)
            case RollBack():
                return self._roll_back()

    def written(self, effect: AppendLedger | TrimLedger) -> None:
        """Apply a completed write to the disk."""
        match effect:
            case AppendLedger():
                self._disk.append(effect)
            case TrimLedger(vector):
                index = [saved for saved, _ in self._unwritten].index(vector)
                self._disk.trim(effect, self._unwritten[index][1])
                del self._unwritten[: index + 1]

    def _save(self, vector: tuple[PrefixHash, ...]) -> SumSaved:
        try:
            self.model.rounds.set_vector(vector)
        except ValueError as error:
            self._host.violated(
                ViolationKind.INVALID_COMPACTION, f"saves a sum with a wrong vector: {error}"
            )
        data = pack_ledger_checkpoint(vector, self.model.dump())
        self._latest_checkpoint = data
        self._unwritten.append((vector, data))
        return SumSaved(self._host.keep(data), len(data))

    def _inspect(self, digest: Digest) -> Inspected:
        try:
            vector, values = self._read(digest)
        except ValueError as error:
            return Inspected((), Verdict.BAD, str(error))
        return Inspected(vector, *self.model.inspect(values))

    def _adopt(self, job: Adopt) -> Adopted:
        try:
            vector, values = self._read(job.digest)
            self.model.adopt(
                counts_of(vector), values, keep=job.keep, probation_rounds=job.probation_rounds
            )
        except ValueError as error:
            return Adopted(str(error))
        self.adopted += 1
        return Adopted()

    def _roll_back(self) -> RolledBack:
        if self._latest_checkpoint:
            self._host.keep(self._latest_checkpoint)
            vector, values = unpack_ledger_checkpoint(self._latest_checkpoint)
            self.model.roll_back(counts_of(vector), values)
        else:
            self.model.roll_back({}, None)
        return RolledBack()

    def _read(self, digest: Digest) -> tuple[tuple[PrefixHash, ...], bytes]:
        """Return a fetched checkpoint's version vector and sum, or raise ValueError."""
        data = self._host.held(digest)
        if data is None:
            raise ValueError("it isn't here")
        return unpack_ledger_checkpoint(data)
