"""The evaluation of one model."""

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Score:
    """How well a model does on the test data.

    Attributes:
        loss: The mean loss.
        metric: The task's metric, or the loss if it has none.
        others: Further values by name: those of a metric that has several, a backdoor's success
            rate ("backdoor"), and the spent privacy budget ("epsilon").
    """

    loss: float
    metric: float
    others: Mapping[str, float] = field(default_factory=dict)
