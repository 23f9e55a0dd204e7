"""The interface through which a learner makes local optimizer steps."""

from __future__ import annotations

from typing import Protocol

from torch import nn

from p2pnode.protocols.sparse.model import OptimizerState


class HasOptimizerState(Protocol):
    """The part of an optimizer that `SparseModel.publish` reads."""

    @property
    def state(self) -> OptimizerState: ...


class Steps(Protocol):
    """Trains a model on local data, without giving access to that data.

    It is implemented by `LocalSteps`, and by an adapter for the user's training loop.

    Attributes:
        steps: Total number of optimizer steps so far.
    """

    steps: int

    @property
    def model(self) -> nn.Module: ...

    @property
    def optimizer(self) -> HasOptimizerState: ...

    def learn(self, steps: int, age: int) -> float:
        """Make `steps` steps and return their mean loss, or NaN if training diverged."""

    def give_up_round(self) -> None:
        """Discard the optimizer's state, because the model has been rolled back."""
