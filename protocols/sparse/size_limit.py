"""Measure how large a peer's updates are, relative to other peers' updates and local progress.

An update's *size* is its L2 norm, divided by its author's averaging weight, by which the author has
scaled it (see `outer_step`). Members with similar optimizers then have similar sizes, which are
about the norm of this node's unpublished progress. The reference is the largest norm of that
progress so far, because this node's progress shrinks as it converges, while a member with new data
still has everything to learn. Members with new data reached up to 3 times that reference, and a
learning rate that is 100 times too high reached 12 to 35 times.

An update that moves the model further than local training does may damage it, and the repair then
enlarges the local progress. So the reference does not grow for an author while it sends such
updates.

A *backlog*, several updates that arrive together, may add up to the limit times the square root of
their number, as the steps of a random walk do. The backlog of an honest member stays below that. A
backlog also must not move a single parameter very far. Updates that arrive separately are checked
separately, so their total is not limited.

Source: Sun et al. 2019, arXiv 1911.07963 (norm bounding).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from statistics import median_low

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.protocols.sparse.model import UNIT, SparseModel
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember

SIZE_FACTOR = 6.0  # The limit, relative to the usual size.
# An update is never large if it moves the model by less than this fraction of all training so far.
# This covers nodes whose own learning rate is warming up, or has decayed.
LEARNED_FRACTION = 0.1
# This many updates at once may have been made offline, where their author's averaging weight was 1.
BACKLOG_UPDATES = 3
# Training rarely moves one parameter this far. If this node's has, the limit grows. Not tuned.
PARAMETER_CHANGE_MAX = 16.0
# Less progress, relative to the norm of the parameters, is rounding noise (3e-7 was measured). A
# node that only receives updates has no size of its own to compare with.
ROUNDING_NOISE_MAX = 1e-5
SIZE_GROWTH_MAX = 2.0  # Left to an author whose reference has stopped growing. Not tuned.
PEERS_MAX = 512


class SizeLimit:
    """Applies the rules in the module docstring.

    Args:
        model: Provides this node's own change.
        weight_of: Returns an author's averaging weight.

    Attributes:
        own_size: The largest norm of this node's unpublished progress so far.
    """

    def __init__(self, model: SparseModel, weight_of: Callable[[PeerId], float]) -> None:
        self.own_size = 0.0
        self._model = model
        self._weight_of = weight_of
        # For each author, the squared norm of its latest entry for each slice.
        self._squares: dict[PeerId, NDArray[np.float32]] = {}
        self._own_size_caps: dict[PeerId, float] = {}
        self._factors: dict[PeerId, float] = {}
        self._learned = 0.0
        self._base_norm = float(model.base.norm())

    def measure_own_change(self) -> None:
        """Update `own_size`. Call this before the node publishes."""
        progress, self._learned = self._model.estimate_distances()
        noise_max = ROUNDING_NOISE_MAX * (self._base_norm + self._learned)
        if math.isfinite(progress) and progress > noise_max:
            self.own_size = max(self.own_size, progress)

    def record(self, author: PeerId, spans: Sequence[EntryRange]) -> None:
        """Record an author's new entries.

        Unless they are a backlog, the largest entry of each slice counts as the latest, so that a
        small entry cannot hide a large entry just before it.
        """
        code = self._model.code
        squares = self._squares.get(author)
        if squares is None:
            squares = np.zeros(code.slices, np.float32)
        largest = np.zeros_like(squares)
        for span in spans:
            norms = UNIT * code.norms(span.codes)
            slices = (span.first % code.slices + np.arange(len(norms))) % code.slices
            squares[slices] = norms**2
            np.maximum.at(largest, slices, norms**2)
        if not self.is_backlog(spans):
            squares = np.maximum(squares, largest)
        remember(self._squares, author, squares, PEERS_MAX)
        self._cap_own_size(author)

    def _cap_own_size(self, author: PeerId) -> None:
        norm = self._norm(author)
        if norm <= self.own_size:
            self._own_size_caps.pop(author, None)
        elif self.own_size and author not in self._own_size_caps and not self.is_large(author):
            needed = norm / self._weight_of(author) / SIZE_FACTOR
            cap = max(self.own_size, SIZE_GROWTH_MAX * needed)
            remember(self._own_size_caps, author, cap, PEERS_MAX)

    def is_backlog(self, spans: Sequence[EntryRange]) -> bool:
        """Return True if an author's entries amount to several updates."""
        return self._count_updates(spans) >= BACKLOG_UPDATES

    def is_large(self, author: PeerId) -> bool:
        """Return True if an author's latest update exceeds the limit."""
        norm = self._norm(author)
        if not self.own_size or norm <= LEARNED_FRACTION * self._learned:
            return False
        return norm > self._limit(author, is_backlog=False)

    def is_large_backlog(self, author: PeerId, spans: Sequence[EntryRange]) -> bool:
        """Return True if the sum of several updates exceeds the limit."""
        if not self.own_size:
            return False
        limit = max(LEARNED_FRACTION * self._learned, self._limit(author, is_backlog=True))
        change = self._model.sum_of(spans)
        is_far = float(change.norm()) > limit * math.sqrt(self._count_updates(spans))
        return is_far or self._parameter_excess(author, change) > 1

    def excess(self, author: PeerId, change: Tensor, *, entries: int, is_backlog: bool) -> float:
        """Return the flat sum of some entries of an author as a multiple of the limit."""
        updates = max(1.0, entries / self._model.code.slices)
        limit = self._limit(author, is_backlog=is_backlog) * math.sqrt(updates)
        norm_excess = float(change.norm()) / limit if limit else 0.0
        return max(norm_excess, self._parameter_excess(author, change))

    def relative_size(self, author: PeerId) -> float:
        """Return the size of an author's latest update, relative to the other peers' median."""
        others = self._other_sizes(author)
        usual = median_low(others) if others else 0.0
        return self._norm(author) / self._weight_of(author) / usual if usual else 0.0

    def outweighs(self, author: PeerId, factor: float) -> bool:
        """Return True if `relative_size` exceeds `factor`, times what `raise_limit` has granted."""
        return self.relative_size(author) > factor * self._factors.get(author, 1.0)

    def raise_limit(self, author: PeerId, factor: float) -> None:
        """Multiply the limit of an author whose large updates have proved harmless."""
        remember(self._factors, author, factor * self._factors.get(author, 1.0), PEERS_MAX)

    def _parameter_excess(self, author: PeerId, change: Tensor) -> float:
        """Return the largest change of one parameter as a multiple of its limit, or 0 if small."""
        largest = float(change.abs().max()) / self._factors.get(author, 1.0)
        if largest <= PARAMETER_CHANGE_MAX:
            return 0.0
        own_largest = float((self._model.local_parameters() - self._model.base).abs_().max())
        return largest / max(PARAMETER_CHANGE_MAX, SIZE_FACTOR * own_largest)

    def _count_updates(self, spans: Sequence[EntryRange]) -> float:
        code = self._model.code
        return sum(len(span.codes) for span in spans) / (code.entry_bytes * code.slices)

    def _norm(self, author: PeerId) -> float:
        """Return the norm of an author's latest update."""
        squares = self._squares.get(author)
        return 0.0 if squares is None else math.sqrt(squares.sum())

    def _other_sizes(self, author: PeerId) -> list[float]:
        """Return the size of each other author's latest update."""
        others = (other for other in self._squares if other != author)
        return [self._norm(other) / self._weight_of(other) for other in others]

    def _limit(self, author: PeerId, *, is_backlog: bool) -> float:
        """Return the largest norm of one update. A minority of other authors cannot raise it."""
        own_size = min(self.own_size, self._own_size_caps.get(author, math.inf))
        usual = max(own_size, median_low([own_size, *self._other_sizes(author)]))
        weight = 1.0 if is_backlog else self._weight_of(author)
        return SIZE_FACTOR * self._factors.get(author, 1.0) * usual * weight
