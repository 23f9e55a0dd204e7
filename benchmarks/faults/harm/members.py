"""Members without a node: the learners of a daemon and of a custom loop, in one thread."""

from __future__ import annotations

import copy
import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import TypeVar

import numpy as np
import torch
from p2pnode.loop.evidence import LoopEvidence
from p2pnode.loop.learner import LossTracker
from p2pnode.loop.sparse_steps import LoopSteps
from p2pnode.training.sparse_rounds import SparseRounds
from torch import nn

from benchmarks.faults.harm.situations import CHECKPOINT_STEP, INCIDENT_STEP
from benchmarks.faults.harm.tasks import Site
from benchmarks.learning.scaling.data import Pairs
from p2pnode.loop.model import LoopModel
from p2pnode.loop.outcome import OutcomeReason, compare_losses
from p2pnode.protocols.api.jobs import TrainedLocally, TrainLocally
from p2pnode.protocols.wire.identity import LogId, PeerId
from p2pnode.simulations.training.sparse import SparseLedgerModel
from p2pnode.tasks.samples import Samples
from p2pnode.training.local_steps import LocalSteps
from p2pnode.training.messages import TrainerSettings
from p2pnode.training.privacy.loop_budget import LoopBudget
from p2pnode.training.watchdog import Heartbeat
from p2pnode.training.windowed_model import WindowedModel

CPU = torch.device("cpu")

T = TypeVar("T")


class Kind(StrEnum):
    """How members train, and so what evidence they have."""

    DAEMON = "daemon"
    LOOP = "loop"
    EVALUATING_LOOP = "loop with evaluate"


class Member(ABC):
    """Trains on a site's data, and exchanges entries through `rounds`."""

    rounds: SparseRounds

    def __init__(self, site: Site) -> None:
        self.site = site

    def train(self, job: TrainLocally) -> TrainedLocally:
        """Carry out one job."""
        return self.rounds.train(job, threading.Event())

    @abstractmethod
    def shared_accuracy(self) -> float:
        """Return the test accuracy of the shared model, as this member sees it."""

    def final_accuracy(self) -> float:
        """Return the test accuracy of the model that the user ends up with."""
        return self.shared_accuracy()


class Daemon(Member):
    """The simulator's learner, which runs the daemon's code. An attacker negates its updates."""

    def __init__(self, site: Site, log: LogId, seed: int, *, is_attacker: bool = False) -> None:
        super().__init__(site)
        samples = Samples(site.task.train_data, CPU)
        distort = torch.neg if is_attacker else None
        rng = np.random.default_rng(seed)
        self.rounds = SparseLedgerModel(site.task, log, samples, rng, 0, distort).rounds

    def shared_accuracy(self) -> float:
        with self.rounds.model.shown():
            return accuracy(self.site.task.model, self.site.test_data)


class _InlineLoop(LoopModel):
    """A training loop that makes its steps when a job waits for them, instead of in a thread."""

    def __init__(self, site: Site, seed: int, *, loads_checkpoint: bool) -> None:
        model = site.task.model
        super().__init__(model, frozenset(name for name, _ in model.named_parameters()))
        self._local = local_steps(site, seed)
        self.samples = len(self._local.samples)
        self._loads_checkpoint = loads_checkpoint
        self._checkpoint = model.state_dict()

    def between_steps(self, job: Callable[[], T], at_step: float = 0) -> T:
        while self.steps < at_step:
            self.step(self._local.step(self.steps))
            if self._loads_checkpoint and self.steps == CHECKPOINT_STEP:
                self._checkpoint = copy.deepcopy(self.model.state_dict())
            if self._loads_checkpoint and self.steps == INCIDENT_STEP:
                self.model.load_state_dict(self._checkpoint)
        return job()


class Loop(Member):
    """A custom loop that reports its losses.

    Args:
        evaluates: Whether it passes `evaluate` to `join`.
        loads_checkpoint: Whether it loads an early checkpoint of its own in the middle of the run.
    """

    def __init__(
        self, site: Site, log: LogId, seed: int, *, evaluates: bool, loads_checkpoint: bool = False
    ) -> None:
        super().__init__(site)
        self._evaluates = evaluates
        self._loop = _InlineLoop(site, seed, loads_checkpoint=loads_checkpoint)
        self._lock = threading.Lock()
        model = WindowedModel.starting_from(self._loop.copy(), self._loop.device, log)
        settings = TrainerSettings(task="", author=PeerId(b""))
        self._steps = LoopSteps(
            self._loop,
            model,
            mean_loss=LossTracker(self._loop).mean,
            lock=self._lock,
            budget=LoopBudget(None, site.task.model, settings, Path(), notify=print),
        )
        self._steps.mark_synchronized()
        evaluate = partial(self._loss, site.task.model) if evaluates else None
        self.rounds = SparseRounds(
            model,
            self._steps,
            evidence=LoopEvidence(
                model, self._steps, evaluate, samples=self._loop.samples, time_share_max=math.inf
            ),
            samples=lambda: self._loop.samples,
            steps_per_interval=0,
        )

    def train(self, job: TrainLocally) -> TrainedLocally:
        with self._lock:
            result = super().train(job)
            self._steps.synchronize()
        return result

    def shared_accuracy(self) -> float:
        return accuracy(self._shared_module(), self.site.test_data)

    def final_accuracy(self) -> float:
        """Choose between the local and the shared model, as `Swarm.close` does."""
        local = self._loop.model
        shared = self._shared_module()
        outliers = self.rounds.outliers
        keeps_local = outliers.is_isolated or outliers.warning is not None
        if self._evaluates and not outliers.is_isolated:
            reason = compare_losses(local=self._loss(local), merged=self._loss(shared))
            keeps_local = reason is OutcomeReason.LOCAL_IS_BETTER
        return accuracy(local if keeps_local else shared, self.site.test_data)

    def _shared_module(self) -> nn.Module:
        model = self.rounds.model
        module = copy.deepcopy(self._loop.model)
        module.load_state_dict(model.split(model.shared_parameters()))
        return module

    @torch.no_grad()
    def _loss(self, module: nn.Module) -> float:
        task = self.site.task
        assert isinstance(task.test_data, tuple)
        inputs, targets = task.test_data
        return float(task.loss(module(inputs), targets))


def local_steps(site: Site, seed: int) -> LocalSteps:
    """Return steps that train the model of the site's task."""
    task = site.task
    samples = Samples(task.train_data, CPU)
    rng = np.random.default_rng(seed)
    return LocalSteps(task, task.model, samples, rng, threading.Event(), Heartbeat())


@torch.no_grad()
def accuracy(module: nn.Module, data: Pairs) -> float:
    """Return the fraction of samples that the module classifies correctly."""
    inputs, labels = data
    return float((module(inputs).argmax(1) == labels).float().mean())
