"""Observe a random part of a task's data, for a refit."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

import numpy as np
from torch import Tensor, nn

from p2pnode.learning.forward import call_model, evaluating
from p2pnode.learning.hooks.last_layer import LastLayer, NamedLayer
from p2pnode.learning.random_state import keeping_random_state
from p2pnode.learning.refit.objective import is_other_loss, is_regression
from p2pnode.learning.refit.observing import Observation, RefitSource, observe_losses
from p2pnode.learning.score import Holding
from p2pnode.protocols.api.refit import RefitObstacle
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.tasks.evaluation import autocast, evaluation_batch
from p2pnode.tasks.samples import Batch, Samples
from p2pnode.tasks.training.local_data import UnrestrictedData

VALIDATION_FRACTION = 0.25  # Relative to the training samples that are observed.


class TaskRefitSource(RefitSource):
    """The `RefitSource` of a task without a privacy budget.

    Args:
        data: The task and its data.
        last_layer: Finds the layer.
        holding: Returns a context in which the task's model is a shared model.
        count_steps: Returns the number of steps so far.
        beat: Called for each batch.
    """

    def __init__(
        self,
        data: UnrestrictedData,
        last_layer: LastLayer,
        *,
        holding: Holding,
        count_steps: Callable[[], int],
        beat: Callable[[], None],
    ) -> None:
        self._data = data
        self._last_layer = last_layer
        self._holding = holding
        self._count_steps = count_steps
        self._beat = beat
        self._has_other_loss = False
        self._is_regression = False

    @property
    def layer(self) -> NamedLayer | None:
        return self._last_layer.named

    @property
    def obstacle(self) -> RefitObstacle:
        if self.layer is None:
            return RefitObstacle.NO_LAYER
        return RefitObstacle.OTHER_LOSS if self._has_other_loss else RefitObstacle.NONE

    @property
    def is_regression(self) -> bool:
        return self._is_regression

    @property
    def trained_samples(self) -> int:
        return self._count_steps() * self._data.task.batch_size

    @property
    def size(self) -> int:
        return self._data.num_usable_samples

    def observe(self, weights: Model, count: int) -> list[Observation]:
        data = self._data
        model = data.task.model
        if self.layer is None or not len(data.train):
            return []
        layer = self.layer.module
        with self._holding(weights), keeping_random_state(model), evaluating(model):
            training = self._observe(layer, data.train, count)
            feedback = [each.feedback for each in training]
            self._has_other_loss = not feedback or is_other_loss(feedback)
            if self._has_other_loss:
                self._is_regression = bool(feedback) and is_regression(feedback)
                return []
            validation = self._observe(layer, data.test, int(VALIDATION_FRACTION * count))
        return [*training, *(replace(each, is_validation=True) for each in validation)]

    def _observe(self, layer: nn.Linear, samples: Samples, count: int) -> list[Observation]:
        order = np.random.default_rng(self._count_steps()).permutation(len(samples))
        indices = samples.kept(order[: 2 * count].tolist())[:count]
        size = evaluation_batch(self._data.task)

        def losses() -> Iterator[Callable[[], Tensor]]:
            for first in range(0, len(indices), size):
                self._beat()
                for batch in samples.take_batches(indices[first : first + size], size):
                    yield partial(self._compute_loss, batch)

        return observe_losses(layer, losses(), count)

    def _compute_loss(self, batch: Batch) -> Tensor:
        task = self._data.task
        with autocast(task, self._data.device):
            return task.loss(call_model(task.model, batch.inputs), batch.targets)
