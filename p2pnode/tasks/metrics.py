"""Compute a task's metric over a whole data set, from one batch at a time.

F1, AUC and most other metrics are not means over samples, so averaging them over batches is wrong.
A function is therefore called once, on all outputs. That needs memory, of which a bounded amount is
used. A mean and a torchmetrics object need no copy of the outputs.
"""

from __future__ import annotations

import math
import re
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import TreeSpec, tree_flatten, tree_unflatten

from p2pnode.tasks.samples import tensors_in
from p2pnode.tasks.task import Metric

# Outputs and targets that are kept for one model: 30,000 samples with 1,000 classes. Joining them
# briefly doubles the memory.
KEPT_BYTES_MAX = 128 << 20
# A mean over tokens changes a little with the batches, because of padding. Not tuned.
MEAN_TOLERANCE = 0.02


class Accumulator(ABC):
    """Computes one model's metric. Errors of the user's metric pass through its methods.

    Attributes:
        named: After `compute`, all values by name, if the metric has several.
        warning: After `compute`, why the value may differ from that over all samples.
    """

    def __init__(self, metric: Metric) -> None:
        self._metric = metric
        self.named: dict[str, float] = {}
        self.warning = ""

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
    is_mean = metric.is_mean or metric.of_mean is not None
    return _Mean(metric) if is_mean else _Joined(metric)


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
    except (TypeError, ValueError, RuntimeError):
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


class _Part(NamedTuple):
    """The outputs and targets of some samples, as the leaves of their nested structure.

    A leaf is a tensor or a list with rows that belong to the samples in order, a tensor with a
    single value such as a loss, or None.
    """

    leaves: list[Any]
    structure: TreeSpec
    rows: int
    size: int

    @classmethod
    def of(cls, outputs: Any, targets: Any, size: int) -> tuple[_Part, bool]:
        """Return the part of a batch that can be concatenated, and whether it is complete."""
        # A batch of graphs has a row for each of their nodes.
        labels = next((value for value in tensors_in(targets) if value.dim()), None)
        rows = size if labels is None else len(labels)
        lengths = {rows, rows if labels is None else labels.numel()}  # Tokens may be flattened.

        def is_column(value: Any) -> bool:
            if isinstance(value, Tensor):
                is_dense = value.layout == torch.strided and not value.is_nested
                return is_dense and (not value.dim() or len(value) in lengths)
            is_list = isinstance(value, list | tuple) and len(value) == rows
            return is_list and all(isinstance(item, str | int | float) for item in value)

        pair = {"outputs": outputs, "targets": targets}
        leaves, structure = tree_flatten(pair, is_leaf=is_column)
        kept = [leaf if is_column(leaf) else None for leaf in leaves]
        is_complete = all(leaf is None or is_column(leaf) for leaf in leaves)
        return cls(kept, structure, rows, size), is_complete

    @classmethod
    def join(cls, parts: list[_Part]) -> _Part:
        """Concatenate parts that all have the same `layout`."""
        size = sum(part.size for part in parts)

        def join_column(values: tuple[Any, ...]) -> Any:
            if not isinstance(values[0], Tensor):
                return None if values[0] is None else list(chain.from_iterable(values))
            if values[0].dim():
                return torch.cat(values)
            return sum(
                value * (part.size / size) for value, part in zip(values, parts, strict=True)
            )

        columns = zip(*(part.leaves for part in parts), strict=True)
        rows = sum(part.rows for part in parts)
        return cls(list(map(join_column, columns)), parts[0].structure, rows, size)

    @property
    def pair(self) -> list[Any]:
        """The outputs and the targets."""
        return list(tree_unflatten(self.leaves, self.structure).values())

    @property
    def layout(self) -> object:
        """What parts must have in common to be joined."""
        shapes = [
            (leaf.dim(), leaf.shape[1:]) if isinstance(leaf, Tensor) else type(leaf)
            for leaf in self.leaves
        ]
        return self.structure, shapes

    @property
    def nbytes(self) -> int:
        return sum(leaf.nbytes for leaf in self.leaves if isinstance(leaf, Tensor))

    def copy(self) -> _Part:
        """Return a copy, because a model may reuse its output, or return a view of a larger one."""
        leaves = [leaf.clone() if isinstance(leaf, Tensor) else leaf for leaf in self.leaves]
        return self._replace(leaves=leaves)

    def take(self, start: int, stop: int) -> _Part:
        """Return a view of some rows."""

        def take_rows(leaf: Any) -> Any:
            if leaf is None or (isinstance(leaf, Tensor) and not leaf.dim()):
                return leaf
            per_row = len(leaf) // self.rows
            return leaf[start * per_row : stop * per_row]

        return self._replace(leaves=list(map(take_rows, self.leaves)), rows=stop - start)


class _Joined(_Mean):
    """Calls the function once for all batches, or else for as many at a time as can be joined.

    In the second case the values are averaged. The function is then also called on the halves of
    each group, to find out whether it is a mean, for which that is right.
    """

    def __init__(self, metric: Metric) -> None:
        super().__init__(metric)
        self._parts: list[_Part] = []
        self._kept_bytes = 0
        self._can_join = True
        self._has_seen_incomplete = False
        self._num_calls = 0
        self._total_of_halves = 0.0

    def add(self, outputs: Any, targets: Any, size: int) -> None:
        part, is_complete = _Part.of(outputs, targets, size)
        if self._can_join and not (is_complete or self._has_seen_incomplete):
            self._has_seen_incomplete = True  # Earlier batches may have been complete by chance.
            self._can_join = self._gives_same_value(part, outputs, targets)
        fits = self._kept_bytes + part.nbytes <= KEPT_BYTES_MAX
        if self._parts and not (self._can_join and fits and part.layout == self._parts[0].layout):
            self._evaluate_parts(is_all=False)
        if not self._can_join:
            self._add_separately(outputs, targets, size)
        elif part.nbytes > KEPT_BYTES_MAX:
            self._evaluate(part, is_all=False)
        else:
            self._parts.append(part.copy())
            self._kept_bytes += part.nbytes

    def compute(self) -> float | None:
        if self._parts:
            self._evaluate_parts(is_all=not self._num_calls)
        if self._num_calls > 1 and self._total is not None:
            is_mean = math.isclose(self._total, self._total_of_halves, rel_tol=MEAN_TOLERANCE)
            if not (self._can_join and is_mean):
                self.warning = (
                    "the metric is averaged over parts of the test data, because the outputs are "
                    "too large or cannot be concatenated; use a torchmetrics object for F1, AUC "
                    "and the like, or pass Metric(..., is_mean=True) for a mean"
                )
        return super().compute()

    def _gives_same_value(self, part: _Part, outputs: Any, targets: Any) -> bool:
        """Return True if the function does not need what `part` lacks, such as a hidden state."""
        with suppress(Exception):
            reduced = _number(self._metric.function(*part.pair))
            original = _number(self._metric.function(outputs, targets))
            return reduced == original or (math.isnan(reduced) and math.isnan(original))
        return False

    def _add_separately(self, outputs: Any, targets: Any, size: int) -> None:
        self._num_calls += 1
        super().add(outputs, targets, size)

    def _evaluate_parts(self, *, is_all: bool) -> None:
        parts = self._parts
        self._parts = []
        self._kept_bytes = 0
        if len(parts) == 1:
            self._evaluate(parts[0], is_all=is_all)
            return
        if self._can_join:
            try:
                self._evaluate(_Part.join(parts), is_all=is_all)
            except NotANumber:
                raise
            except Exception:  # Dimension 0 may only look like the batch's, as 32 time steps do.
                self._can_join = False  # An error with another cause is raised again below.
            else:
                return
        for part in parts:
            outputs, targets = part.pair
            self._add_separately(outputs, targets, part.size)

    def _evaluate(self, part: _Part, *, is_all: bool) -> None:
        self._num_calls += 1
        value = self._metric.function(*part.pair)
        self._include(value, part.size)
        if not is_all and value is not None:
            self._total_of_halves += self._mean_of_halves(part, _number(value)) * part.size

    def _mean_of_halves(self, part: _Part, value: float) -> float:
        """Return NaN if the function fails on a half, which a mean would not."""
        if part.rows < 2:
            return value
        halves = (part.take(0, part.rows // 2), part.take(part.rows // 2, part.rows))
        with suppress(Exception):
            values = (_number(self._metric.function(*half.pair)) * half.rows for half in halves)
            return sum(values) / part.rows
        return math.nan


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
