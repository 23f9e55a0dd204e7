"""Base class of a simulated node's model in the ledger modes.

A model creates entries as the daemon's training process does. It holds none of the core's state:
after a restart, the core reads the entries from the disk and has all of them applied again.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from p2pnode.protocols.api.jobs import TrainedLocally, TrainLocally, Verdict
from p2pnode.protocols.encoding.tensors import State, state_of
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId
from p2pnode.simulations.training.state import cloned
from p2pnode.training.ledger_rounds import LedgerRounds


class LedgerModel(ABC):
    """A node's model in a ledger mode. Sums are passed as the bytes that `dump` returns.

    Attributes:
        sum: The model, together with the sum of the entries that it has applied.
        rounds: The daemon's code that changes this sum.
    """

    sum: SpsaModel | SparseModel
    rounds: LedgerRounds

    @abstractmethod
    def train(self, effect: TrainLocally) -> TrainedLocally:
        """Carry out `TrainLocally`. The result's `seconds` are 0, because time is virtual."""

    def steps(self, effect: TrainLocally) -> int:
        """Return the number of training steps that this job takes."""
        return max(1, effect.count)

    @abstractmethod
    def digest_of(self, spans: Sequence[EntryRange]) -> bytes:
        """Return the digest of a sum of exactly these entries, computed from scratch."""

    def state(self) -> State:
        """Return a copy of the model's tensors."""
        return cloned(state_of(self.sum.model))

    def change(
        self, add: Sequence[EntryRange], retract: Sequence[EntryRange], forget: Sequence[LogId] = ()
    ) -> None:
        """Carry out `Apply`.

        Raises:
            ValueError: A log would have a gap.
        """
        self.rounds.apply(add, retract, forget)

    def dump(self) -> bytes:
        """Return the sum's values."""
        return self.sum.sums.narrow().cpu().numpy().tobytes()

    def inspect(self, values: bytes) -> tuple[Verdict, str]:
        """Return the verdict on a peer's sum, and the evidence for it."""
        try:
            decoded = self._decode(values)
        except ValueError as error:
            return Verdict.BAD, str(error)
        return self.rounds.inspect(decoded)

    def adopt(
        self,
        counts: Mapping[LogId, int],
        values: bytes,
        *,
        keep: float = 0.0,
        probation_rounds: int = 0,
    ) -> None:
        """Carry out `Adopt`.

        Raises:
            ValueError: The sum belongs to another model.
        """
        decoded = self._decode(values)
        self.rounds.adopt(counts, decoded, keep=keep, probation_rounds=probation_rounds)

    def restore(self, counts: Mapping[LogId, int], values: bytes) -> None:
        """Start from the node's own checkpoint."""
        self.rounds.restore(counts, self._decode(values), ends={})

    def roll_back(self, counts: Mapping[LogId, int], values: bytes | None) -> None:
        """Return to the node's own checkpoint, or to a sum of zero."""
        self.rounds.roll_back(counts, None if values is None else self._decode(values))

    def _decode(self, values: bytes) -> Tensor:
        parameters = self.sum.sums.values.numel()
        dtype = {4 * parameters: torch.int32, 8 * parameters: torch.int64}.get(len(values))
        if dtype is None:
            raise ValueError(
                f"a sum of {len(values)} bytes; this model has {parameters} parameters"
            )
        return torch.frombuffer(bytearray(values), dtype=dtype)
