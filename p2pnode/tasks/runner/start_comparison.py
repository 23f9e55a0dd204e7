"""Notice a shared model that stays clearly worse than the run's initial weights."""

import math

from p2pnode.learning.scoring.scorer import STANDARD_ERRORS
from p2pnode.tasks.evaluation import Score
from p2pnode.tasks.task import Metric

LOSS_INCREASE_MIN = 0.1  # Relative to the initial loss.
ACCURACY_LOSS_MIN = 0.03
EVALUATIONS_MIN = 3  # In a row, because the first entries of members with other data pull apart.


class StartComparison:
    """Compares a series of evaluations with that of the initial weights, on the same data."""

    def __init__(self, initial: Score, metric: Metric) -> None:
        self._initial_loss, self._initial_metric = initial
        self._metric = metric
        self._worse_evaluations = 0

    def update(self, score: Score, *, samples: int) -> str:
        """Record an evaluation. Return both figures if the model is worse, or an empty string."""
        figures = self._compare(*score, samples=samples)
        self._worse_evaluations = self._worse_evaluations + 1 if figures else 0
        return figures if self._worse_evaluations >= EVALUATIONS_MIN else ""

    def _compare(self, loss: float, value: float | None, *, samples: int) -> str:
        metric = self._metric
        initial = self._initial_metric
        if value is None or initial is None or not metric.percent or metric.lower_is_better:
            limit = self._initial_loss + LOSS_INCREASE_MIN * abs(self._initial_loss)
            is_worse = math.isfinite(limit) and not loss <= limit
            return f"loss {loss:.3g} against {self._initial_loss:.3g}" if is_worse else ""
        error = math.sqrt(max(0.0, initial * (1 - initial)) / samples)
        if initial - value <= max(ACCURACY_LOSS_MIN, STANDARD_ERRORS * error):
            return ""
        if loss < self._initial_loss:
            return ""  # An untrained model may have guessed this node's most frequent class.
        return f"{metric.name} {100 * value:.1f} % against {100 * initial:.1f} %"
