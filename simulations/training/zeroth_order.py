"""A simulated node's model in `scalars` mode."""

import dataclasses
import math
import threading

import numpy as np

from p2pnode.learning.scalars import ScalarsLearner
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.simulations.training.ledger_model import LedgerModel, SimulatedSums
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Task
from p2pnode.tasks.training.batch_losses import TaskLosses

# Peers accept up to 50 times the rate of a node that takes 0.05 s per entry.
POISONER_SPEEDUP = 10


class _Poisoner(ScalarsLearner):
    """Negates each gradient, and maximizes its size."""

    def measure(self, position: int) -> tuple[float, float]:
        gradient, loss = super().measure(position)
        if not math.isfinite(gradient):
            return -gradient, loss
        return math.copysign(self.model.config.scale, -gradient), loss


class ZerothOrderModel(LedgerModel):
    """Learns from scalar gradients.

    Args:
        spsa: The model and its sum.
        samples: Training data.
        rng: Chooses the validation data and the order of `samples`.
        task: Provides the loss and the validation data.
        is_poisoner: Makes the node an attacker. It creates entries `POISONER_SPEEDUP` times as
            fast, because one backward pass gives it the derivative in every direction.
    """

    learner: ScalarsLearner

    def __init__(
        self,
        spsa: SpsaModel,
        samples: Samples,
        rng: np.random.Generator,
        task: Task,
        *,
        is_poisoner: bool,
    ) -> None:
        task = dataclasses.replace(task, model=spsa.model)
        super().__init__(task, samples, rng, is_attacker=is_poisoner, uses_gradients=False)
        self.store = SimulatedSums(len(spsa.sums.values))
        learner_class = _Poisoner if is_poisoner else ScalarsLearner
        batches = TaskLosses(task, samples, lambda position: rng)
        self.learner = learner_class(
            self.host, spsa, self.store, batches, threading.Event(), self.host.count_step
        )
