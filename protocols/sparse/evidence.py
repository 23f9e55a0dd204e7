"""The measurements by which a node decides that peers harm it.

Both are lower confidence bounds, so a small sample needs a larger difference:

* **Harm**: the fraction of this node's own model's progress that the shared model lacks on
  validation data. It is zero if the shared model is about as accurate, or only expects other class
  frequencies.
* **Benefit**: how much further the training loss falls without some peers than it would with them.

Neither is enough on its own. Harm also arises if the shared model lags behind on a slow link, or
has more to learn than this node's data. A benefit also arises if a node overfits when it is left
alone.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from itertools import pairwise
from statistics import median

from torch import Tensor

from p2pnode.protocols.api.jobs import Figures

STANDARD_ERRORS = 2.0  # A difference counts only beyond this many.
MIN_PROGRESS = 0.1  # As a fraction of the untrained loss. Less progress counts as this much.
# The adjustment of a `LossComparison` leaves a fifth or less of a difference that stems from other
# class frequencies, and nearly all of one that stems from wrong labels or inputs.
OFFSET_REMAINDER_MAX = 1 / 3

# A period lasts an eighth of the steps so far, within these limits.
PERIOD_DIVISOR = 8
PERIOD_STEPS_MIN = 40
PERIOD_STEPS_MAX = 400
PERIOD_ROUNDS_MIN = 2
NOISE_ROUNDS = 12  # The noise of a round's loss is estimated from this many rounds.
_MEDIAN_DIFFERENCE = 0.954  # Median absolute difference of two independent standard normals.


@dataclass(frozen=True, slots=True, kw_only=True)
class LossComparison:
    """The losses of a node's own model and of a shared model, on the same validation data.

    Attributes:
        figures: What the user is shown.
        untrained_loss: The loss of the initial weights.
        own_loss: The loss of this node's own model.
        shared_loss: The loss of the shared model.
        adjusted_loss: The shared model's loss after its mean output was moved to that of this
            node's own model, if that is lower. Other class frequencies are then no disadvantage.
        standard_error: Of `adjusted_loss - own_loss`, or 0 if it is unknown.
        is_as_accurate: True if the shared model is not significantly less accurate.
    """

    figures: Figures
    untrained_loss: float
    own_loss: float
    shared_loss: float
    adjusted_loss: float
    standard_error: float = 0.0
    is_as_accurate: bool = False

    @property
    def is_meaningful(self) -> bool:
        """False if even this node's own models have no finite loss."""
        return math.isfinite(self.own_loss) and math.isfinite(self.untrained_loss)

    @property
    def estimated_loss_of_progress(self) -> float:
        """The fraction of this node's own model's progress that the adjusted shared model lacks."""
        return self._lacks(0.0)

    @property
    def is_due_to_offset(self) -> bool:
        """True if the adjustment removes most of the difference."""
        remainder = self.adjusted_loss - self.own_loss
        return remainder < OFFSET_REMAINDER_MAX * (self.shared_loss - self.own_loss)

    @property
    def harm(self) -> float:
        """See the module docstring."""
        return 0.0 if self.is_as_accurate else self.harm_by_loss

    @property
    def harm_by_loss(self) -> float:
        """Like `harm`, but whatever the accuracy. The loss shows much smaller changes."""
        if self.is_due_to_offset:
            return 0.0
        margin = STANDARD_ERRORS * self.standard_error
        harm = self._lacks(margin)
        if self.own_loss > self.untrained_loss:
            # This node's own model has overfitted, and that part of the loss is not the peers'
            # fault.
            scale = max(self.own_loss - self.untrained_loss, _progress_min(self.untrained_loss))
            return min(harm, (self.adjusted_loss - margin - self.own_loss) / scale)
        return harm

    def _lacks(self, margin: float) -> float:
        if not self.is_meaningful:
            return 0.0
        if not math.isfinite(self.adjusted_loss):
            return math.inf
        return progress_lost(self.untrained_loss, self.own_loss, self.adjusted_loss - margin)


def progress_lost(untrained_loss: float, own_loss: float, other_loss: float) -> float:
    """Return the fraction of a model's drop in loss that another model lacks.

    If the first model is worse than the untrained model, the untrained loss is the baseline.
    """
    progress = untrained_loss - own_loss
    lost = other_loss - min(own_loss, untrained_loss)
    if not math.isfinite(lost):
        return 0.0
    return lost / max(progress, _progress_min(untrained_loss))


def _progress_min(untrained_loss: float) -> float:
    return max(MIN_PROGRESS * abs(untrained_loss), 1e-9)


class Evidence:
    """Measurements of models besides the training loss. This base class provides none.

    Models are flat parameter vectors. The methods leave them and the local model unchanged.
    """

    @property
    def can_compare(self) -> bool:
        """True if the node has validation data."""
        return False

    @property
    def is_affordable(self) -> bool:
        """False while comparisons have taken so much time that a routine check should wait."""
        return True

    @property
    def memorization(self) -> float:
        """How far a trial may lower the loss by overfitting, as a fraction of the untrained
        loss.
        """
        return 0.0

    def cancelled_descent(self) -> float | None:
        """Return how fast the loss would fall per step without the control variate, if known."""
        return None

    def compare(self, own: Tensor, shared: Tensor) -> LossComparison | None:
        """Evaluate two models on the validation data, or return None if that fails."""
        return None

    def differ_by_offset(self, first: Tensor, second: Tensor) -> bool | None:
        """Return True if two models differ mainly in the class frequencies that they expect.

        This is called only without validation data. The result is None if it is unknown.
        """
        return None


@dataclass(frozen=True, slots=True)
class Period:
    """The mean training loss of some consecutive rounds, and its standard error."""

    loss: float
    standard_error: float

    def exceeds(self, other: Period) -> float:
        """Return a lower confidence bound on how much higher this loss is than the other."""
        error = math.hypot(self.standard_error, other.standard_error)
        return self.loss - other.loss - STANDARD_ERRORS * error


@dataclass(frozen=True, slots=True)
class Baseline:
    """The training loss before a trial.

    Attributes:
        period: The last period with all peers.
        trend: How far the loss had fallen in that period. It would have kept falling anyway.
        rise: How far the loss had risen in that period instead.
    """

    period: Period
    trend: float
    rise: float

    def benefit(self, later: Period) -> float:
        """See the module docstring. The unit is that of the loss."""
        return self.period.exceeds(later) - self.trend


def period_steps(total_steps: int) -> int:
    """Return the least number of steps in a period, after this many steps of training."""
    return min(PERIOD_STEPS_MAX, max(PERIOD_STEPS_MIN, total_steps // PERIOD_DIVISOR))


class LossHistory:
    """Groups the training losses of rounds into periods."""

    def __init__(self) -> None:
        self._periods: deque[Period] = deque(maxlen=2)
        self._recent_losses: deque[float] = deque(maxlen=NOISE_ROUNDS)
        self._loss_sum = 0.0  # Over the steps of the current period.
        self._steps = 0
        self._rounds = 0

    @property
    def baseline(self) -> Baseline | None:
        """The last period and its trend, or None before there are two periods."""
        if len(self._periods) < 2:
            return None
        earlier, last = self._periods
        fall = earlier.loss - last.loss
        return Baseline(last, trend=max(0.0, fall), rise=max(0.0, -fall))

    def add(self, loss: float, *, steps: int, total_steps: int) -> Period | None:
        """Record a round's mean loss, and return the period that it completes, if any."""
        self._recent_losses.append(loss)
        self._loss_sum += loss * steps
        self._steps += steps
        self._rounds += 1
        if self._steps < period_steps(total_steps) or self._rounds < PERIOD_ROUNDS_MIN:
            return None
        # Differences between neighbors are hardly affected by a trend.
        differences = [abs(second - first) for first, second in pairwise(self._recent_losses)]
        deviation = median(differences) / _MEDIAN_DIFFERENCE
        period = Period(self._loss_sum / self._steps, deviation / math.sqrt(self._rounds))
        self._periods.append(period)
        self._loss_sum = 0.0
        self._steps = 0
        self._rounds = 0
        return period
