"""Format the result of `p2pnode train`."""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from p2pnode.cli.render import UNKNOWN, plain
from p2pnode.notices import printable
from p2pnode.recipes.comparison import Comparison, ComparisonVerdict
from p2pnode.recipes.result import EvaluationRow
from p2pnode.recipes.table import quote_all

METRICS = ("accuracy", "f1", "auc", "rmse", "mae", "loss")


def describe_scores(scores: Sequence[EvaluationRow]) -> str:
    """Return a table of the shared model's metrics."""
    metrics = [name for name in METRICS if any(name in score.metrics for score in scores)]
    rows = [
        [
            printable(score.name),
            f"{score.count:,}",
            *(_cell(name, score.metrics) for name in metrics),
        ]
        for score in scores
    ]
    lines = plain(["data", "examples", *metrics], rows)
    if "auc" in metrics and len(scores) > 1:
        lines.append("the pooled auc is approximate")
    return "\n  ".join(["the shared model on held-out examples:", *lines])


def describe_comparison(
    comparison: Comparison, alone: Path, *, classes: Sequence[str], new_classes: list[str]
) -> str:
    """Return the member's scores alone and together, and what follows from them."""
    command = f"p2pnode predict {shlex.quote(str(alone))}"
    verdicts = {
        ComparisonVerdict.BETTER: "joining helped on your data",
        ComparisonVerdict.PROBABLY_BETTER: "joining brought no clear gain: it could be chance",
        ComparisonVerdict.NOT_BETTER: "joining did not help measurably on your data",
        ComparisonVerdict.WORSE: f"joining did not help; use the model trained alone: {command}",
    }
    metrics = list(comparison.scores["together"])
    rows = [
        [name, *(_cell(metric, scores) for metric in metrics)]
        for name, scores in comparison.scores.items()
    ]
    margin = "" if comparison.margin is None else f" ± {comparison.margin:.3g} (95% confidence)"
    direction = "lower" if comparison.gain > 0 else "higher"
    lines = [
        f"on your {comparison.count:,} held-out examples:",
        *(f"  {line}" for line in plain(["model", *metrics], rows)),
        f"the {comparison.metric} is {direction} together than alone by "
        f"{abs(comparison.gain):.3g}{margin}",
        verdicts[comparison.verdict],
    ]
    if missed := [classes[index] for index in comparison.never_predicted]:
        lines.append(
            f"the model never chose {quote_all(missed)}; apply a threshold of your own to the "
            "probabilities that `p2pnode predict` prints"
        )
    if new_classes:
        lines.append(
            f"alone, you could not recognize {quote_all(new_classes)}; your own examples can't "
            "show that gain"
        )
    return "\n".join(lines)


def _cell(metric: str, values: Mapping[str, float]) -> str:
    return _format(metric, values[metric]) if metric in values else UNKNOWN


def _format(metric: str, value: float) -> str:
    if metric == "accuracy":
        return f"{value:.1%}"
    return f"{value:.5g}" if metric in ("rmse", "mae") else f"{value:.3f}"
