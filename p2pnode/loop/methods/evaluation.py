"""Reduce a training loop's predictions to the sums that members pool."""

from dataclasses import dataclass
from typing import Any

from p2pnode.errors import invalid_value
from p2pnode.status.metric_sums import MetricSums, Predictions, compute_metrics, loss_sums


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalEvaluation:
    """One evaluation on `count` samples. `metrics` include the rare classes that `sums` lack."""

    count: int
    sums: MetricSums
    metrics: dict[str, float]

    @classmethod
    def of(cls, outputs: Any, targets: Any, *, loss: Any, count: int | None) -> LocalEvaluation:
        """See `Swarm.report_evaluation`. Raises `ConfigError`."""
        if outputs is None and targets is None:
            if loss is None or not isinstance(count, int):
                raise invalid_value("count", "pass outputs and targets, or else loss and count")
            sums = loss_sums(_to_float(loss), count)
            return cls(count=count, sums=sums, metrics=compute_metrics(sums))
        if count is not None:
            raise invalid_value("count", "it follows from the targets, so leave it out")
        predictions = Predictions.of(outputs, targets)
        losses = {} if loss is None else loss_sums(_to_float(loss), len(predictions))
        return cls(
            count=len(predictions),
            sums=losses | predictions.sums(),
            metrics=compute_metrics(losses | predictions.sums(min_count=1)),
        )


def _to_float(loss: Any) -> float:
    try:
        return float(loss.item() if hasattr(loss, "item") else loss)
    except TypeError, ValueError, RuntimeError:
        raise invalid_value("loss", "expected the mean loss, as a single number") from None
