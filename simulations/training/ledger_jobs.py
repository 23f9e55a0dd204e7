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
from p2pnode.protocols.ledger.log_table import join_counts
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.simulations.environment.disk import SimulatedDisk, opened, packed
from p2pnode.simulations.training.ledger_model import LedgerModel

APPLY_S = 0.01  # for adding entries to the sum, hashing it, and the like
Work = TrainLocally | Apply | Fingerprint | Compact | Adopt


class LedgerJobHost(Protocol):
    """The node, as these jobs see it."""

    def keep(self, data: bytes) -> Digest: ...
    def held(self, digest: Digest) -> bytes | None: ...
    def violated(self, rule: str, text: str) -> None: ...


class SimulatedLedgerJobs:
    """Jobs of a node's training process on its sum, and the writes of its ledger.

    The node carries out one at a time.

    `pace`: gives the seconds for some probes or local steps.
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
        self.adopted = 0  # ledger checkpoints that replaced the sum
        self._made = b""  # the newest ledger checkpoint compacted or adopted
        if disk.ledger_checkpoint:
            self._host.keep(disk.ledger_checkpoint)
            self._load(disk.ledger_checkpoint)

    def _load(self, ledger_checkpoint: bytes) -> tuple[PrefixHash, ...]:
        """Replace the sum by a ledger checkpoint's; return its version vector.

        Raises ValueError when it isn't one of this model.
        """
        vector, values = opened(ledger_checkpoint)
        self.model.adopt({prefix.log: prefix.count for prefix in vector}, values)
        return vector

    def seconds(self, effect: Work) -> float:
        """Return the time that a job takes."""
        return self._pace(self.model.steps(effect)) if isinstance(effect, TrainLocally) else APPLY_S

    def done(self, effect: Work) -> Event:
        """Carry out a job whose time is over; return the event for the core."""
        match effect:
            case TrainLocally():
                self.model.sum.log = effect.log
                return TrainedLocally(effect.first, *self.model.probe(effect))
            case Apply(add, retract):
                try:
                    self.model.change(add, retract)
                except ValueError as error:
                    self._host.violated("S6", f"is told to apply what can't be: {error}")
                return Applied()
            case Fingerprint():
                return Fingerprinted(self.model.sum.digest)
            case Compact(vector, tail):
                counts, values = self.model.without(tail)
                below = {prefix.log: prefix.count for prefix in vector}
                if join_counts(counts, below) != below:
                    self._host.violated("S6", "compacts another sum than that of the cut")
                self._made = packed(vector, values)
                return Compacted(self._host.keep(self._made), len(self._made))
            case Adopt(digest):
                if (data := self._host.held(digest)) is None:
                    return Adopted((), "it isn't here")
                try:
                    vector = self._load(data)
                except ValueError as error:
                    return Adopted((), str(error))
                self._made = data
                self.adopted += 1
                return Adopted(vector)

    def written(self, effect: AppendLedger | TrimLedger) -> None:
        """Change what is on the disk."""
        disk = self._disk
        match effect:
            case AppendLedger(batches, proofs):
                disk.batches.update({(run.log, run.first, run.count): run for run in batches})
                disk.proofs.extend(proofs)
            case TrimLedger(vector):
                floor = {prefix.log: prefix.count for prefix in vector}
                disk.ledger_checkpoint = self._made
                disk.batches = {
                    key: run
                    for key, run in disk.batches.items()
                    if run.first + run.count > floor.get(run.log, 0)
                }
