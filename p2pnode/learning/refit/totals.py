"""The sums of one exchange of a refit, by name.

A *change* of the layer, and its gradient, have a row for each feature and a last one for the bias,
and a column for each class. A sample's *weight* is the number of its member's samples for which it
stands. All sums are weighted.
"""

from dataclasses import dataclass
from typing import Self

import numpy as np

from p2pnode.learning.refit.census import MEMBERS_MAX
from p2pnode.protocols.refit.sums import Floats, Sums

_SCALARS = 6
_CLASS_ARRAYS = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Totals:
    """The sums of some members.

    Attributes:
        squared_weights: Of the samples that are fitted.
        fitted_gain: By how much the change lowers their loss.
        held_out_loss: That of the other samples, without the change.
        gain: By how much the change lowers that.
        squared_gains: The sum of its terms' squares, for the standard error.
        weights: Of the fitted samples, by class.
        held_out_weights: Of the others, like their `hits_before` and `hits_after` the change.
        class_sums: The features by class, in the first exchange only.
    """

    members: float
    squared_weights: float
    fitted_gain: float
    held_out_loss: float
    gain: float
    squared_gains: float
    weights: Floats
    held_out_weights: Floats
    hits_before: Floats
    hits_after: Floats
    gradient: Floats
    class_sums: Floats

    def pack(self) -> bytes:
        """Return packed `Sums`."""
        fitted = [self.members, self.squared_weights, self.fitted_gain]
        held_out = [self.held_out_loss, self.gain, self.squared_gains]
        by_class = [self.weights, self.held_out_weights, self.hits_before, self.hits_after]
        exact = np.concatenate([fitted, held_out, *by_class], dtype=np.float32)
        coarse = np.concatenate([self.gradient, self.class_sums], axis=None, dtype=np.float32)
        return Sums(exact, coarse).pack()

    @classmethod
    def unpack(cls, data: bytes, *, features: int, classes: int) -> Self:
        """Undo `pack`, or raise `ValueError`."""
        sums = Sums.unpack(data)
        members, squared_weights, fitted_gain, loss, gain, squared_gains = sums.exact[:_SCALARS]
        weights, held_out, before, after = sums.exact[_SCALARS:].reshape(_CLASS_ARRAYS, classes)
        rows = sums.coarse.reshape(-1, classes)
        if len(rows) not in (features + 1, 2 * features + 1) or not 0 <= members <= MEMBERS_MAX:
            raise ValueError("sums that fit no layer of this size")
        return cls(
            members=float(members),
            squared_weights=float(squared_weights),
            fitted_gain=float(fitted_gain),
            held_out_loss=float(loss),
            gain=float(gain),
            squared_gains=float(squared_gains),
            weights=weights,
            held_out_weights=held_out,
            hits_before=before,
            hits_after=after,
            gradient=rows[: features + 1],
            class_sums=rows[features + 1 :],
        )
