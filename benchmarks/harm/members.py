"""Members without a node: the sparse learner on a task or on a custom loop, in one thread."""

from __future__ import annotations

import copy
import math
import threading
from collections.abc import Callable
from contextlib import ExitStack
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import TypeVar

import numpy as np
import torch
from torch import nn

from benchmarks.common.data import Pairs
from benchmarks.harm.situations import CHECKPOINT_STEP, INCIDENT_STEP
from benchmarks.harm.tasks import Site
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.privacy.loop_budget import LoopBudget
from p2pnode.learning.sparse.learner import SparseLearner
from p2pnode.learning.windowed_model import WindowedModel
from p2pnode.loop.host.loop_host import LoopHost
from p2pnode.loop.host.model import LoopModel
from p2pnode.protocols.wire.identity import LogId, PeerId
from p2pnode.simulations.training.ledger_model import SimulatedSums
from p2pnode.simulations.training.sparse import SparseLedgerModel
from p2pnode.tasks.runner.local_steps import LocalSteps
from p2pnode.tasks.samples import Samples

CPU = torch.device("cpu")

T = TypeVar("T")


class Kind(StrEnum):
    """How members train, and so what evidence they have."""

    DAEMON = "daemon"
    LOOP = "loop"
    EVALUATING_LOOP = "loop with evaluate"


class Member:
    """Trains on a site's data, and exchanges entries through `learner`."""

    learner: SparseLearner

    def __init__(self, site: Site) -> None:
        self.site = site

    def shared_accuracy(self) -> float:
        """Return the test accuracy of the shared model, as this member sees it."""
        return accuracy(self.shared_module(), self.site.test_data)

    def final_accuracy(self) -> float:
        """Return the test accuracy of the model that the user ends up with."""
        return self.shared_accuracy()

    def shared_module(self) -> nn.Module:
        """Return a copy of the member's model, with the shared parameters and its own buffers."""
        model = self.learner.model
        module = copy.deepcopy(self.site.task.model)
        module.load_state_dict({**module.state_dict(), **model.split(model.shared_parameters())})
        return module


class Daemon(Member):
    """A task on the daemon's `TaskHost`. An attacker negates its updates."""

    def __init__(self, site: Site, log: LogId, seed: int, *, is_attacker: bool = False) -> None:
        super().__init__(site)
        samples = Samples(site.task.train_data, CPU)
        distort = torch.neg if is_attacker else None
        rng = np.random.default_rng(seed)
        self.learner = SparseLedgerModel(site.task, log, samples, rng, 0, distort).learner


class _InlineLoop(LoopModel):
    """A training loop that makes its steps when a job waits for them, instead of in a thread."""

    def __init__(self, site: Site, seed: int, *, loads_checkpoint: bool) -> None:
        model = site.task.model
        super().__init__(model, frozenset(name for name, _ in model.named_parameters()))
        self._local = local_steps(site, seed)
        self.samples = len(self._local.samples)
        self.jobs.between_steps = self._between_steps
        self.jobs.unless_idle = self._between_steps
        self._loads_checkpoint = loads_checkpoint
        self._checkpoint = model.state_dict()
        self._hooks = ExitStack()  # This loop never ends, so it installs them for each step.

    def _between_steps(self, job: Callable[[], T], at_step: float = 0) -> T:
        while self.steps < at_step:
            with self.optimizers.install():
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
        self._loop = _InlineLoop(site, seed, loads_checkpoint=loads_checkpoint)
        model = WindowedModel.starting_from(
            self._loop.parameters.copy(), self._loop.parameters.device, log
        )
        settings = TrainerSettings(task="", author=PeerId(b""))
        budget = LoopBudget(None, site.task.model, settings, Path(), notify=print)
        evaluate = partial(self._loss, site.task.model) if evaluates else None
        host = LoopHost(self._loop, budget, evaluate=evaluate, samples=self._loop.samples)
        assert host.validation is not None
        host.validation.time_share_max = math.inf  # Results must not depend on the clock.
        store = SimulatedSums(len(model.base))
        self.learner = SparseLearner(host, model, store, steps_per_interval=0)
        model.attach(host.half_dtypes)
        host.has_started = True

    def final_accuracy(self) -> float:
        """Keep the local model only if this member ignores all others, as `Swarm.close` does."""
        if self.learner.outliers.is_isolated:
            return accuracy(self._loop.model, self.site.test_data)
        return self.shared_accuracy()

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
