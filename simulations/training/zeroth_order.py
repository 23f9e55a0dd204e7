"""A simulated node's model in `scalars` mode. It runs the daemon's `ZerothOrderRounds`."""

from __future__ import annotations

import dataclasses
import math
import threading
from collections.abc import Sequence

import numpy as np

from p2pnode.protocols.api.jobs import TrainedLocally, TrainLocally
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.tasks.samples import Indices, Samples
from p2pnode.tasks.task import Task
from p2pnode.training.validation import TaskValidator
from p2pnode.training.zeroth_order import ZerothOrderRounds

# Peers accept up to 50 times the rate of a node that takes 0.05 s per entry.
POISONER_SPEEDUP = 10


class _PoisonerRounds(ZerothOrderRounds):
    """Negates each gradient, and maximizes its size unless peers check sizes."""

    def measure(self, position: int, indices: Indices) -> tuple[float, float]:
        gradient, loss = super().measure(position, indices)
        config = self.model.config
        if config.rule.byzantine_max or not math.isfinite(gradient):
            return -gradient, loss
        return math.copysign(config.scale, -gradient), loss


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

    sum: SpsaModel
    rounds: ZerothOrderRounds

    def __init__(
        self,
        spsa: SpsaModel,
        samples: Samples,
        rng: np.random.Generator,
        task: Task,
        *,
        is_poisoner: bool,
    ) -> None:
        self.sum = spsa
        self._rng = rng
        if is_poisoner:
            self.rounds = _PoisonerRounds(task, spsa, samples)
        else:
            test = Samples.of(task, "test_data", samples.device)
            validator = TaskValidator(task, spsa, test, rng.spawn(1)[0])
            self.rounds = ZerothOrderRounds(task, spsa, samples, validator=validator)

    def train(self, effect: TrainLocally) -> TrainedLocally:
        result = self.rounds.train(effect, self._rng, threading.Event())
        return dataclasses.replace(result, seconds=0.0)

    def digest_of(self, spans: Sequence[EntryRange]) -> bytes:
        fresh = SpsaModel(self.sum.model, self.sum.config, self.sum.swarm, self.sum.log)
        fresh.add(*spans)
        return fresh.digest
