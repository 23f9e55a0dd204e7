"""Compare the model that a member gets alone with the one it gets together, on held-out examples.

The verdict uses the log loss or the squared error. Accuracy can't tell two models apart if a class
is rare.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from torch import Tensor
from torch.nn.functional import cross_entropy

CONFIDENCE = 0.95


class ComparisonVerdict(StrEnum):
    """Whether joining has given the member a better model."""

    BETTER = "better"
    PROBABLY_BETTER = "probably better"  # The score is better, but not significantly.
    NOT_BETTER = "not better"
    WORSE = "worse"


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """Several models on the same `count` examples.

    Attributes:
        metric: "log loss" or "squared error".
        gain: By how much that is lower together than alone, on average.
        margin: Half the width of the gain's 95% confidence interval. None for one example.
        scores: The metrics of each model by name. The last are "best alone" and "together".
        never_predicted: The examples' classes that are never the most likely one together.
    """

    metric: str
    count: int
    gain: float
    margin: float | None
    verdict: ComparisonVerdict
    scores: dict[str, dict[str, float]]
    never_predicted: list[int]


def compare(
    *, alone: Tensor, together: Tensor, targets: Tensor, others: Mapping[str, Tensor] | None = None
) -> Comparison:
    """Compare models' outputs for one or more examples. Float targets mean regression."""
    from scipy import stats

    gains = _losses(alone, targets) - _losses(together, targets)
    gain = float(gains.mean())
    count = len(targets)
    margin = None
    if count > 1:
        quantile = stats.t.ppf((1 + CONFIDENCE) / 2, count - 1)
        margin = float(quantile) * float(gains.std()) / math.sqrt(count)
    if margin is not None and abs(gain) > margin:
        verdict = ComparisonVerdict.BETTER if gain > 0 else ComparisonVerdict.WORSE
    else:
        verdict = ComparisonVerdict.PROBABLY_BETTER if gain > 0 else ComparisonVerdict.NOT_BETTER
    is_regression = targets.is_floating_point()
    missed = () if is_regression else set(targets.tolist()) - set(together.argmax(1).tolist())
    models = {**(others or {}), "best alone": alone, "together": together}
    return Comparison(
        metric="squared error" if is_regression else "log loss",
        count=count,
        gain=gain,
        margin=margin,
        verdict=verdict,
        scores={name: _score(outputs, targets) for name, outputs in models.items()},
        never_predicted=sorted(missed),
    )


def _losses(outputs: Tensor, targets: Tensor) -> Tensor:
    if targets.is_floating_point():
        return (outputs.double() - targets).square()
    return cross_entropy(outputs.double(), targets, reduction="none")


def _score(outputs: Tensor, targets: Tensor) -> dict[str, float]:
    """With two classes, the average precision is that of the rarer one."""
    from sklearn.metrics import average_precision_score, roc_auc_score

    loss = float(_losses(outputs, targets).mean())
    if targets.is_floating_point():
        return {"rmse": math.sqrt(loss), "mae": float((outputs - targets).abs().mean())}
    scores = {"log loss": loss, "accuracy": float((outputs.argmax(1) == targets).double().mean())}
    if outputs.shape[1] == len(set(targets.tolist())) == 2:
        rare = int(targets.bincount().argmin())
        ranking = (targets == rare).numpy(), (outputs[:, rare] - outputs[:, 1 - rare]).numpy()
        scores["auc"] = float(roc_auc_score(*ranking))
        scores["average precision"] = float(average_precision_score(*ranking))
    return scores
