"""Changes to some of a parameter's values, which a learner hands to its host."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """Values to add to one flattened parameter.

    Attributes:
        values: Shape (n,), in float32. Only a large model's residual is in bfloat16.
        first: The lowest position that may change.
        last: The end of the positions that may change.
        indices: The distinct position of each value, or None if they fill `first` to `last`.
    """

    values: Tensor
    first: int
    last: int
    indices: Tensor | None = None

    @property
    def nbytes(self) -> int:
        """The memory of the values and their indices."""
        return self.values.nbytes + (0 if self.indices is None else self.indices.nbytes)

    def where(self, device: torch.device) -> slice | Tensor:
        """Return the index of the changed values in the flattened parameter."""
        return slice(self.first, self.last) if self.indices is None else self.indices.to(device)

    def read_from(self, flat: Tensor) -> Tensor:
        """Return a copy of what the flattened parameter holds at the changed positions."""
        if self.indices is None:
            return flat[self.first : self.last].clone()
        return flat.index_select(0, self.indices.to(flat.device))

    def clear_in(self, flat: Tensor) -> None:
        """Set the changed positions of the flattened parameter to zero."""
        if self.indices is None:
            flat[self.first : self.last].zero_()
        else:
            flat.index_fill_(0, self.indices.to(flat.device), 0.0)

    def add_to(self, flat: Tensor, offset: int = 0) -> None:
        """Add the values to a flat tensor that holds the parameter from position `offset` on.

        In half precision, only the sum is rounded.
        """
        values = self.values.to(flat.device)
        if self.indices is None:
            flat[self.first - offset : self.last - offset].add_(values)
            return
        indices = (self.indices - offset if offset else self.indices).to(flat.device)
        if values.dtype == flat.dtype:
            flat.index_add_(0, indices, values)
        else:
            flat[indices] = flat.index_select(0, indices).add_(values)


Changes = dict[str, list[Change]]  # By the name of the parameter.


def extent(changes: Sequence[Change]) -> tuple[int, int]:
    """Return the range of positions that some changes of one parameter cover."""
    return min(change.first for change in changes), max(change.last for change in changes)


def combine(changes: Sequence[Change]) -> Change:
    """Return the sum of some changes of one parameter, as one change without indices."""
    first, last = extent(changes)
    total = changes[0].values.new_zeros(last - first, dtype=torch.float32)
    for change in changes:
        change.add_to(total, first)
    return Change(values=total, first=first, last=last)
