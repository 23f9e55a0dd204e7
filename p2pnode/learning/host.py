"""What a learner needs from the code that trains its model.

A host takes its own steps: `LoopHost` is a user's training loop, and `TaskHost` that of a `Task`.
A learner changes the parameters only on the thread that takes the steps, between two of them.

A learner reaches local data only through its host. So a differentially private host, which has no
`validation` and reports no losses to act on, gives it nothing that peers could notice.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping

import torch

from p2pnode.learning.changes import Changes
from p2pnode.learning.files.stash import stash
from p2pnode.learning.hooks.optimizer_hook import Correction, OptimizerHook
from p2pnode.learning.label_meter import LabelMeter
from p2pnode.learning.refit.averages import Averages
from p2pnode.learning.refit.observing import RefitSource
from p2pnode.learning.running_statistics import RunningStatistics
from p2pnode.learning.score import Validation
from p2pnode.protocols.encoding.tensors import Model, State


class Host(ABC):
    """Trains a model on local data, and lets a learner work on it between two steps.

    Attributes:
        names: The parameters that peers receive.
        validation: Scores weights on local data, or None with a privacy budget. It is replaced when
            that data changes.
        adds_at_once: False if `add` takes effect only when the learner has returned.
        has_local_layers: True if it also trains parameters that peers don't receive.
        optimizers: Sees each optimizer step.
        averages: The other tensors that training changes.
        labels: Summarizes the classes in the training steps.
        refit_source: Observes the samples for a refit, or is None with a privacy budget.
        statistics: The model's running statistics. The host follows the pooled ones.
    """

    names: frozenset[str]
    validation: Validation | None
    optimizers: OptimizerHook
    statistics: RunningStatistics
    labels: LabelMeter
    averages: Averages
    refit_source: RefitSource | None = None
    adds_at_once = True
    has_local_layers = False

    @property
    @abstractmethod
    def steps(self) -> int:
        """The number of optimizer steps so far."""

    @property
    @abstractmethod
    def samples(self) -> int:
        """The number of training samples as peers may know it, or 0 if it is unknown."""

    @property
    @abstractmethod
    def device(self) -> torch.device:
        """Where the parameters are."""

    @property
    @abstractmethod
    def half_dtypes(self) -> Mapping[str, torch.dtype]:
        """The dtype of each shared half-precision parameter."""

    def stash(self, model: Model) -> Model:
        """Return a copy of `model`. A host may keep a large one in a temporary file."""
        return stash(model, None)

    def may_publish(self) -> bool:
        """Return True if the privacy budget covers all steps so far. Raises DiskError."""
        return True

    def correct(self, correction: Correction) -> None:
        """Apply a correction to the gradients, from one of the next steps on."""
        self.optimizers.correct(correction)

    @abstractmethod
    def give_up_round(self) -> None:
        """Discard what the current round has left besides the shared parameters."""

    def on_replaced(self) -> None:  # noqa: B027 - optional
        """Called once the parameters stem from another ledger checkpoint."""

    def notify(self, message: str) -> None:  # noqa: B027 - optional
        """Show a message to a user who does not watch the node's status."""

    @abstractmethod
    def parameters(self) -> State:
        """Return the shared parameters, without copying them. Don't modify them."""

    @abstractmethod
    def add(self, changes: Changes) -> None:
        """Add changes to the parameters."""

    @abstractmethod
    def load(self, weights: Model) -> None:
        """Replace the shared parameters. `weights` are valid only during the call."""

    @abstractmethod
    def end_round(self) -> float:
        """Return the recent mean training loss: 0 if it is unknown, or NaN if the round failed."""
