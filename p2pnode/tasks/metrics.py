"""Compute a task's metric over a whole data set, from one batch at a time.

F1, AUC and most other metrics are not means over samples, so averaging them over batches is wrong.
A function is therefore called once, on all outputs. That needs memory, of which a bounded amount is
used. A mean and a torchmetrics object need no copy of the outputs.
"""

import math
import re
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from p2pnode.tasks.samples import tensors_in
from p2pnode.tasks.task import Metric

# Outputs and targets that are kept for one model: 30,000 samples with 1,000 classes. Joining them
# briefly doubles the memory.
KEPT_BYTES_MAX = 128 << 20


class Accumulator(ABC):
    """Computes one model's metric. Errors of the user's metric pass through its methods.

    Attributes:
        named: After `compute`, all values by name, if the metric has several.
    """

    def __init__(self, metric: Metric) -> None:
        self._metric = metric
        self.named: dict[str, float] = {}

    @abstractmethod
    def add(self, outputs: Any, targets: Any, size: int) -> None:
        """Add a batch of `size` samples."""

    @abstractmethod
    def compute(self) -> float | None:
        """Return the value over all batches, or None if the metric does not apply to them."""


class NotANumber(TypeError):
    """A metric has returned `value`, which is not a single number."""

    def __init__(self, value: object) -> None:
        super().__init__(f"the metric returned {type(value).__name__}, not one number")
        self.value = value


def make_accumulator(metric: Metric, device: torch.device) -> Accumulator:
    """Return an empty accumulator for outputs on `device`."""
    if is_torchmetric(metric.function):
        return _Stateful(metric, device)
    if metric.function is accuracy:
        return _Accuracy(metric)
    return _Concatenated(metric) if keeps_outputs(metric) else _Mean(metric)


def keeps_outputs(metric: Metric) -> bool:
    """Return True if the metric is called once, on the outputs of all batches."""
    return not (metric.is_mean or metric.of_mean or is_torchmetric(metric.function))


def is_torchmetric(value: object) -> bool:
    """Return True for a `Metric` or `MetricCollection` of torchmetrics, which is optional."""
    module = sys.modules.get("torchmetrics")
    return module is not None and isinstance(value, module.Metric | module.MetricCollection)


def describe_torchmetric(value: Any) -> Metric:
    """Add a name and a direction to a torchmetrics object: for a collection, its first member's."""
    is_collection = isinstance(value, sys.modules["torchmetrics"].MetricCollection)
    key, first = next(iter(value.items())) if is_collection else (type(value).__name__, value)
    name = _display_name(key)
    is_error = first.higher_is_better is False
    return Metric(value, name, lower_is_better=is_error, percent="accuracy" in name)


def _display_name(key: str) -> str:
    """Turn `BinaryF1Score` into `binary f1 score`."""
    return re.sub(r"(?<=[a-z\d])(?=[A-Z])|_", " ", key).lower()


def _number(value: Any) -> float:
    try:
        return float(value)
    except TypeError, ValueError, RuntimeError:
        raise NotANumber(value) from None


class _Mean(Accumulator):
    """The weighted mean of the function's values."""

    def __init__(self, metric: Metric) -> None:
        super().__init__(metric)
        self._total: float | None = 0.0
        self._weight = 0

    def add(self, outputs: Any, targets: Any, size: int) -> None:
        if self._total is not None:
            self._include(self._metric.function(outputs, targets), size)

    def compute(self) -> float | None:
        if self._total is None:
            return None
        try:
            return (self._metric.of_mean or float)(self._total / max(1, self._weight))
        except OverflowError:  # The perplexity of a diverged model.
            return math.inf

    def _include(self, value: Any, weight: int) -> None:
        if value is None or self._total is None:
            self._total = None
        else:
            self._total += _number(value) * weight
            self._weight += weight


class _Accuracy(_Mean):
    """Weights each batch by its number of labels, which varies for padded sequences."""

    def add(self, outputs: Any, targets: Any, size: int) -> None:
        self._include(*_accuracy_and_labels(outputs, targets))


class _Stateful(Accumulator):
    """Uses a copy of a torchmetrics object, so that models don't share its state."""

    def __init__(self, metric: Metric, device: torch.device) -> None:
        super().__init__(metric)
        original: Any = metric.function
        self._state = original.clone().to(device)
        self._state.reset()

    def add(self, outputs: Any, targets: Any, size: int) -> None:
        if isinstance(outputs, Mapping) and "logits" in outputs:  # From Hugging Face.
            outputs = outputs["logits"]
        self._state.update(outputs, targets)

    def compute(self) -> float | None:
        result = self._state.compute()
        if not isinstance(result, Mapping):
            return _number(result)
        self.named = {_display_name(key): _number(value) for key, value in result.items()}
        return next(iter(self.named.values()))


class _Concatenated(Accumulator):
    """Calls the function once. Tuples, dicts and Hugging Face outputs keep their structure."""

    def __init__(self, metric: Metric) -> None:
        super().__init__(metric)
        self._batches: list[Any] = []
        self._kept_bytes = 0

    def add(self, outputs: Any, targets: Any, size: int) -> None:
        # There may be a row for each token, or for each node of a graph.
        lengths = {size}
        for labels in map(torch.atleast_1d, tensors_in(targets)):
            lengths |= {len(labels), labels.numel()}
        self._batches.append(tree_map(lambda leaf: self._copy(leaf, lengths), (outputs, targets)))

    def compute(self) -> float | None:
        try:
            outputs, targets = tree_map(_concatenate, *self._batches)
        except (RuntimeError, TypeError, ValueError) as error:
            raise _cannot_concatenate("their shapes differ between batches") from error
        value = self._metric.function(outputs, targets)
        return None if value is None else _number(value)

    def _copy(self, leaf: object, lengths: set[int]) -> Tensor | None:
        """A model may reuse its output, or return a view of a larger tensor."""
        if leaf is None:
            return None
        if not isinstance(leaf, Tensor):
            raise _cannot_concatenate(f"expected tensors, got {type(leaf).__name__}")
        if leaf.dim() and len(leaf) not in lengths:
            raise _cannot_concatenate(f"shape {tuple(leaf.shape)} does not begin with the batch")
        self._kept_bytes += leaf.nbytes
        if self._kept_bytes > KEPT_BYTES_MAX:
            raise _cannot_concatenate(f"they exceed {KEPT_BYTES_MAX >> 20} MiB")
        return leaf.clone() if leaf.dim() else leaf.reshape(1).clone()


def _concatenate(*leaves: Any) -> Tensor | None:
    return None if leaves[0] is None else torch.cat(leaves)


def _cannot_concatenate(reason: str) -> ValueError:
    return ValueError(
        f"cannot concatenate the outputs and targets ({reason}); pass Metric(..., is_mean=True) "
        "for a mean over samples, or use torchmetrics"
    )


def accuracy(outputs: object, targets: object) -> Tensor | None:
    """Return the fraction of correct predictions, or None if this is not a classification.

    The classes may be in dimension 1, as in torch's losses, or in the last dimension, as in
    language models. The `logits` of a Hugging Face classifier are recognized. Those of its language
    models are not, because they may or may not be shifted.
    """
    return _accuracy_and_labels(outputs, targets)[0]


def _accuracy_and_labels(outputs: object, targets: object) -> tuple[Tensor | None, int]:
    logits = outputs.get("logits") if isinstance(outputs, dict) else None
    if isinstance(logits, Tensor) and logits.dim() == 2:
        outputs = logits
    if not isinstance(outputs, Tensor) or not isinstance(targets, Tensor):
        return None, 0
    if outputs.dim() != targets.dim() + 1 or not outputs.is_floating_point():
        return None, 0
    if targets.is_floating_point() or targets.is_complex() or targets.dtype == torch.bool:
        return None, 0
    class_dims = [
        dim
        for dim in sorted({1, outputs.dim() - 1})
        if outputs.shape[:dim] + outputs.shape[dim + 1 :] == targets.shape
    ]
    if len(class_dims) != 1:  # Ambiguous if the sequence length equals the number of classes.
        return None, 0
    [class_dim] = class_dims
    is_correct = outputs.argmax(class_dim) == targets
    # A loss ignores labels outside the range of classes, such as -100 or 255.
    is_labeled = (targets >= 0) & (targets < outputs.shape[class_dim])
    num_labels = is_labeled.sum()
    return (is_correct & is_labeled).sum() / num_labels.clamp(min=1), int(num_labels)
