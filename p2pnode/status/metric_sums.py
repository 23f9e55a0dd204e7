"""Metrics that can be pooled across members: from predictions to sums, and from sums to metrics.

The mean of the members' F1, AUC or RMSE is not the value for their pooled data. Each member
therefore reduces its predictions to sums, which add up by name. This module doesn't import torch,
because a node computes the metrics too.

Samples of a class with fewer than `min_count` labels count only for the loss and the accuracy. F1
and AUC are then left out, because their values on the other samples can be far from the true ones.
Scores are averaged in groups of at least `min_count` before they enter a histogram. The counts of
predictions and hits per class are exact, and can be below `min_count`.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pnode.errors import invalid_value

if TYPE_CHECKING:
    from numpy.typing import ArrayLike, NDArray

MetricSums = dict[str, list[float]]

CLASS_SAMPLES_MIN = 5  # The usual threshold for the cells of a published table.
CLASSES_MAX = 200  # With more classes, the sums for F1 would be most of a node's traffic.
CLASS_METRICS = ("f1", "auc")  # Computed from sums per class.
SCORE_BINS = 64
# Bins are equally wide in asinh(logit), which resolves both uncertain and confident models.
LOGIT_MAX = 27.0


@dataclass(frozen=True, slots=True)
class Predictions:
    """What the metrics need of a model's outputs, with one row for each sample.

    Attributes:
        values: The predicted classes, or the predicted numbers of a regression.
        targets: The true classes or numbers, with the same shape.
        classes: The number of classes, or 0 for a regression.
        logits: With two classes, the log-odds of class 1.
    """

    values: NDArray[Any]
    targets: NDArray[Any]
    classes: int = 0
    logits: NDArray[Any] | None = None

    @classmethod
    def of(cls, outputs: ArrayLike, targets: ArrayLike) -> Predictions:
        """Interpret a model's outputs. The dtype of the targets determines the kind of task.

        Args:
            outputs: Logits of shape (samples, classes), or one logit for each sample of a binary
                task. For a regression, numbers with the shape of the targets.
            targets: Classes as integers or booleans, or floats for a regression. Negative classes,
                such as -100, mark samples without a label.

        Raises:
            ConfigError: The shapes don't match, or a class has no output.
        """
        scores = _without_unit_column(_to_array(outputs, "outputs").astype(np.float64))
        truth = _without_unit_column(_to_array(targets, "targets"))
        is_regression = truth.dtype.kind == "f"
        if is_regression and scores.shape == truth.shape:
            return cls(scores, truth.astype(np.float64))
        if is_regression or truth.ndim != 1 or scores.ndim > 2 or len(scores) != len(truth):
            raise invalid_value(
                "outputs",
                "expected logits of shape (samples, classes) with integer targets of shape "
                "(samples,), or outputs and float targets of one shape; got "
                f"{scores.shape} and {truth.dtype} targets of shape {truth.shape}",
            )
        if scores.ndim == 1:
            scores = np.stack([np.zeros_like(scores), scores], axis=1)
        labels = truth.astype(np.int64)
        scores = scores[labels >= 0]
        labels = labels[labels >= 0]
        classes = scores.shape[1]
        if labels.max(initial=0) >= classes:
            raise invalid_value(
                "targets",
                f"expected classes below {classes}, got {labels.max()}",
                "for a regression, pass the targets as floats",
            )
        logits = scores[:, 1] - scores[:, 0] if classes == 2 else None
        return cls(scores.argmax(axis=1), labels, classes, logits)

    @classmethod
    def join(cls, batches: Sequence[Predictions]) -> Predictions:
        """Concatenate the predictions of one model for one or more batches."""
        logits = [batch.logits for batch in batches if batch.logits is not None]
        return cls(
            np.concatenate([batch.values for batch in batches]),
            np.concatenate([batch.targets for batch in batches]),
            batches[0].classes,
            np.concatenate(logits) if logits else None,
        )

    def __len__(self) -> int:
        return len(self.targets)

    def sums(self, *, min_count: int = CLASS_SAMPLES_MIN) -> MetricSums:
        """Return the sums for all metrics but the loss. Those that are not finite are left out."""
        if not self.classes:
            errors = self.values - self.targets
            squared = _mean_sums("squared_error", np.square(errors).sum(), errors.size)
            return squared | _mean_sums("absolute_error", np.abs(errors).sum(), errors.size)
        sums = _mean_sums("correct", (self.values == self.targets).sum(), len(self))
        return sums | (self._class_sums(min_count) if self.classes <= CLASSES_MAX else {})

    def _class_sums(self, min_count: int) -> MetricSums:
        is_common = np.bincount(self.targets, minlength=self.classes) >= min_count
        is_kept = is_common[self.targets]
        # The count of a single missing class would follow from the number of samples.
        if not is_kept.any() or (not is_kept.all() and is_common.sum() == self.classes - 1):
            return {}
        values = self.values[is_kept]
        targets = self.targets[is_kept]
        counted = {"labeled": targets, "predicted": values, "hits": targets[values == targets]}
        sums = {name: _counts(classes, self.classes) for name, classes in counted.items()}
        if self.logits is not None and np.isfinite(self.logits).all():
            logits = self.logits[is_kept]
            sums["negative_scores"] = _histogram(logits[targets == 0], min_count)
            sums["positive_scores"] = _histogram(logits[targets == 1], min_count)
            sums["ordered_pairs"] = _ordered_pairs(logits[targets == 0], logits[targets == 1])
        return sums


def loss_sums(mean_loss: float, count: int) -> MetricSums:
    """Return the sums for a mean loss over `count` samples, or none if it is not finite."""
    return _mean_sums("loss", mean_loss * count, count)


def add_sums(records: Sequence[Mapping[str, Sequence[float]]]) -> MetricSums:
    """Add sums by name. Vectors of different lengths are padded with zeros."""
    totals: MetricSums = {}
    for record in records:
        for name, values in record.items():
            total = totals.setdefault(name, [])
            total.extend([0.0] * (len(values) - len(total)))
            for index, value in enumerate(values):
                total[index] += value
    return totals


def compute_metrics(sums: Mapping[str, Sequence[float]]) -> dict[str, float]:
    """Return the metrics that the sums determine. The sums may come from a malicious peer.

    Returns:
        Any of `loss`, `accuracy`, `f1`, `auc`, `rmse` and `mae`. F1 is that of class 1 for two
        classes, and otherwise the mean over the classes that occur. AUC needs two classes. Both
        need the sums of all samples.
    """
    squared_error = _mean(sums, "squared_error")
    has_all_scores = _covers_all(sums, "negative_scores", "positive_scores")
    metrics = {
        "loss": _mean(sums, "loss"),
        "accuracy": _fraction(_mean(sums, "correct")),
        "f1": _fraction(_f1(sums)) if _covers_all(sums, "labeled") else math.nan,
        "auc": _fraction(_auc(sums)) if has_all_scores else math.nan,
        "rmse": math.sqrt(squared_error) if squared_error >= 0 else math.nan,
        "mae": _mean(sums, "absolute_error"),
    }
    return {name: value for name, value in metrics.items() if math.isfinite(value)}


def pool_metrics(records: Sequence[Mapping[str, Sequence[float]]]) -> dict[str, float]:
    """Return the metrics of several members' samples together; see `compute_metrics`."""
    metrics = compute_metrics(add_sums(records))
    if all("labeled" in record for record in records):
        return metrics
    return {name: value for name, value in metrics.items() if name not in CLASS_METRICS}


def class_samples(sums: Mapping[str, Sequence[float]]) -> int:
    """Return the number of samples in the sums per class, which lack each member's rare classes."""
    total = sum(sums.get("labeled", ()))
    return round(total) if 0 < total < math.inf else 0


def _to_array(values: Any, name: str) -> NDArray[Any]:
    if hasattr(values, "detach"):  # A tensor, possibly on a GPU or in bfloat16.
        values = values.detach().cpu()
        values = values.double() if values.is_floating_point() else values
    try:
        array = np.asarray(values)
    except TypeError, ValueError, RuntimeError:
        array = np.asarray(None)
    if array.dtype.kind not in "biuf" or not array.ndim:
        raise invalid_value(
            name,
            f"expected a tensor or an array with one row per sample, got {type(values).__name__}",
        )
    return array


def _without_unit_column(values: NDArray[Any]) -> NDArray[Any]:
    return values[:, 0] if values.shape[1:] == (1,) else values


def _mean_sums(name: str, total: float, count: int) -> MetricSums:
    """A mean has its own count, because some members may lack it."""
    return {name: [float(total), float(count)]} if math.isfinite(total) else {}


def _counts(indices: NDArray[Any], length: int) -> list[float]:
    return [float(count) for count in np.bincount(indices, minlength=length)]


def _histogram(logits: NDArray[Any], min_count: int) -> list[float]:
    """Count the logits in bins, each of which gets either none or at least `min_count`."""
    scores = np.sort(np.arcsinh(logits.clip(-LOGIT_MAX, LOGIT_MAX))) / math.asinh(LOGIT_MAX)
    if len(scores):
        starts = np.linspace(0, len(scores), len(scores) // min_count + 1).astype(np.int64)
        sizes = np.diff(starts)
        scores = np.repeat(np.add.reduceat(scores, starts[:-1]) / sizes, sizes)
    bins = ((scores + 1) / 2 * SCORE_BINS).astype(np.int64)
    return _counts(bins.clip(0, SCORE_BINS - 1), SCORE_BINS)


def _ordered_pairs(negatives: NDArray[Any], positives: NDArray[Any]) -> list[float]:
    """Return the Mann-Whitney U statistic and the number of pairs. Their ratio is the exact AUC."""
    negatives = np.sort(negatives)
    below = np.searchsorted(negatives, positives, side="left").sum()
    not_above = np.searchsorted(negatives, positives, side="right").sum()
    return [float(below + not_above) / 2, float(len(negatives) * len(positives))]


def _fraction(value: float) -> float:
    return value if 0 <= value <= 1 else math.nan


def _mean(sums: Mapping[str, Sequence[float]], name: str) -> float:
    pair = sums.get(name, ())
    return pair[0] / pair[1] if len(pair) == 2 and pair[1] > 0 else math.nan


def _covers_all(sums: Mapping[str, Sequence[float]], *names: str) -> bool:
    """Return True if these counts add up to the number of labeled samples."""
    total = sum(sum(sums.get(name, ())) for name in names)
    return list(sums.get("correct", ()))[1:] == [total]


def _f1(sums: Mapping[str, Sequence[float]]) -> float:
    columns = (sums.get(name, ()) for name in ("hits", "labeled", "predicted"))
    rows = list(zip(*columns, strict=False))
    scores = [
        2 * hits / (labeled + predicted)
        for hits, labeled, predicted in (rows[1:] if len(rows) == 2 else rows)
        if labeled + predicted > 0
    ]
    return sum(scores) / len(scores) if scores else math.nan


def _auc(sums: Mapping[str, Sequence[float]]) -> float:
    """The probability that a positive outscores a negative. A tie within a bin counts half."""
    wins = 0.0
    negatives = 0.0
    positives = 0.0
    bins = zip(sums.get("negative_scores", ()), sums.get("positive_scores", ()), strict=False)
    for negative, positive in bins:
        wins += positive * (negatives + negative / 2)
        negatives += negative
        positives += positive
    pairs = negatives * positives
    if list(sums.get("ordered_pairs", ()))[1:] == [pairs]:  # All pairs are within one member.
        return _mean(sums, "ordered_pairs")
    return wins / pairs if pairs > 0 else math.nan
