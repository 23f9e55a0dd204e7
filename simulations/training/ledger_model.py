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
    """Model of a node in ledger mode. `sum`: the model and its sum of entries."""

    sum: SpsaModel | SparseModel

    @abstractmethod
    def probe(self, effect: TrainLocally) -> tuple[bytes, float]:
        """Make entries; return them with the mean loss.

        Each is in the sum before the next is made; fewer after divergence.
        """

    def steps(self, effect: TrainLocally) -> int:
        """Return the number of steps of training, or probes, that a call of `probe` takes."""
        return max(1, effect.count)

    @abstractmethod
    def digest_of(self, spans: Sequence[EntryRange]) -> bytes:
        """Return what `sum.digest` would be if these were all the entries, added from nothing."""

    def state(self) -> State:
        """Return the model's tensors as they are now, copied."""
        return cloned(state_of(self.sum.model))

    def change(self, add: Sequence[EntryRange], retract: Sequence[EntryRange]) -> None:
        """Take entries out of the sum, and bring others in.

        Raises ValueError if that would leave steps out.
        """
        self.sum.retract(*retract)
        self.sum.add(*add)

    def without(self, tail: Sequence[EntryRange]) -> tuple[dict[LogId, int], bytes]:
        """Return the number of entries by log and the sum as bytes, both as they would be without
        `tail`.

        Changes nothing.
        """
        values = self.sum.sums.values.clone()
        counts = dict(self.sum.counts)
        self.sum.retract(*tail)
        found = dict(self.sum.counts), self.sum.sums.narrow().numpy().tobytes()
        self.sum.sums.load(values)
        self.sum.counts = counts
        return found

    def adopt(self, counts: dict[LogId, int], values: bytes) -> None:
        """Replace the sum by a ledger checkpoint's.

        Raises ValueError when it isn't one of this model.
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
