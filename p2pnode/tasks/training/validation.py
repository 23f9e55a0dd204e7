"""Score models on a few of a task's held-out samples."""

import copy
import math
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pnode.learning.forward import call_model, evaluating
from p2pnode.learning.score import Holding, PartLoss, Score, Validation, score_in_turn
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.tasks.evaluation import (
    autocast,
    evaluation_batch,
    find_nonfinite_samples,
    model_device,
    resolve_metric,
    validation_indices,
)
from p2pnode.tasks.metrics import Accumulator, make_accumulator
from p2pnode.tasks.samples import Batch, Samples
from p2pnode.tasks.task import Task

NUM_SAMPLES = 256  # Two standard errors of an accuracy of 80% are then five points.
# What a task may raise for a peer's weights. `BCELoss`, for example, refuses outputs that are NaN.
MODEL_FAILURES = (RuntimeError, ValueError, IndexError, ArithmeticError, AssertionError)
# In the messages of the CPU's and MPS' allocators, C++, cuBLAS and cuDNN.
_LACK_OF_MEMORY = re.compile(
    r"out of memory|not enough memory|can(no|')t allocate memory|bad_alloc|alloc(ation)?_failed"
    r"|invalid buffer size",
    re.IGNORECASE,
)
_STATELESS_PACKAGES = ("torch.nn", "p2pnode.tasks")


def is_out_of_memory(error: Exception) -> bool:
    """Return True if this machine has failed, and not the weights. Only CUDA has a type for it."""
    return isinstance(error, torch.OutOfMemoryError) or bool(_LACK_OF_MEMORY.search(str(error)))


def is_stateless(loss: object) -> bool:
    """Return True if a loss function is known to be safe to call on single samples."""
    return (getattr(loss, "__module__", None) or "").startswith(_STATELESS_PACKAGES)


def _sample_losses(loss: Any, outputs: Tensor, targets: Tensor) -> Tensor:
    """Apply a stateless loss to each sample as a batch of one.

    `vmap` would import 40 MB of modules, which a small device lacks.
    """
    if hasattr(loss, "reduction") and getattr(loss, "weight", None) is None:
        unreduced = copy.copy(loss)
        unreduced.reduction = "none"
        losses: Tensor = unreduced(outputs, targets)
        if losses.numel() == len(outputs):
            return losses
    return torch.stack(
        list(map(loss, torch.split(outputs, 1), torch.split(targets, 1), strict=False))
    )


class TaskValidation(Validation):
    """The `Validation` of a task. It costs nothing until it is first used.

    Args:
        task: Provides the model, the loss and the metric.
        samples: The data to draw from.
        rng: Chooses the samples.
        holding: Returns a context in which the task's model holds some weights.
        beat: Called for each model.
    """

    def __init__(
        self,
        task: Task,
        samples: Samples,
        rng: np.random.Generator,
        holding: Holding,
        beat: Callable[[], None],
    ) -> None:
        self._task = task
        self._samples = samples
        self._rng = rng
        self._holding = holding
        self._beat = beat

    @property
    def has_losses(self) -> bool:
        return len(self._samples) > 0

    def score(self, models: Sequence[Model]) -> list[Score] | None:
        if not self.has_losses or not self._batches:
            return None
        return score_in_turn(models, holding=self._holding, measure=self._measure_untrusted)

    @cached_property
    def _batches(self) -> list[Batch]:
        task = self._task
        indices = validation_indices(len(self._samples), self._rng, NUM_SAMPLES).tolist()
        batches = self._load(indices)
        try:
            if batches:
                self._measure(batches)
        except IndexError:  # A label or a token id is out of range.
            faulty = find_nonfinite_samples(task, task.model, self._samples, indices)
            return self._load([index for index in indices if index not in faulty])
        except MODEL_FAILURES:  # The current weights are at fault, which their score will show.
            pass
        return batches

    def _load(self, indices: list[int]) -> list[Batch]:
        return self._samples.take_batches(indices, evaluation_batch(self._task)) if indices else []

    def _measure_untrusted(self) -> Score:
        """Weights on which the task fails score worst."""
        self._beat()
        try:
            return self._measure(self._batches)
        except MODEL_FAILURES as error:
            if is_out_of_memory(error):
                raise
            samples = sum(batch.size for batch in self._batches)
            return Score.of_parts([PartLoss(math.inf, samples)], accuracy=0.0)

    def _measure(self, batches: Sequence[Batch]) -> Score:
        task = self._task
        device = model_device(task.model)
        metric = resolve_metric(task)
        is_accuracy = metric.percent and not metric.lower_is_better
        accumulator = make_accumulator(metric, device) if is_accuracy else None
        parts = []
        with evaluating(task.model), autocast(task, device):
            for inputs, targets, size in batches:
                outputs = call_model(task.model, inputs)
                losses = self._losses(outputs, targets, size)
                parts += [PartLoss(loss, size // len(losses)) for loss in losses]
                accumulator = _add_batch(accumulator, outputs, targets, size)
            return Score.of_parts(parts, _compute_accuracy(accumulator))

    def _losses(self, outputs: Any, targets: Any, size: int) -> list[float]:
        """Return the loss of each sample if possible, or else that of the whole batch."""
        loss = self._task.loss
        are_tensors = isinstance(outputs, Tensor) and isinstance(targets, Tensor)
        is_batched = are_tensors and outputs.dim() > 0 and len(outputs) == len(targets) == size
        if is_batched and is_stateless(loss):
            with suppress(Exception):  # A loss may need several samples.
                return _sample_losses(loss, outputs, targets).reshape(size).tolist()
        return [float(loss(outputs, targets))]


def _add_batch(
    accumulator: Accumulator | None, outputs: Any, targets: Any, size: int
) -> Accumulator | None:
    """Return None if the metric fails. Evaluation reports the errors of a user's metric."""
    if accumulator is not None:
        with suppress(Exception):
            accumulator.add(outputs, targets, size)
            return accumulator
    return None


def _compute_accuracy(accumulator: Accumulator | None) -> float:
    with suppress(Exception):
        if accumulator is not None and (value := accumulator.compute()) is not None:
            return value
    return math.nan
