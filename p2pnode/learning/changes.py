"""Changes to some of a parameter's values, which a learner hands to its host."""

from typing import NamedTuple

from torch import Tensor


class Change(NamedTuple):
    """Float32 `values`, shape (n,), to add to a flattened parameter from position `first` on."""

    first: int
    values: Tensor

    @property
    def where(self) -> slice:
        """The changed positions."""
        return slice(self.first, self.first + len(self.values))

    def add_to(self, flat: Tensor) -> None:
        """Add the values to the flattened parameter. In half precision, only the sum is rounded."""
        flat[self.where].add_(self.values.to(flat.device))


Changes = dict[str, Change]  # By the name of the parameter.
