"""Train models that can't be stacked, one after the other, with the daemon's `LocalSteps`."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.privacy.budget import Budget
from p2pnode.protocols.encoding.tensors import Model, State, state_of
from p2pnode.simulations.training.fleet import measured
from p2pnode.simulations.training.state import copy_into
from p2pnode.tasks.evaluation import autocast, evaluating, holding, mean_loss
from p2pnode.tasks.runner.dp_sgd import make_steps
from p2pnode.tasks.runner.local_data import UnrestrictedData
from p2pnode.tasks.running_statistics import measured_layers
from p2pnode.tasks.samples import Batch, Samples, call_model
from p2pnode.tasks.task import Shard, Task


class SequentialFleet:
    """A replacement for `Fleet` that trains each model separately.

    Raises:
        ConfigError: Several tasks share one model object.
    """

    def __init__(
        self,
        tasks: Sequence[Task],
        data: Sequence[Samples],
        orders: Sequence[np.random.Generator],
        budgets: Sequence[Budget | None] = (),
    ) -> None:
        if len({id(task.model) for task in tasks}) < len(tasks):
            raise ConfigError(
                "the task returns the same model for several nodes; create a new model in each "
                "call.",
                code=ErrorCode.INCONSISTENT_MODELS,
                subject="task",
            )
        self.has_running_stats = bool(measured_layers(tasks[0].model))
        self._rows = []
        budgets = budgets or [None] * len(tasks)
        for task, samples, order, budget in zip(tasks, data, orders, budgets, strict=True):
            local_data = UnrestrictedData(task=task, shard=Shard(), train=samples, test=samples)
            local = make_steps(local_data, budget, order, threading.Event(), Heartbeat())
            self._rows.append(local)
        self._waiting: dict[int, tuple[int, int]] = {}  # row → steps, and the model's age

    def enqueue(self, row: int, steps: int, age: int = 0) -> None:
        self._waiting[row] = steps, age

    def trained(self, row: int) -> float:
        return self._rows[row].learn(*self._waiting.pop(row))

    def cancel(self, row: int) -> None:
        self._waiting.pop(row, None)

    def row(self, row: int) -> State:
        return state_of(self._rows[row].model)

    def put(self, row: int, state: Model) -> None:
        copy_into(self._rows[row].model, state)

    def reset_optimizer(self, row: int) -> None:
        self._rows[row].reset_optimizer()

    def loss_of(self, row: int, state: Model, batch: Batch) -> float:
        local = self._rows[row]
        with holding(local.model, state):
            return mean_loss(local.task, local.model, [batch])

    def statistics(self, row: int, state: Model, batch: Batch) -> State:
        return measured(self._rows[row].model, state, batch)

    def outputs(self, states: Sequence[State], inputs: Any) -> Iterator[Any]:
        first = self._rows[0]
        for state in states:
            with (
                holding(first.model, state),
                evaluating(first.model),
                autocast(first.task, first.samples.device),
            ):
                result = call_model(first.model, inputs)
            yield result
