"""The interface through which the hosts of a task take local optimizer steps."""

from typing import Protocol

from torch import nn


class Steps(Protocol):
    """Trains a model on local data, without giving access to that data.

    It is all that a learner sees of `LocalSteps`.

    Attributes:
        steps: Total number of optimizer steps so far.
    """

    steps: int

    @property
    def model(self) -> nn.Module: ...

    @property
    def is_exhausted(self) -> bool:
        """True if the privacy budget allows no further step."""

    @property
    def is_interrupted(self) -> bool:
        """True if `advance` returns after one step."""

    def advance(self, steps: int, age: int) -> None:
        """Make `steps` steps of a round."""

    def skip_to(self, step: int) -> None:
        """Raise `steps` to `step` without training."""

    def end_round(self) -> float:
        """Return the mean loss since the last call, or NaN if training diverged.

        Private steps always return 0.
        """

    def give_up_round(self) -> None:
        """Discard the optimizer's state, because the model has been rolled back."""
