"""Keep the metrics that a training loop reports, for its node."""

import math
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from p2pnode.ipc.messages import Evaluation
from p2pnode.notices import notify, printable
from p2pnode.protocols.records.statistics import Statistics

# Each row of the node's history holds all metrics.
METRICS_MAX = 64
NAME_LENGTH_MAX = 100
PERCENT = 100


class ReportedMetrics:
    """The latest value of each metric.

    Attributes:
        values: By name. The mapping is replaced and never changed, so any thread may read it.
    """

    def __init__(self) -> None:
        self.values: Mapping[str, float] = {}
        self._evaluated_loss = math.nan
        self._statistics = Statistics(count=0)
        self._skipped: set[str] = set()

    def update(self, metrics: Mapping[str, Any]) -> None:
        """Record numbers, and tensors of one element. Anything else is reported once."""
        values = dict(self.values)
        for key, value in metrics.items():
            name = printable(str(key))[:NAME_LENGTH_MAX]
            number = _to_number(value)
            if number is None:
                self._skip(
                    name, "it is not a single number", "report each value under its own name"
                )
            elif name in values or len(values) < METRICS_MAX:
                values[name] = number
            else:
                self._skip(name, f"the limit is {METRICS_MAX} metrics", "report fewer")
        self.values = values

    def update_loss(self, loss: float) -> None:
        """Record the result of the loop's `evaluate`, which counts unless it reports a loss."""
        self._evaluated_loss = loss

    def update_statistics(self, statistics: Statistics) -> None:
        """Record the sums that members may pool."""
        self._statistics = statistics

    def evaluation(self) -> Evaluation:
        """Return all metrics. A loss and an accuracy among them also count as the node's own."""
        values = self.values
        accuracy = _to_fraction(_find(values, "accuracy"))
        loss = _find(values, "loss", default=self._evaluated_loss)
        statistics = self._statistics
        result = Evaluation(loss, accuracy, None, statistics.count, 0.0, model=statistics.about)
        sums = statistics.to_dict()
        return replace(result, reported=tuple(values.items()), sums=tuple(sums.items()))

    def _skip(self, name: str, reason: str, hint: str) -> None:
        if reason not in self._skipped:
            self._skipped.add(reason)
            notify(f"the metric '{name}' is not shown, because {reason}", hint)


def _to_number(value: Any) -> float | None:
    try:
        return float(value.item() if hasattr(value, "item") else value)
    except TypeError, ValueError, RuntimeError, OverflowError:
        return None


def _find(metrics: Mapping[str, float], name: str, *, default: float = math.nan) -> float:
    """Return the metric `name` or a variant such as `val_loss`, but no training metric."""
    keys = [key for key in metrics if re.fullmatch(rf"(?!train)(.*[_/])?{name}", key)]
    return metrics[min(keys, key=len)] if keys else default


def _to_fraction(accuracy: float) -> float:
    """Return an accuracy between 0 and 1, or NaN. A value above 1 is taken as a percentage."""
    fraction = accuracy / PERCENT if accuracy > 1 else accuracy
    return fraction if 0 <= fraction <= 1 else math.nan
