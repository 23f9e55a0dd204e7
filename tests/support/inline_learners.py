"""The sparse learner of a daemon or of a custom loop, without a node and in one thread."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

import numpy as np
import torch

from p2pnode import Task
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


def local_steps(task: Task, seed: int) -> LocalSteps:
    """Return steps that train the task's model."""
    samples = Samples(task.train_data, CPU)
    rng = np.random.default_rng(seed)
    return LocalSteps(task, task.model, samples, rng, threading.Event(), Heartbeat())


@torch.no_grad()
def validation_loss(task: Task) -> float:
    inputs, targets = task.test_data
    return float(task.loss(task.model(inputs), targets))


class _InlineLoop(LoopModel):
    """Takes its steps when a job waits for them."""

    def __init__(self, task: Task, seed: int) -> None:
        super().__init__(task.model, frozenset(name for name, _ in task.model.named_parameters()))
        self._local = local_steps(task, seed)
        self.samples = len(self._local.samples)
        self.jobs.between_steps = self._between_steps
        self.jobs.unless_idle = self._between_steps

    def _between_steps(self, job: Callable[[], T], at_step: float = 0) -> T:
        while self.steps < at_step:
            with self.optimizers.install():
                self.step(self._local.step(self.steps))
        return job()


def daemon_learner(task: Task, log: LogId, seed: int) -> SparseLearner:
    samples = Samples(task.train_data, CPU)
    return SparseLedgerModel(task, log, samples, np.random.default_rng(seed), 0).learner


def loop_learner(task: Task, log: LogId, seed: int, *, evaluates: bool = False) -> SparseLearner:
    """Return the learner of a loop. If it `evaluates`, it has passed `evaluate` to `join`."""
    loop = _InlineLoop(task, seed)
    model = WindowedModel.starting_from(loop.parameters.copy(), loop.parameters.device, log)
    settings = TrainerSettings(task="", author=PeerId(b""))
    budget = LoopBudget(None, task.model, settings, Path(), notify=print)
    evaluate = partial(validation_loss, task) if evaluates else None
    host = LoopHost(loop, budget, evaluate=evaluate, samples=loop.samples)
    learner = SparseLearner(host, model, SimulatedSums(len(model.base)), steps_per_interval=0)
    model.attach(host.half_dtypes)
    host.has_started = True
    return learner
