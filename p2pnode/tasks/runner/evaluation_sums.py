"""Reduce a task's evaluation to sums that members can pool.

A `Task` doesn't declare what its outputs mean. Several outputs with integer targets are classes.
Anything else counts as a logit or a regression only if the task's loss confirms that.
"""

import math

import numpy as np
from torch import Tensor

from p2pnode.errors import ConfigError
from p2pnode.protocols.refit.sums import Floats
from p2pnode.status.metric_sums import MetricSums, Predictions, loss_sums

KEPT_VALUES_MAX = 1 << 21  # 32 MiB of outputs and targets. With more, only the loss is pooled.
LOSS_TOLERANCE = 0.02  # Covers a loss that was computed in half precision.


class PredictionCollector:
    """Keeps the predictions of one evaluation, as long as they can be interpreted."""

    def __init__(self) -> None:
        self._batches: list[Predictions] | None = []
        self._kept_values = 0

    def add(self, outputs: object, targets: object) -> None:
        if self._batches is None:
            return
        batch = _interpret(outputs, targets)
        self._kept_values += 0 if batch is None else batch.targets.size
        if batch is None or self._kept_values > KEPT_VALUES_MAX:
            self._batches = None
        else:
            self._batches.append(batch)

    def count_classes(self) -> Floats | None:
        """Return the number of samples of each class, if the model is a classifier."""
        if not (self._batches and (classes := self._batches[0].classes)):
            return None
        targets = np.concatenate([batch.targets for batch in self._batches], axis=None)
        return np.bincount(targets, minlength=classes).astype(np.float32)

    def sums(self, *, loss: float, count: int) -> MetricSums:
        """Return the sums for all batches, which have `count` samples and this mean loss."""
        sums = loss_sums(loss, count)
        if not self._batches or len({_layout(batch) for batch in self._batches}) > 1:
            return sums
        predictions = _confirm(Predictions.join(self._batches), loss)
        return sums if predictions is None else sums | predictions.sums()


def _interpret(outputs: object, targets: object) -> Predictions | None:
    if isinstance(outputs, dict):  # From Hugging Face.
        outputs = outputs.get("logits")
    if not (isinstance(outputs, Tensor) and isinstance(targets, Tensor)) or outputs.dim() > 2:
        return None
    has_one_output = outputs.numel() == targets.numel()
    try:
        return Predictions.of(outputs, targets.float() if has_one_output else targets)
    except ConfigError:
        return None


def _layout(batch: Predictions) -> object:
    return batch.classes, batch.targets.shape[1:]


def _confirm(predictions: Predictions, loss: float) -> Predictions | None:
    """Return the interpretation of the outputs that explains the loss, if there is one."""
    if predictions.classes:
        return predictions
    if not math.isfinite(loss):
        return None
    outputs = predictions.values
    targets = predictions.targets

    def explains(losses: np.ndarray) -> bool:
        return math.isclose(losses.mean(), loss, rel_tol=LOSS_TOLERANCE)

    if explains(np.square(outputs - targets)) or explains(np.abs(outputs - targets)):
        return predictions
    is_binary = targets.ndim == 1 and np.isin(targets, (0, 1)).all()
    if is_binary and explains(np.logaddexp(0, outputs) - targets * outputs):
        return Predictions.of(outputs, targets.astype(bool))
    return None
