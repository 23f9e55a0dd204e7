"""What a learner needs from the code that trains its model.

There are two hosts. `LoopHost` is a user's training loop, which keeps running in another thread.
`TaskHost` takes the steps of a `Task` itself, for the daemon and the simulator. A learner cannot
tell them apart: it touches the parameters only inside a *job*, which runs between two steps.

A learner reaches local data only through its host. So a differentially private host, which has no
`validation` and reports no losses to act on, gives it nothing that peers could notice.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import TypeVar

import torch

from p2pnode.learning.changes import Changes
from p2pnode.learning.files.stash import stash
from p2pnode.learning.optimizer_hook import Correction, OptimizerHook
from p2pnode.learning.running_statistics import RunningStatistics
from p2pnode.learning.score import Validation
from p2pnode.protocols.encoding.tensors import Model, State

T = TypeVar("T")


class JobError(RuntimeError):
    """A job has failed or was interrupted in another thread. The cause is chained."""


class HostIdle(Exception):
    """A job was withdrawn, because the host was interrupted, or is as idle as a notebook."""


class Host(ABC):
    """Trains a model on local data, and lets a learner work on it between two steps.

    Attributes:
        names: The parameters that peers receive.
        validation: Scores weights on local data, or None with a privacy budget. It is replaced when
            that data changes.
        is_loop: True if a user's code takes the steps. It may stop without notice, and change the
            parameters in other ways.
        optimizers: Sees each optimizer step.
        statistics: The model's running statistics. The host follows the pooled ones.
    """

    names: frozenset[str]
    validation: Validation | None
    optimizers: OptimizerHook
    statistics: RunningStatistics
    is_loop = False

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

    @property
    def is_active(self) -> bool:
        """False while the parameters belong to the user: before a loop starts, and after it."""
        return True

    @property
    def is_idle(self) -> bool:
        """True from a `HostIdle` until the host takes a step or a job."""
        return False

    @abstractmethod
    def between_steps(self, job: Callable[[], T], *, at_step: int = 0, age: int = 0) -> T:
        """Run `job` after step `at_step`, or sooner if training is interrupted or idle.

        Args:
            job: May use the methods below that are marked for jobs.
            at_step: A value of `steps`. By default, the job runs as soon as possible.
            age: The position of the next step in the swarm's learning-rate schedule.

        Raises:
            JobError: The job has failed in another thread.
        """

    def unless_idle(self, job: Callable[[], T], *, at_step: int = 0, age: int = 0) -> T:
        """Like `between_steps`, but raise `HostIdle` instead of waiting long for the next step."""
        return self.between_steps(job, at_step=at_step, age=age)

    def skip_to(self, step: int) -> None:  # noqa: B027 - optional
        """Raise `steps` to `step` without training. A user's loop must take those steps instead."""

    def read_parameters(self, read: Callable[[], T]) -> T | None:
        """Run a job that only reads `parameters`, even if the host is idle.

        Returns:
            The job's result, or None if the parameters are out of reach.
        """
        return self.between_steps(read)

    def exclusive(self) -> AbstractContextManager[object]:
        """Return a context that keeps other threads from the learner, except during jobs."""
        return nullcontext()

    def stash(self, model: Model) -> Model:
        """Return a copy of `model`. A host may keep a large one in a temporary file."""
        return stash(model, None)

    def may_publish(self) -> bool:
        """Return True if the privacy budget covers all steps so far. Raises DiskError."""
        return True

    def correct(self, correction: Correction) -> None:
        """Apply a correction to the gradients, from one of the next steps on."""
        self.optimizers.correction = correction

    @abstractmethod
    def give_up_round(self) -> None:
        """Discard what the current round has left besides the shared parameters."""

    def on_replaced(self) -> None:  # noqa: B027 - optional
        """Called once the parameters stem from another ledger checkpoint."""

    def notify(self, message: str) -> None:  # noqa: B027 - optional
        """Show a message to a user who does not watch the node's status."""

    # For jobs

    def has_diverged(self) -> bool:
        """Return True if the parameters are known not to be finite, which ends a round early."""
        return False

    @abstractmethod
    def parameters(self) -> State:
        """Return the shared parameters, without copying them. Don't modify them."""

    @abstractmethod
    def add(self, changes: Changes) -> None:
        """Add changes to the parameters, and remove each from `changes` once it is done."""

    @abstractmethod
    def load(self, weights: Model) -> None:
        """Replace the shared parameters. `weights` are valid only during the job."""

    @abstractmethod
    def end_round(self) -> float:
        """Return the recent mean training loss: 0 if it is unknown, or NaN if the round failed."""
