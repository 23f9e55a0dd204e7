"""Rounds of `scalars` mode: measure gradients along random directions, from two losses each.

Parameters change only through the sum of entries, so they are identical on all nodes.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from threading import Event
from typing import Any

import numpy as np
from torch import nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.spsa.model import REACH_MAX, SpsaModel
from p2pnode.protocols.spsa.parameters import trainable
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId, PeerId, log_id
from p2pnode.tasks.range_guard import RangeGuard
from p2pnode.tasks.samples import Indices, Samples, Shuffled, call_model
from p2pnode.tasks.task import Task
from p2pnode.tasks.user_errors import RewardError, failure_location
from p2pnode.training.ledger_rounds import LedgerRounds
from p2pnode.training.messages import TrainedLocally, TrainLocally
from p2pnode.training.validation import SumValidator

COARSE_REWARD = (
    "the reward seldom changes with the model; use a finer-grained reward, or a larger batch_size"
)


class ZerothOrderRounds(LedgerRounds):
    """Makes this node's entries, one projected gradient per batch.

    Args:
        beat: Called after each entry, so that the watchdog does not mistake a long job for a hang.

    Attributes:
        saved_state: The result of `state_dict` in a previous process, if there was one.
    """

    model: SpsaModel

    def __init__(
        self,
        task: Task,
        model: SpsaModel,
        samples: Samples,
        *,
        validator: SumValidator | None = None,
        beat: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(model, validator or SumValidator())
        self.saved_state: Mapping[str, Any] | None = None
        self._task = task
        self._samples = samples
        self._beat = beat
        self._order: Shuffled | None = None

    def train(
        self, job: TrainLocally, rng: np.random.Generator, interrupt: Event
    ) -> TrainedLocally:
        """Make the requested entries. Each entry is added to the sum at once.

        Args:
            job: The entries to make.
            rng: Determines the order of batches. Only the first call uses it.
            interrupt: Ends the round early, as does a gradient that is not finite.
        """
        started = time.perf_counter()
        if job.log:
            self.model.log = LogId(job.log)
        assert self._num_entries == job.first, "all earlier entries must be in the sum"
        if self._order is None:
            self._order = self._make_order(job.first, rng)

        codes = b""
        losses = []
        trouble = ""
        for position in range(job.first, job.first + job.count):
            try:
                gradient, loss = self.measure(position, next(self._order))
            except RewardError as error:
                trouble = str(error)
                break  # The earlier entries are in the sum, so they must still be returned.
            except IndexError as error:  # A label or a token id is out of range.
                trouble = f"a batch was skipped, because it failed {failure_location(error)}"
                break
            if not math.isfinite(gradient):
                break
            code = self.model.config.encode(gradient)
            self.model.add(EntryRange(self.model.log, position, code))
            codes += code
            losses.append(loss)
            self._beat()
            if interrupt.is_set():
                break
        self.model.materialize()

        if self.model.reach == REACH_MAX and codes:
            trouble = COARSE_REWARD
        return TrainedLocally(
            first=job.first,
            codes=codes,
            loss=sum(losses) / len(losses) if losses else math.nan,
            seconds=time.perf_counter() - started,
            trouble=trouble,
            probation=self._advance_probation(),
        )

    def state_dict(self) -> Mapping[str, Any] | None:
        """Return the position in the order of batches, for a checkpoint."""
        if self._order is None:
            return self.saved_state
        return {"next": self._num_entries, "order": self._order.position()}

    @property
    def _num_entries(self) -> int:
        return self.model.counts.get(self.model.log, 0)

    def _make_order(self, first: int, rng: np.random.Generator) -> Shuffled:
        """Return an order of batches that continues the saved one, if that ended at `first`."""
        order = Shuffled(len(self._samples), self._task.batch_size, rng)
        if self.saved_state is not None and self.saved_state.get("next") == first:
            with suppress(ValueError):
                order.go_to(self.saved_state.get("order", {}))
        return order

    def measure(self, position: int, indices: Indices) -> tuple[float, float]:
        """Return a projected gradient and the mean of its two losses.

        The parameters stay perturbed until the model is materialized. Simulated attackers override
        this.
        """
        inputs, targets, _ = self._samples.take(indices)
        losses: list[float] = []

        def compute_loss() -> float:
            with RangeGuard(self.model.device) as guard:
                loss = self._task.loss(call_model(self.model.model, inputs), targets)
            losses.extend(guard.read(loss))
            return losses[-1]

        gradient = self.model.probe(
            position, compute_loss, materialize=False, relative=bool(self._task.reward)
        )
        return gradient, sum(losses) / 2


def spsa_model(
    task: Task, model: nn.Module, name: str, swarm: bytes, author: bytes, byzantine_max: int = 0
) -> SpsaModel:
    """Wrap a task's model, with its current weights as the base of an empty sum.

    Raises:
        ConfigError: The task, which is called `name` in the message, cannot learn from scalars.
    """
    if task.scalars is None:
        raise ConfigError(
            f"task '{name}' has no ScalarsConfig for scalars mode; add one, such as Task(..., "
            "scalars=p2pnode.ScalarsConfig(lr=5e-4, epsilon=1e-2, scale=2.0)), or set mode to "
            "models.",
            code=ErrorCode.UNSUITABLE_MODE,
            subject="scalars",
        )
    log = log_id(PeerId(author), 0)
    try:
        return SpsaModel(model, task.scalars.bounded(byzantine_max), swarm, log, trainable(model))
    except ValueError as error:
        raise ConfigError(
            f"task '{name}' doesn't support scalars mode: {error}.",
            code=ErrorCode.UNSUITABLE_MODE,
            subject="model",
        ) from None
