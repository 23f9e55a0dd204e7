"""Summarize how a member's classes look to the model, and find labels that differ between members.

A *summary* has the mean direction of the last layer's inputs for each class, projected to a few
dimensions. Two members' classes *mismatch* if they are each other's nearest, have different labels,
and are much nearer than the classes with equal labels. A wrong order moves at least two labels, so
it takes two mismatches for a *conflict*.

Disjoint classes have no common label, so they can't conflict. Data of another kind, such as rotated
images, are far from every class, so no class is much nearer than another.
"""

from collections.abc import Mapping, Set
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

DIMENSIONS = 32
CLASSES_MAX = 128
SAMPLES_MIN = 5  # Of a class. Fewer would be noisy, and would reveal single samples.
CODE_MAX = 127
ROUNDING_ERROR = 0.02  # Of the distance between two encoded directions.

_CLASS = np.dtype([("label", "u1"), ("error", "<f2"), ("direction", "i1", DIMENSIONS)])
SUMMARY_BYTES_MAX = CLASSES_MAX * _CLASS.itemsize

Floats = NDArray[np.float64]


class Mismatch(NamedTuple):
    """One member's class `label` looks like the other member's class `other_label`.

    Attributes:
        ratio: How much nearer they are than the classes with the same label.
    """

    ratio: float
    label: int
    other_label: int


@dataclass(frozen=True, slots=True, eq=False)
class Summary:
    """A decoded summary.

    Attributes:
        labels: The classes with enough samples, in ascending order.
        directions: Their unit vectors. Shape (classes, `DIMENSIONS`).
        errors: The standard error of each.
    """

    labels: list[int]
    directions: Floats
    errors: Floats


def encode_summary(counts: Floats, sums: Floats, squares: Floats) -> bytes:
    """Return the summary of some samples, or nothing if no class has enough.

    Args:
        counts: The samples of each class. Shape (classes,).
        sums: The sum of their features. Shape (classes, at most `DIMENSIONS`).
        squares: The sum of their features' squared norms. Shape (classes,).
    """
    labels = np.flatnonzero(counts >= SAMPLES_MIN)
    if not (np.isfinite(sums).all() and np.isfinite(squares).all()):
        return b""
    samples = counts[labels]
    means = sums[labels] / samples[:, None]
    variances = (squares[labels] / samples - (means**2).sum(1)).clip(0) / (samples - 1)
    if len(counts) == len(labels) == 2:  # Only the direction from one to the other is telling.
        means = means - means.mean(0)
        # Twice the true error, because the second mismatch then only mirrors the first.
        variances = np.full(2, variances.sum())
    lengths = np.linalg.norm(means, axis=1) + 1e-30
    classes = np.zeros(len(labels), _CLASS)
    classes["label"] = labels
    classes["error"] = np.minimum(np.sqrt(variances) / lengths, 2.0)
    classes["direction"][:, : means.shape[1]] = np.rint(CODE_MAX * means / lengths[:, None])
    return classes.tobytes()


def decode_summary(data: bytes) -> Summary:
    """Decode a peer's summary. Raises `ValueError`."""
    classes = np.frombuffer(data, _CLASS)
    labels = classes["label"].tolist()
    if not labels or labels != sorted(set(labels)) or not np.isfinite(classes["error"]).all():
        raise ValueError("expected distinct classes with finite errors")
    return Summary(labels, classes["direction"] / CODE_MAX, classes["error"].astype(np.float64))


def find_mismatches(own: Summary, other: Summary) -> list[Mismatch]:
    """Return the mutual nearest neighbors whose labels differ, the clearest first."""
    lengths = (own.directions**2).sum(1)[:, None] + (other.directions**2).sum(1)
    distances = np.sqrt((lengths - 2 * own.directions @ other.directions.T).clip(0))
    columns = {label: column for column, label in enumerate(other.labels)}
    same_label = {
        label: distances[row, columns[label]]
        for row, label in enumerate(own.labels)
        if label in columns
    }
    nearest_rows = distances.argmin(0)
    mismatches = []
    for row, column in enumerate(distances.argmin(1)):
        labels = (own.labels[row], other.labels[column])
        rivals = [same_label[label] for label in labels if label in same_label]
        if labels[0] != labels[1] and nearest_rows[column] == row and rivals:
            noise = max(ROUNDING_ERROR, np.hypot(own.errors[row], other.errors[column]))
            ratio = min(rivals) / max(noise, distances[row, column])
            mismatches.append(Mismatch(float(ratio), *labels))
    return sorted(mismatches, reverse=True)


def find_outvoted[T](opponents: Mapping[T, Set[T]]) -> set[T]:
    """Return the members with at least two opponents, who each have fewer."""
    return {
        member
        for member, others in opponents.items()
        if len(others) >= 2 and all(len(opponents[other]) < len(others) for other in others)
    }
