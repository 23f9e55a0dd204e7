"""The sparse learner of a daemon or of a custom loop, without a node and in one thread."""

import threading
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from p2pnode import Task
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.privacy.loop_budget import LoopBudget
from p2pnode.learning.sparse.learner import SparseLearner
from p2pnode.learning.sparse.live_model import LiveModel
from p2pnode.loop.host.loop_host import LoopHost
from p2pnode.loop.host.model import LoopModel
from p2pnode.protocols.api.jobs import Request, TakeSteps
from p2pnode.protocols.wire.identity import LogId, PeerId
from p2pnode.simulations.training.ledger_model import SimulatedSums
from p2pnode.simulations.training.sparse import SparseLedgerModel
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.training.local_steps import LocalSteps

CPU = torch.device("cpu")
STEP_S = 0.01


def local_steps(task: Task, seed: int) -> LocalSteps:
    """Return steps that train the task's model."""
    samples = Samples(task.train_data, CPU)
    rng = np.random.default_rng(seed)
    return LocalSteps(task, samples, rng, threading.Event(), Heartbeat())


@torch.no_grad()
def validation_loss(task: Task) -> float:
    inputs, targets = task.test_data
    return float(task.loss(task.model(inputs), targets))


class LoopLearner(SparseLearner):
    """Takes one step of its loop for each `TakeSteps`."""

    loop: LoopModel
    local: LocalSteps

    def answer(self, request: Request[Any]) -> Any:
        if isinstance(request, TakeSteps) and not self.rounds.owes_fragment(request):
            with self.loop.optimizers.install():
                self.loop.step(self.local.step(self.loop.steps))
        with self.model.between_steps():
            if isinstance(request, TakeSteps):
                return self.rounds.step(request) or self.rounds.report(request)
            return super().answer(request)


def daemon_learner(task: Task, log: LogId, seed: int) -> SparseLearner:
    samples = Samples(task.train_data, CPU)
    return SparseLedgerModel(task, log, samples, np.random.default_rng(seed), STEP_S).learner


def loop_learner(task: Task, log: LogId, seed: int, *, evaluates: bool = False) -> LoopLearner:
    """Return the learner of a loop. If it `evaluates`, it has passed `evaluate` to `join`."""
    loop = LoopModel(task.model, frozenset(name for name, _ in task.model.named_parameters()))
    local = local_steps(task, seed)
    settings = TrainerSettings(task="", author=PeerId(b""))
    budget = LoopBudget(None, task.model, settings, Path())
    evaluate = partial(validation_loss, task) if evaluates else None
    host = LoopHost(loop, budget, evaluate=evaluate, samples=len(local.samples))
    model = LiveModel(host, loop.parameters.copy(), log)
    model.attach()
    learner = LoopLearner(host, model, SimulatedSums(len(model.base)))
    learner.loop = loop
    learner.local = local
    return learner
