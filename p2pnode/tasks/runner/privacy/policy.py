"""Decide what the daemon's learner is built from, with and without a privacy budget.

`policy_for` is the only place in the training process that checks whether the node is private.
Under a `BudgetedPolicy`, the learner gets steps that hide their losses and signals that hold no
data, so it cannot make a data-dependent choice that peers would notice.
"""

from __future__ import annotations

import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from torch import nn

from p2pnode.config.privacy import parse_private
from p2pnode.ipc.messages import AccountPrivacy, PrivacySpent, TrainerSettings, TrainLocally
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.privacy.budget import CHECKPOINT_KEY, Budget, open_budget
from p2pnode.learning.privacy.disclosure import Disclosure, FullDisclosure
from p2pnode.tasks.runner.local_data import UnrestrictedData
from p2pnode.tasks.runner.local_steps import LocalSteps
from p2pnode.tasks.runner.privacy.dp_sgd import DpSgdSteps, check_private
from p2pnode.tasks.runner.privacy.signals import DataSignals, RawSignals
from p2pnode.tasks.runner.rng_state import restore_rng_state
from p2pnode.tasks.runner.steps import Steps
from p2pnode.tasks.task import Task


class PrivacyPolicy(ABC):
    """Everything in which a private training process differs from an ordinary one."""

    disclosure: Disclosure = FullDisclosure()

    @abstractmethod
    def make_signals(
        self, data: UnrestrictedData, settings: TrainerSettings, beat: Callable[[], None]
    ) -> DataSignals:
        """Return what the learner may find out about `data`."""

    @abstractmethod
    def make_steps(
        self,
        data: UnrestrictedData,
        rng: np.random.Generator,
        interrupt: threading.Event,
        heartbeat: Heartbeat,
    ) -> tuple[LocalSteps, Steps]:
        """Return the local steps, and the view of them that the learner gets."""

    @abstractmethod
    def allows_round(self, job: TrainLocally) -> bool:
        """Return False if the steps of this round should not be made."""

    @abstractmethod
    def true_loss(self, loss: float) -> float:
        """Return the training loss to show the node's owner, given the one that the learner saw."""

    @abstractmethod
    def spent(self, request: AccountPrivacy | None = None) -> PrivacySpent | None:
        """Save the privacy budget and return its state, or None if there is no budget.

        Raises:
            DiskError: The budget could not be saved.
        """

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return JSON-serializable state for a checkpoint."""

    @abstractmethod
    def restore_randomness(self, file: CheckpointFile, state: Any, data: UnrestrictedData) -> None:
        """Continue the random number generators from a checkpoint, if runs may be reproducible."""


class OpenPolicy(PrivacyPolicy):
    """The policy of a node without a privacy budget."""

    def make_signals(
        self, data: UnrestrictedData, settings: TrainerSettings, beat: Callable[[], None]
    ) -> DataSignals:
        return RawSignals(data, settings, beat)

    def make_steps(
        self,
        data: UnrestrictedData,
        rng: np.random.Generator,
        interrupt: threading.Event,
        heartbeat: Heartbeat,
    ) -> tuple[LocalSteps, Steps]:
        local = LocalSteps(data.task, data.task.model, data.train, rng, interrupt, heartbeat)
        return local, local

    def allows_round(self, job: TrainLocally) -> bool:
        return True

    def true_loss(self, loss: float) -> float:
        return loss

    def spent(self, request: AccountPrivacy | None = None) -> PrivacySpent | None:
        return None

    def state_dict(self) -> dict[str, Any]:
        return {}

    def restore_randomness(self, file: CheckpointFile, state: Any, data: UnrestrictedData) -> None:
        restore_rng_state(file, state, data.device, data.shard.rng)


class BlindSteps:
    """A view of private steps that reports every loss as 0."""

    def __init__(self, private_steps: DpSgdSteps) -> None:
        self._private_steps = private_steps

    @property
    def steps(self) -> int:
        return self._private_steps.steps

    @steps.setter
    def steps(self, steps: int) -> None:
        self._private_steps.steps = steps

    @property
    def model(self) -> nn.Module:
        return self._private_steps.model

    def advance(self, steps: int, age: int) -> None:
        self._private_steps.advance(steps, age)

    def end_round(self) -> float:
        return 0.0

    def give_up_round(self) -> None:
        self._private_steps.give_up_round()


class BudgetedPolicy(PrivacyPolicy):
    """The policy of a node that trains by DP-SGD within `budget`."""

    disclosure = Disclosure()
    _steps: DpSgdSteps  # Set by `make_steps`.

    def __init__(self, budget: Budget) -> None:
        self.budget = budget

    def make_signals(
        self, data: UnrestrictedData, settings: TrainerSettings, beat: Callable[[], None]
    ) -> DataSignals:
        return DataSignals()

    def make_steps(
        self,
        data: UnrestrictedData,
        rng: np.random.Generator,
        interrupt: threading.Event,
        heartbeat: Heartbeat,
    ) -> tuple[LocalSteps, Steps]:
        # Peers know the seeds of `rng` and of the shard.
        data.shard.rng.bit_generator.state = np.random.default_rng().bit_generator.state
        self._steps = DpSgdSteps(data.task, data.train, self.budget, interrupt, heartbeat)
        return self._steps, BlindSteps(self._steps)

    def allows_round(self, job: TrainLocally) -> bool:
        return job.count > 0  # Steps that are not published would waste the budget.

    def true_loss(self, loss: float) -> float:
        return self._steps.last_loss if math.isfinite(loss) else loss

    def spent(self, request: AccountPrivacy | None = None) -> PrivacySpent | None:
        return self._steps.spent(request)

    def state_dict(self) -> dict[str, Any]:
        return {CHECKPOINT_KEY: self.budget.rows}

    def restore_randomness(self, file: CheckpointFile, state: Any, data: UnrestrictedData) -> None:
        """Do nothing: a differentially private run must never repeat its random numbers."""


def policy_for(
    task: Task, settings: TrainerSettings, directory: Path, *, uses_gradients: bool
) -> PrivacyPolicy:
    """Return the policy of the node in `directory`.

    Raises:
        ConfigError: The task cannot be private, or the node has switched between private and
            ordinary training.
    """
    private = settings.private or parse_private(task.private)
    if private is not None:
        check_private(task, uses_gradients=uses_gradients)
    budget = open_budget(private, directory, settings)
    return OpenPolicy() if budget is None else BudgetedPolicy(budget)
