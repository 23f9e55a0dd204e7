"""Base class of a simulated node's model in the ledger modes.

A model creates entries as the daemon's training process does. It holds none of the core's state:
after a restart, the core reads the entries from the disk and has all of them applied again.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

import torch

from p2pnode.protocols.api.effects import (
    TrainLocally,
)
from p2pnode.protocols.encoding.tensors import State, state_of
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId
from p2pnode.simulations.training.state import cloned


class LedgerModel(ABC):
    """A node's model in a ledger mode.

    Attributes:
        sum: The model, together with the sum of the entries that it has applied.
    """

    sum: SpsaModel | SparseModel

    @abstractmethod
    def train(self, effect: TrainLocally) -> tuple[bytes, float]:
        """Train, and return the new entries with the mean loss.

        Each entry is applied before the next is created. If training diverges, there are fewer.
        """

    def steps(self, effect: TrainLocally) -> int:
        """Return the number of training steps that this job takes."""
        return max(1, effect.count)

    @abstractmethod
    def digest_of(self, spans: Sequence[EntryRange]) -> bytes:
        """Return the digest of a sum of exactly these entries, computed from scratch."""

    def state(self) -> State:
        """Return a copy of the model's tensors."""
        return cloned(state_of(self.sum.model))

    def change(self, add: Sequence[EntryRange], retract: Sequence[EntryRange]) -> None:
        """Retract some entries from the sum, and add others.

        Raises:
            ValueError: A log would have a gap.
        """
        self.sum.retract(*retract)
        self.sum.add(*add)

    def without(self, tail: Sequence[EntryRange]) -> tuple[dict[LogId, int], bytes]:
        """Return the entry counts and the encoded sum as they would be without `tail`."""
        values = self.sum.sums.values.clone()
        counts = dict(self.sum.counts)
        self.sum.retract(*tail)
        result = dict(self.sum.counts), self.sum.sums.narrow().numpy().tobytes()
        self.sum.sums.load(values)
        self.sum.counts = counts
        return result

    def adopt(self, counts: dict[LogId, int], values: bytes) -> None:
        """Replace the sum with a ledger checkpoint's.

        Raises:
            ValueError: The checkpoint belongs to another model.
        """
        parameters = self.sum.sums.values.numel()
        dtype = {4 * parameters: torch.int32, 8 * parameters: torch.int64}.get(len(values))
        if dtype is None:
            raise ValueError(
                f"a sum of {len(values)} bytes; this model has {parameters} parameters"
            )
        self.sum.sums.load(torch.frombuffer(bytearray(values), dtype=dtype))
        self.sum.counts = dict(counts)
        self.sum.materialize()
