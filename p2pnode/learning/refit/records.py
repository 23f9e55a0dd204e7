"""One member's samples for one refit, and the sums that it sends of them.

No sum singles a record out. A class needs five distinct records to take part, and five more to be
held out. A column of the gradient may still be dominated by the few records that the layer gets
wrong. It then gets as much noise as the missing records would have added. Every column gets a
little noise, so that the columns don't span the features exactly.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from hashlib import sha256

import numpy as np
from numpy.typing import NDArray

from p2pnode.learning.refit.census import ClassScores
from p2pnode.learning.refit.objective import (
    Doubles,
    Integers,
    Objective,
    log_softmax,
    smoothed_targets,
    with_two_classes,
)
from p2pnode.learning.refit.totals import Totals
from p2pnode.protocols.refit.sums import Floats

RECORDS_MIN = 5
HELD_OUT_FRACTION = 0.2
NOISE_RECORDS_MIN = 0.1  # The variance of the least noise, in records.
DUPLICATE_TOLERANCE = 1e-4  # Relative to the spread of the features.


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """Some samples. `logits` are those of the trained layer, and `targets` the smoothed labels."""

    features: Floats
    logits: Floats
    labels: Integers
    targets: Floats
    weights: Floats

    def evaluate(self, change: Floats | None) -> tuple[Floats, Floats]:
        """Return the samples' log probabilities and losses, with a change of the layer."""
        logits = self.logits
        if change is not None:
            logits = logits + self.features @ change[:-1] + change[-1]
        log_probabilities = log_softmax(logits)
        return log_probabilities, -(self.targets * log_probabilities).sum(1)

    def reweighted(self, factors: Floats | None) -> Part:
        """Return the samples with a factor for each class's weights, if there are any."""
        if factors is None:
            return self
        return replace(self, weights=self.weights * factors[self.labels])

    def sum_by_class(self, values: Floats | NDArray[np.bool] | float = 1.0) -> Floats:
        """Return the weighted sum of `values` for each class."""
        sums = np.bincount(self.labels, self.weights * values, self.logits.shape[1])
        return sums.astype(np.float32)


class Records:
    """The samples that are fitted, and those that are held out. Both may be empty.

    Args:
        features: A row for each observed sample.
        logits: The trained layer's outputs for them.
        objective: Their labels and their loss.
        is_validation: Marks those from validation data.
        samples: The member's averaging weight.
    """

    def __init__(
        self,
        features: Floats,
        logits: Floats,
        objective: Objective,
        *,
        is_validation: NDArray[np.bool],
        samples: int,
    ) -> None:
        logits = with_two_classes(logits)
        is_usable = (objective.labels >= 0) & np.isfinite(logits).all(1)
        labels = np.where(is_usable, objective.labels, -1)
        self._secret = sha256(features.tobytes()).digest()
        copies = _count_copies(features, labels, is_validation)
        counts = np.bincount(labels[is_usable & ~is_validation], minlength=logits.shape[1])
        class_weights = counts * objective.class_weights
        class_weights *= samples / (class_weights.sum() or 1.0)

        def make_part(rows: Integers) -> Part:
            totals = np.bincount(labels[rows], copies[rows], len(class_weights))
            weights = copies[rows] * class_weights[labels[rows]] / totals[labels[rows]]
            return Part(
                features=features[rows],
                logits=logits[rows],
                labels=labels[rows],
                targets=smoothed_targets(labels[rows], len(class_weights), objective.smoothing),
                weights=weights.astype(np.float32),
            )

        fitted, held_out = _split(np.where(copies > 0, labels, -1), is_validation, self._rng(b""))
        self.fitted = make_part(fitted)
        self._held_out = make_part(held_out)
        self._variance = float(self.fitted.features.var(0).mean()) if len(fitted) else 0.0
        _, self._fitted_losses = self.fitted.evaluate(None)
        predictions, self._held_out_losses = self._held_out.evaluate(None)
        self._is_hit = predictions.argmax(1) == self._held_out.labels

    def score_classes(self) -> ClassScores:
        """Return the scores of the model as it is."""
        sum_by_class = self._held_out.sum_by_class
        losses = sum_by_class(self._held_out_losses)
        return ClassScores(sum_by_class(), losses, sum_by_class(self._is_hit))

    def measure(self, change: Floats | None, factors: Floats | None = None) -> Totals:
        """Return this member's sums for a `Question`, or without one for the first exchange."""
        fitted = self.fitted.reweighted(factors)
        held_out = self._held_out.reweighted(factors)
        rng = self._rng(b"first" if change is None else change.tobytes() + fitted.weights.tobytes())
        log_probabilities, fitted_losses = fitted.evaluate(change)
        errors = (np.exp(log_probabilities) - fitted.targets) * fitted.weights[:, None]
        class_sums = np.zeros((0, errors.shape[1]), np.float32)
        if change is None:
            memberships = smoothed_targets(fitted.labels, errors.shape[1], 0.0)
            class_sums = self._covered_sum(memberships * fitted.weights[:, None], rng)
        predictions, held_out_losses = held_out.evaluate(change)
        gains = held_out.weights * (self._held_out_losses - held_out_losses)
        return Totals(
            members=1.0,
            squared_weights=float(fitted.weights @ fitted.weights),
            fitted_gain=float(fitted.weights @ (self._fitted_losses - fitted_losses)),
            held_out_loss=float(held_out.weights @ self._held_out_losses),
            gain=float(gains.sum()),
            squared_gains=float(gains @ gains),
            weights=fitted.sum_by_class(),
            held_out_weights=held_out.sum_by_class(),
            hits_before=held_out.sum_by_class(self._is_hit),
            hits_after=held_out.sum_by_class(predictions.argmax(1) == held_out.labels),
            gradient=np.vstack([self._covered_sum(errors, rng), errors.sum(0)]),
            class_sums=class_sums,
        )

    def _covered_sum(self, factors: Floats, rng: np.random.Generator) -> Floats:
        """Return a sum of the features for each column of `factors`, with its noise."""
        squares = np.square(factors)
        largest = squares.max(0)
        missing = np.maximum(NOISE_RECORDS_MIN * largest, RECORDS_MIN * largest - squares.sum(0))
        sums = self.fitted.features.T @ factors
        noise = rng.standard_normal(sums.shape, np.float32)
        result: Floats = sums + noise * np.sqrt(self._variance * missing)
        return result

    def _rng(self, question: bytes) -> np.random.Generator:
        """Peers can't predict these numbers, and a repeated question gets the same noise."""
        return np.random.default_rng(int.from_bytes(sha256(self._secret + question).digest()))


def _count_copies(features: Floats, labels: Integers, is_validation: NDArray[np.bool]) -> Doubles:
    """Return how often each record occurs at its first row, and 0 at its other rows."""
    directions = np.random.default_rng(0).standard_normal((features.shape[1], 2), np.float32)
    keys = np.where(labels[:, None] >= 0, np.nan_to_num(features) @ directions, 0.0)
    keys = np.round(keys / (DUPLICATE_TOLERANCE * keys.std() or 1.0))
    columns = np.column_stack([keys, labels, is_validation])
    _, first_rows, counts = np.unique(columns, axis=0, return_index=True, return_counts=True)
    copies = np.zeros(len(labels))
    copies[first_rows] = counts
    return copies


def _split(
    labels: Integers, is_validation: NDArray[np.bool], rng: np.random.Generator
) -> tuple[Integers, Integers]:
    """Return the rows to fit, and those to hold out. Rows with the label -1 are in neither."""
    fitted: list[Integers] = []
    held_out: list[Integers] = []
    for label in np.unique(labels[labels >= 0]):
        rows = rng.permutation(np.flatnonzero((labels == label) & ~is_validation))
        validation = np.flatnonzero((labels == label) & is_validation)
        if len(rows) < RECORDS_MIN:
            continue
        if len(validation) >= RECORDS_MIN:
            held_out.append(validation)
        elif len(rows) >= 2 * RECORDS_MIN:
            count = max(RECORDS_MIN, int(HELD_OUT_FRACTION * len(rows)))
            held_out.append(rows[:count])
            rows = rows[count:]
        fitted.append(rows)
    return _joined(fitted), _joined(held_out)


def _joined(parts: Sequence[Integers]) -> Integers:
    return np.concatenate([np.zeros(0, np.intp), *parts])
