"""Lead a refit: minimize the members' pooled loss over the last layer, and evaluate the result.

The method is L-BFGS from the trained layer, with a ridge toward that layer, and one gradient per
exchange. So few steps suffice only on whitened features. The leader whitens with the pooled class
means and with its *own* spread around them, so no covariance is ever sent.

Each step's layer is a candidate. The one with the lowest held-out loss is kept if it clearly beats
the trained layer, and harms no class. No sum shows the harm to a member that sends none, so there
is no refit without a `Quorum`.
"""

import math
from dataclasses import dataclass

import numpy as np

from p2pnode.learning.refit.objective import Integers
from p2pnode.learning.refit.records import Part
from p2pnode.learning.refit.totals import Totals
from p2pnode.protocols.api.refit import (
    EXCHANGES_MAX,
    LOSS_UNITS,
    NAMED_CLASSES_MAX,
    RefitOutcome,
    RefitReport,
)
from p2pnode.protocols.refit.sums import Floats, pack_coarse, unpack_coarse

RIDGE = 3.0  # Divided by the effective number of samples.
FIRST_STEP = 0.3  # Times the number of classes, with whose inverse the curvature falls.
WHITENING_SAMPLES_MAX = 512
VARIANCE_FLOOR = 0.02  # Of the mean variance, for directions in which the leader has none.
MEANS_WEIGHT = 0.5
FUTILE_EXCHANGES = 5  # A refit ends if these have gained nothing.
# If members are missing:
MEMBERS_PER_MISSING = 10
SHARE_KEPT_MIN = 0.75  # Of the samples, and of each class's share in the first exchange.

GAIN_MIN = 0.002  # In nats.
STANDARD_ERRORS = 0.5  # A few samples dominate the error, so 2 would refuse gains of six points.
# A class is dropped if its recall falls from above this to below half of that.
DROPPED_RECALL = 0.3
# A class with less than this fraction of an even share may be all that a small member has.
RARE_SHARE = 0.5
RARE_RECALL_LOSS_MAX = 0.1  # The mean over those classes.


@dataclass(frozen=True, slots=True)
class Quorum:
    """The members that have trained the model, with their samples as far as those are known."""

    members: int
    samples: int = 0

    def is_met(self, members: int, samples: float) -> bool:
        """Return True if this many can stand for all of them."""
        missing = max(2, self.members) - members
        has_most_samples = samples >= SHARE_KEPT_MIN * self.samples
        return missing <= (self.members // MEMBERS_PER_MISSING if has_most_samples else 0)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Point:
    """A change in whitened coordinates, with the value and the gradient of the objective."""

    position: Floats
    value: float
    gradient: Floats


class _Whitening:
    """Maps whitened coordinates to a change of the layer, and its gradient back."""

    def __init__(self, own: Part, totals: Totals, *, has_bias: bool) -> None:
        shares = totals.weights / totals.weights.sum()
        means = (totals.class_sums / totals.weights).T
        self._center = shares @ means if has_bias else np.zeros_like(means[0])
        self._has_bias = has_bias
        spacing = math.ceil(len(own.labels) / WHITENING_SAMPLES_MAX)
        spread = _deviations(own.features[::spacing], own.labels[::spacing])
        between = (means - self._center) * math.sqrt(MEANS_WEIGHT / len(means))
        variance = (np.square(spread).sum() or np.square(between).sum()) / spread.shape[1]
        floor = VARIANCE_FLOOR * float(variance) or 1.0
        _, deviations, self._axes = np.linalg.svd(np.vstack([spread, between]), full_matrices=False)
        self._scale = 1 / math.sqrt(floor)
        self._corrections = (1 / np.sqrt(np.square(deviations) + floor) - self._scale)[:, None]
        self._columns = np.sqrt(2 / (1 + len(shares) * shares))  # A rare class has less curvature.

    def change_at(self, position: Floats) -> Floats:
        matrix = self._whiten(position[:-1])
        bias = position[-1] * self._has_bias - self._center @ matrix
        result: Floats = np.vstack([matrix, bias]) * self._columns
        return result

    def gradient_of(self, gradient: Floats) -> Floats:
        matrix = self._whiten(gradient[:-1] - np.outer(self._center, gradient[-1]))
        result: Floats = np.vstack([matrix, gradient[-1] * self._has_bias]) * self._columns
        return result

    def _whiten(self, matrix: Floats) -> Floats:
        correction: Floats = self._axes.T @ (self._corrections * (self._axes @ matrix))
        return self._scale * matrix + correction


def _deviations(features: Floats, labels: Integers) -> Floats:
    """Return rows whose Gram matrix is the covariance within the classes."""
    deviations = features.copy()
    for label in np.unique(labels):
        deviations[labels == label] -= features[labels == label].mean(0)
    return deviations / math.sqrt(len(labels))


class Solver:
    """The leader's state in one refit.

    Args:
        own: The leader's fitted samples.
        first: The totals of the first exchange.
        quorum: Whose sums are needed.
        has_bias: Whether the layer's bias may change.
        relative_gain_min: The fraction of the held-out loss that a layer must save.
        exchanges: How many it has taken to get `first`.
    """

    def __init__(
        self,
        own: Part,
        first: Totals,
        quorum: Quorum,
        *,
        has_bias: bool,
        relative_gain_min: float = 0.0,
        exchanges: int = 1,
    ) -> None:
        self._first = first
        self._quorum = quorum
        self._members = round(first.members)
        self._lacks_members = not quorum.is_met(self._members, float(first.weights.sum()))
        self._relative_gain_min = relative_gain_min
        self._exchanges = exchanges
        self._lacking = np.flatnonzero(~((first.weights > 0) & (first.held_out_weights > 0)))
        self._best: tuple[Totals, Floats] | None = None
        self._harmed: Integers = np.zeros(0, np.intp)
        self._has_gained = False
        self._is_over = self._lacks_members or len(self._lacking) > 0
        if self._is_over:
            return
        self._whitening = _Whitening(own, first, has_bias=has_bias)
        self._ridge = RIDGE * first.squared_weights / float(first.weights.sum()) ** 2
        self._point = self._point_at(np.zeros_like(first.gradient), first)
        self._memory: list[tuple[Floats, Floats]] = []  # Steps, and their changes of the gradient.
        self._step_size = 1.0

    def ask(self) -> bytes:
        """Return the next question, or nothing if the refit is over."""
        if self._is_over:
            return b""
        self._position = self._point.position - self._step_size * self._direction()
        question = pack_coarse(self._whitening.change_at(self._position).ravel())
        self._change = unpack_coarse(question).reshape(self._position.shape)
        return question

    def update(self, totals: Totals) -> None:
        """Take the answer to the last question."""
        if self._is_over:
            return
        self._exchanges += 1
        if not self._is_representative(totals):
            self._members = round(totals.members) if self._best is None else self._members
            self._lacks_members = self._best is None
            self._is_over = True
            return
        self._evaluate(totals)
        trial = self._point_at(self._position, totals)
        step = trial.position - self._point.position
        curvature = trial.gradient - self._point.gradient
        if np.vdot(step, curvature) > 0:
            self._memory.append((step, curvature))
        if trial.value < self._point.value:
            self._point = trial
            self._step_size = 1.0
        else:
            self._step_size /= 2
        is_futile = self._exchanges >= FUTILE_EXCHANGES and not self._has_gained
        self._is_over = is_futile or self._exchanges >= EXCHANGES_MAX

    def conclude(self) -> tuple[RefitReport, Floats | None]:
        """Return what the refit has found, and the change of the layer if it is kept."""
        members = self._members
        if self._lacks_members:
            return RefitReport(RefitOutcome.LACKS_MEMBERS, members), None
        if len(self._lacking):
            classes = _named(self._lacking)
            return RefitReport(RefitOutcome.LACKS_CLASSES, members, classes=classes), None
        if self._best is None:
            loss = _in_units(self._first.held_out_loss, self._first)
            outcome = RefitOutcome.HARMS_CLASSES if len(self._harmed) else RefitOutcome.NO_GAIN
            return RefitReport(outcome, members, loss, loss, _named(self._harmed)), None
        totals, change = self._best
        before = _in_units(totals.held_out_loss, totals)
        after = _in_units(totals.held_out_loss - totals.gain, totals)
        return RefitReport(RefitOutcome.KEPT, members, before, after), change

    @property
    def accuracy(self) -> float:
        """Of the layer that `conclude` has chosen, on the held-out samples."""
        totals = self._first if self._best is None else self._best[0]
        return float(totals.hits_after.sum() / totals.held_out_weights.sum())

    def _point_at(self, position: Floats, totals: Totals) -> _Point:
        weight = float(totals.weights.sum())
        gradient = self._whitening.gradient_of(totals.gradient / weight)
        return _Point(
            position=position,
            value=self._ridge * float(np.vdot(position, position)) - totals.fitted_gain / weight,
            gradient=gradient + 2 * self._ridge * position,
        )

    def _direction(self) -> Floats:
        """The two-loop recursion of L-BFGS."""
        direction: Floats = self._point.gradient.copy()
        if not self._memory:
            return direction * (FIRST_STEP * len(self._first.weights))
        factors = []
        for step, curvature in reversed(self._memory):
            factors.append(np.vdot(step, direction) / np.vdot(step, curvature))
            direction -= factors[-1] * curvature
        step, curvature = self._memory[-1]
        direction *= np.vdot(step, curvature) / np.vdot(curvature, curvature)
        for step, curvature in self._memory:
            correction = np.vdot(curvature, direction) / np.vdot(step, curvature)
            direction += (factors.pop() - correction) * step
        return direction

    def _is_representative(self, totals: Totals) -> bool:
        """A few members less hardly change a large swarm's sums."""
        first = self._first.weights
        least = SHARE_KEPT_MIN * first / first.sum() * totals.weights.sum()
        has_classes = (totals.weights >= least).all() and (totals.held_out_weights > 0).all()
        has_quorum = self._quorum.is_met(round(totals.members), float(totals.weights.sum()))
        return bool(has_classes) and has_quorum

    def _evaluate(self, totals: Totals) -> None:
        self._has_gained |= totals.gain > 0
        gain_min = max(
            GAIN_MIN * float(totals.held_out_weights.sum()),
            STANDARD_ERRORS * math.sqrt(abs(totals.squared_gains)),
            self._relative_gain_min * totals.held_out_loss,
        )
        is_best = self._best is None or _mean_gain(totals) > _mean_gain(self._best[0])
        if totals.gain < gain_min or not is_best:
            return
        self._harmed = _harmed_classes(totals)
        if not len(self._harmed):
            self._best = (totals, self._change)


def _harmed_classes(totals: Totals) -> Integers:
    before = totals.hits_before / totals.held_out_weights
    after = totals.hits_after / totals.held_out_weights
    is_harmed = (before >= DROPPED_RECALL) & (after < DROPPED_RECALL / 2)
    is_rare = totals.weights < RARE_SHARE * totals.weights.mean()
    if is_rare.any() and (before - after)[is_rare].mean() > RARE_RECALL_LOSS_MAX:
        is_harmed |= is_rare & (after < before)
    return np.flatnonzero(is_harmed)


def _mean_gain(totals: Totals) -> float:
    return totals.gain / float(totals.held_out_weights.sum())


def _in_units(loss: float, totals: Totals) -> int:
    mean = loss / float(totals.held_out_weights.sum())
    return round(LOSS_UNITS * min(1e6, max(0.0, mean)))


def _named(classes: Integers) -> tuple[int, ...]:
    return tuple(classes[:NAMED_CLASSES_MAX].tolist())
