"""Compare the shared model with the local model, on a few held-out samples.

The outlier filter (`protocols/sparse/outliers.py`) acts on the result.
"""

from __future__ import annotations

import math
from contextlib import AbstractContextManager, suppress
from typing import Any, NamedTuple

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

NUM_SAMPLES = 100  # With 25, honest members sometimes looked like outliers.
MIN_PROGRESS = 0.1  # As a fraction of the untrained loss. Less progress counts as this much.
_STATELESS_PACKAGES = ("torch.nn", "p2pnode.tasks")


def is_stateless(loss: object) -> bool:
    """Return True if a loss function is known to be safe to call on single samples."""
    return (getattr(loss, "__module__", None) or "").startswith(_STATELESS_PACKAGES)


def per_sample_losses(loss: Any, outputs: Any, targets: Any) -> Tensor:
    """Apply a stateless loss to each sample as a batch of one."""
    vectorized = torch.func.vmap(lambda output, target: loss(output[None], target[None]))
    losses: Tensor = vectorized(outputs, targets)
    return losses


class _Scores(NamedTuple):
    evaluation_loss: float
    training_loss: float
    accuracy: float  # NaN if the task's metric is not an accuracy.


class ValidationSet:
    """Measures how much of a node's progress another model would lose.

    The training loss may weight classes by their local frequency (`BalancedCrossEntropy`), while
    the test data may cover all nodes. So a model must be worse by both losses to count as worse.
    Each sample's loss is capped at twice the untrained model's, because a young model that is
    confidently wrong can reach ten times that.

    Args:
        task: Provides the loss and the metric.
        model: The local model. It must still be untrained.
        samples: The data to draw from.
        rng: Chooses the samples.
    """

    def __init__(
        self, task: Task, model: nn.Module, samples: Samples, rng: np.random.Generator
    ) -> None:
        self._task = task
        self._model = model
        self._metric = resolve_metric(task)
        indices = validation_indices(len(samples), rng, NUM_SAMPLES).tolist()
        size = evaluation_batch(task)
        groups = (indices[start : start + size] for start in range(0, len(indices), size))
        self._batches = list(samples.readable(groups))
        self._num_samples = max(1, len(indices))
        self._untrained_loss = self._score(max_loss=math.inf).evaluation_loss
        self._max_loss = self._untrained_loss + abs(self._untrained_loss)

    def compare(self, other_model: AbstractContextManager[None]) -> ModelComparison:
        """Compare the current model with the one that `other_model` temporarily swaps in."""
        local = self._score(self._max_loss)
        with other_model:
            shared = self._score(self._max_loss)
        regression = min(
            self._progress_lost(local.evaluation_loss, shared.evaluation_loss),
            self._progress_lost(local.training_loss, shared.training_loss),
        )
        if self._is_as_accurate(shared.accuracy, local.accuracy):
            regression = min(regression, 0.0)  # A model that is right as often loses nothing.
        return ModelComparison(regression, local.accuracy, shared.accuracy)

    def _is_as_accurate(self, shared_accuracy: float, local_accuracy: float) -> bool:
        """Return True if the shared model is at most two standard errors less accurate."""
        if math.isnan(shared_accuracy) or math.isnan(local_accuracy):
            return False
        variance = max(0.0, local_accuracy * (1 - local_accuracy))
        standard_error = math.sqrt(variance / self._num_samples)
        return shared_accuracy >= local_accuracy - 2 * standard_error

    def _progress_lost(self, local_loss: float, shared_loss: float) -> float:
        """Return the fraction of the local model's drop in loss that the shared model lacks.

        If the local model is worse than the untrained one, the untrained loss is the baseline.
        """
        progress = self._untrained_loss - local_loss
        lost = shared_loss - min(local_loss, self._untrained_loss)
        if not math.isfinite(lost):
            return 0.0
        return lost / max(progress, MIN_PROGRESS * abs(self._untrained_loss), 1e-9)

    def _score(self, max_loss: float) -> _Scores:
        if not self._batches:
            return _Scores(math.nan, math.nan, math.nan)
        scores = []
        with evaluating(self._model), autocast(self._task, model_device(self._model)):
            for inputs, targets, size in self._batches:
                outputs = call_model(self._model, inputs)
                evaluation_loss = self._capped_loss(outputs, targets, size, max_loss)
                training_loss = evaluation_loss
                if isinstance(self._task.loss, BalancedCrossEntropy):
                    with torch.enable_grad():  # This switches the class weights on.
                        training_loss = self._capped_loss(outputs, targets, size, max_loss)
                scores.append((evaluation_loss, training_loss, self._accuracy(outputs, targets)))
        means = np.average(scores, axis=0, weights=[batch.size for batch in self._batches])
        return _Scores(*map(float, means))

    def _accuracy(self, outputs: Any, targets: Any) -> float:
        if self._metric.percent and not self._metric.lower_is_better:
            with suppress(Exception):  # Evaluation reports the errors of a user's metric.
                return float(self._metric.function(outputs, targets))
        return math.nan

    def _capped_loss(self, outputs: Any, targets: Any, size: int, max_loss: float) -> float:
        """Return the mean loss, capped for each sample if possible and else for the whole batch."""
        loss = self._task.loss
        are_tensors = isinstance(outputs, Tensor) and isinstance(targets, Tensor)
        is_batched = are_tensors and outputs.dim() > 0 and len(outputs) == len(targets) == size
        if is_batched and is_stateless(loss):
            with suppress(Exception):  # Not every loss can be vectorized.
                losses = per_sample_losses(loss, outputs, targets)
                return float(losses.nan_to_num(math.inf).clamp(max=max_loss).mean())
        value = float(loss(outputs, targets))
        return value if value <= max_loss else max_loss  # This also caps NaN.
