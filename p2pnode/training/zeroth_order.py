"""Learning from projected gradients in the training process: measures ours, while `SumLearner` adds
those of all authors.

Must never change parameters but through the sum.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Event
from typing import Any

import numpy as np
from torch import nn

from p2pnode.errors import ConfigError
from p2pnode.protocols.spsa.model import REACH_MAX, SpsaModel, trainable
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.tasks.samples import Samples, Shuffled, outputs_for
from p2pnode.tasks.task import Task
from p2pnode.tasks.user_errors import RewardError
from p2pnode.training.messages import TrainedLocally, TrainLocally
from p2pnode.training.sum_learner import SumLearner


class ZerothOrderLearner(SumLearner):
    """Learner of a model that is a sum of directions."""

    def __init__(
        self,
        task: Task,
        model: SpsaModel,
        samples: Samples,
        scope: bytes,
        blobs: Path,
        beat: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(model, scope, blobs, beat)
        self.task = task
        self.model = model
        self.samples = samples
        self._order: Shuffled | None = None

    def probe(
        self, job: TrainLocally, rng: np.random.Generator, interrupt: Event
    ) -> TrainedLocally:
        """Measure gradients, each added at once: as many as asked for, or fewer when interrupted or
        when one isn't finite.

        Mini-batches come in an order of their own, drawn from `rng` when it begins.
        """
        began = time.perf_counter()
        first = job.first
        codes = b""
        losses = []
        trouble = ""
        assert self.model.counts.get(self.model.log, 0) == first, (
            "all our entries are in the sum before the next is measured"
        )
        if self._order is None:
            self._order = Shuffled(len(self.samples), self.task.batch_size, rng)
            # Else it is of other steps.
            if self.saved is not None and self.saved.get("next") == first:
                with suppress(ValueError):
                    self._order.go_to(self.saved.get("order", {}))
        for step in range(first, first + job.count):
            try:
                gradient, loss = self._measure(step, next(self._order))
            except RewardError as error:
                # The entries before it are in the sum, and must be reported.
                trouble = str(error)
                break
            if not math.isfinite(gradient):
                break
            code = self.model.recipe.encode(gradient)
            self.model.add(EntryRange(self.model.log, step, code))
            codes += code
            losses.append(loss)
            self._beat()
            if interrupt.is_set():
                break
        self.model.materialize()
        if self.model.reach == REACH_MAX and codes:
            trouble = (
                "the reward seldom changes with the model; give a finer one, or a larger batch_size"
            )
        loss = sum(losses) / len(losses) if losses else math.nan
        return TrainedLocally(first, codes, loss, time.perf_counter() - began, trouble=trouble)

    def position(self) -> dict[str, Any] | None:
        """Return the position in the order of mini-batches, for a checkpoint; before the first
        batch, an earlier process's.
        """
        if self._order is None:
            return self.saved
        return {"next": self.model.counts.get(self.model.log, 0), "order": self._order.position()}

    def _measure(
        self, step: int, indices: np.ndarray[Any, np.dtype[np.int64]]
    ) -> tuple[float, float]:
        """Return a projected gradient and the mean loss of its two sides; the parameters are left
        at one of them.
        """
        inputs, targets, _ = self.samples.take(indices)
        losses: list[float] = []

        def loss() -> float:
            losses.append(float(self.task.loss(outputs_for(self.model.model, inputs), targets)))
            return losses[-1]

        return self.model.probe(
            step, loss, materialize=False, relative=bool(self.task.reward)
        ), sum(losses) / 2


def spsa_model(
    task: Task, model: nn.Module, name: str, swarm: bytes, author: bytes, byzantine_max: int = 0
) -> SpsaModel:
    """Return the task's model with an empty sum, counted from its present values. Raises
    ConfigError, one sentence, if it can't learn so.

    `byzantine_max`: as of the daemon's key.
    """
    if task.scalars is None:
        raise ConfigError(
            f"task '{name}' has no recipe for ledger mode; give it one, such as Task(..., "
            "scalars=p2pnode.Recipe(lr=5e-4, epsilon=1e-2, scale=2.0)), or set mode to models."
        )
    try:
        return SpsaModel(
            model,
            task.scalars.bounded(byzantine_max),
            swarm,
            log_id(PeerId(author), 0),
            trainable(model),
        )
    except ValueError as error:
        raise ConfigError(f"task '{name}' can't learn from scalars: {error}.") from None
