"""Test on a few held-out samples whether the shared model undoes what a node has learned.

Owns these samples and the comparison of two models on them. `protocols.sparse.outliers` decides
what follows.
"""

from __future__ import annotations

import math
from contextlib import AbstractContextManager, suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.protocols.sparse.outliers import ModelComparison
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.evaluation import (
    autocast,
    evaluating,
    evaluation_batch,
    model_device,
    resolve_metric,
    validation_indices,
)
from p2pnode.tasks.samples import Samples, call_model
from p2pnode.tasks.task import Task

SAMPLES = 100  # with 25, honest members sometimes seem wrong (measured)
STATELESS = ("torch.nn", "p2pnode.tasks")  # losses that may be called for a single sample
LEARNED_MIN = 0.1  # of the untrained model's loss: a node that has learned less has nothing to undo


class ValidationSet:
    """Test whether another model undoes what a node has learned, on a few of `samples`.

    `model`: untrained at first.

    A loss may depend on how often classes occur in a node's training data (`BalancedCrossEntropy`),
    and test data may be those of all nodes. So a model has to fail by both losses, that of training
    and that of tests. A sample's loss is capped at twice the untrained model's: where a young model
    is sure and wrong, it may be ten times as much.
    """

    def __init__(
        self, task: Task, model: nn.Module, samples: Samples, rng: np.random.Generator
    ) -> None:
        self._task = task
        self._model = model
        self._metric = resolve_metric(task)
        self._is_accuracy = self._metric.percent and not self._metric.lower_is_better
        indices = validation_indices(len(samples), rng, SAMPLES).tolist()
        size = evaluation_batch(task)
        self._batches = list(
            samples.readable(indices[at : at + size] for at in range(0, len(indices), size))
        )
        self._count = max(1, len(indices))
        self._loss_max = math.inf
        self._untrained = self._scores()[0]
        self._loss_max = self._untrained + abs(self._untrained)

    def compare(self, showing: AbstractContextManager[None]) -> ModelComparison:
        """Compare the present model with the model that `showing` puts in its place while
        entered.
        """
        *own_losses, own = self._scores()
        with showing:
            *losses, common = self._scores()
        tested, trained = (self._undone(*pair) for pair in zip(own_losses, losses, strict=True))
        undone = min(tested, trained)
        # Two standard errors.
        if common >= own - 2 * math.sqrt(max(0.0, own * (1 - own)) / self._count):
            undone = min(undone, 0.0)  # a model that is right as often undoes nothing
        return ModelComparison(undone, own, common)

    def _undone(self, own: float, common: float) -> float:
        """Return the share of what was learned that is lost where the loss rises from `own` to
        `common`.
        """
        learned = self._untrained - own
        lost = common - min(own, self._untrained)
        return (
            lost / max(learned, LEARNED_MIN * abs(self._untrained), 1e-9)
            if math.isfinite(lost)
            else 0.0
        )

    def _scores(self) -> tuple[float, float, float]:
        """Return the mean losses of tests and of training, and the accuracy; NaN if the metric
        isn't an accuracy.
        """
        found = []
        balanced = isinstance(self._task.loss, BalancedCrossEntropy)
        with evaluating(self._model), autocast(self._task, model_device(self._model)):
            for inputs, targets, count in self._batches:
                out = call_model(self._model, inputs)
                tested = trained = self._mean_loss(out, targets, count)
                if balanced:
                    with torch.enable_grad():
                        trained = self._mean_loss(out, targets, count)
                accuracy = math.nan
                with suppress(Exception):  # a user's metric: tests report its errors
                    accuracy = (
                        float(self._metric.function(out, targets))
                        if self._is_accuracy
                        else math.nan
                    )
                found.append((tested, trained, accuracy))
        tested, trained, accuracy = (
            np.average(found, 0, [batch.size for batch in self._batches])
            if found
            else (math.nan,) * 3
        )
        return float(tested), float(trained), float(accuracy)

    def _mean_loss(self, out: Any, targets: Any, count: int) -> float:
        """Return the mean over the samples, each at most `_loss_max`; over the whole batch for a
        user's own loss.

        A user's own loss may have a state, or may need more than one sample.
        """
        known = self._task.loss
        whole = isinstance(out, Tensor) and isinstance(targets, Tensor) and out.dim() > 0
        if (
            whole
            and len(out) == len(targets) == count
            and (getattr(known, "__module__", None) or "").startswith(STATELESS)
        ):
            with suppress(Exception):  # not every loss can be computed for all samples at once
                each = torch.func.vmap(lambda one, target: known(one[None], target[None]))(
                    out, targets
                )
                return float(each.nan_to_num(math.inf).clamp(max=self._loss_max).mean())
        loss = float(known(out, targets))
        return loss if loss <= self._loss_max else self._loss_max
