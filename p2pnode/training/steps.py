"""The interface through which a learner makes local optimizer steps."""

from __future__ import annotations

from typing import Protocol

from torch import nn


class Steps(Protocol):
    """Trains a model on local data, without giving access to that data.

    It is implemented by `LocalSteps`, and by an adapter for the user's training loop.

    Attributes:
        steps: Total number of optimizer steps so far.
    """

    steps: int

    @property
    def model(self) -> nn.Module: ...

    def advance(self, steps: int, age: int) -> None:
        """Make `steps` steps of a round that a later `learn` completes."""

    def learn(self, steps: int, age: int) -> float:
        """Make a round's last `steps` steps. Return its mean loss, or NaN if training diverged."""

    def give_up_round(self) -> None:
        """Discard the optimizer's state, because the model has been rolled back."""
