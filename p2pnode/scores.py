"""The figures of one evaluation, which travel from the trainer to the node's status."""

import math
from dataclasses import KW_ONLY, dataclass, fields


@dataclass(frozen=True, slots=True)
class Scores:
    """Means over a node's test data. A value is None if it was not computed.

    Attributes:
        test_loss: Loss of the shared model.
        test_metric: The task's metric for the shared model.
        alone_metric: Metric of the copy that trains without exchange.
        local_metric: Metric of the local model, if that differs from the shared model.
    """

    test_loss: float | None
    test_metric: float | None
    alone_metric: float | None
    _: KW_ONLY
    local_metric: float | None = None


NO_SCORES = Scores(test_loss=None, test_metric=None, alone_metric=None)


def finite_scores(scores: Scores) -> Scores:
    """Return only the fields of `Scores`, with None for each value that is not finite."""
    values = {spec.name: finite_or_none(getattr(scores, spec.name)) for spec in fields(Scores)}
    return Scores(**values)


def finite_or_none(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None
