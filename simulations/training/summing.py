"""Decode and add each sparse update once, for all nodes of a fast simulation.

All nodes receive the updates in one order. What a node lacks is then the difference of two running
sums, which costs one pass over the model, however many updates it holds.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.sparse.model import UNIT
from p2pnode.protocols.sparse.quantization import decode
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of
from p2pnode.tasks.training.sparse import SparseTaskLearner


class Arrival(NamedTuple):
    """An update without its values. It extends `log` to `end` entries."""

    author: PeerId
    log: LogId
    end: int
    header: UpdateHeader


@dataclass(frozen=True, slots=True)
class UpdateSum:
    """The sum of some updates. It never changes, so nodes can share it.

    Attributes:
        count: Number of updates.
        values: Their flat int64 sum.
        corrected: The same for the corrected updates alone.
    """

    count: int
    values: Tensor
    corrected: Tensor

    def __sub__(self, other: UpdateSum) -> UpdateSum:
        return UpdateSum(
            self.count - other.count, self.values - other.values, self.corrected - other.corrected
        )


class SharedLedger:
    """The updates that have reached all nodes.

    Attributes:
        arrivals: In the order of their arrival.
        total: Their sum.
        sizes: The total size (magnitude) of each author's updates.
    """

    def __init__(self, code: SparseCode, device: torch.device) -> None:
        self._code = code
        zeros = torch.zeros(code.parameters, dtype=torch.int64, device=device)
        self.total = UpdateSum(0, zeros, zeros)
        self.arrivals: list[Arrival] = []
        self.sizes = Counter[PeerId]()

    def append(self, update: EntryRange) -> None:
        """Add one whole update."""
        author = author_of(update.log)
        end = update.first + self._code.slices
        self.arrivals.append(Arrival(author, update.log, end, self._code.header(update.codes)))
        self.sizes[author] += sum(self._code.sizes(update.codes))
        self.total = self.plus(self.total, update)

    def plus(self, total: UpdateSum, update: EntryRange) -> UpdateSum:
        """Return the sum of `total` and one update."""
        header = self._code.header(update.codes)
        values = decode(self._code, update.codes, total.values.device)[: self._code.parameters]
        corrected = total.corrected + values if header.is_corrected else total.corrected
        return UpdateSum(total.count + 1, total.values + values, corrected)


class SummingLearner(SparseTaskLearner):
    """The product's learner, which gets its peers' updates as one sum."""

    def apply_sum(self, total: UpdateSum, arrivals: list[Arrival]) -> None:
        """Like `apply`, for the peers' updates `arrivals`, whose sum is `total`."""
        for arrival in arrivals:
            self.authors.record_header(arrival.author, arrival.header, updates=1)
        self._begin_correction()
        with self.model.between_steps():
            self.model.add_sum(total.values, {arrival.log: arrival.end for arrival in arrivals})
        if self.vote.correction is not None:
            corrected = (each for each in arrivals if each.header.is_corrected)
            steps = ((each.author, each.header.steps) for each in corrected)
            self.vote.correction.record_sum(UNIT * total.corrected, steps)
