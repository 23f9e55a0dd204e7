"""Plot the learning curves of an experiment."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.figures import COLORS, check_image, figure_axes
from p2pnode.simulations.result import Result, standard_error

# The attribute of a `Point`, and its label.
X_AXES = {
    "steps": ("steps", "local steps per node"),
    "time": ("t", "virtual seconds"),
    "bytes": ("bytes", "bytes sent by all nodes"),
}


def mean_curve(runs: Sequence[Result], attribute: str) -> list[float]:
    """Return an attribute of each `Point`, averaged over the seeds."""
    curves = [
        _elapsed_steps(run) if attribute == "steps" else map(attrgetter(attribute), run.series)
        for run in runs
    ]
    return list(map(fmean, _aligned(curves)))


def _elapsed_steps(run: Result) -> Iterator[float]:
    """Add up the nodes' mean progress, because their mean steps fall when one is replaced."""
    latest: dict[int, int] = {}
    total = 0.0
    for point in run.series:
        total += fmean(max(0, each.steps - latest.get(each.node, 0)) for each in point.nodes)
        latest |= {each.node: each.steps for each in point.nodes}
        yield total


def plot_curves(arms: Mapping[str, Sequence[Result]], path: Path | None, x: str) -> Any:
    """See `SimulationResult.plot`. Baselines are dashed, and a backdoor's success is dotted."""
    check_image(path)
    if x not in X_AXES:
        raise ConfigError(
            f"x is {x!r}",
            f"choose from {', '.join(X_AXES)}",
            code=ErrorCode.UNKNOWN_NAME,
            subject="x",
        )
    attribute, x_label = X_AXES[x]
    firsts = [runs[0] for runs in arms.values()]
    with figure_axes(path, firsts[0].scenario.name, x_label) as axes:
        for index, (label, runs) in enumerate(arms.items()):
            color = COLORS[index % len(COLORS)]
            positions = mean_curve(runs, attribute)
            style = "--" if runs[0].scenario.baseline else "-"
            values = mean_curve(runs, "accuracy_mean")
            if not any(positions):  # It sends nothing.
                axes.axhline(values[-1], linestyle=style, color=color, label=label)
                continue
            axes.plot(positions, values, style, color=color, label=label)
            axes.fill_between(positions, *_band(runs), color=color, alpha=0.18, linewidth=0)
            if runs[0].series[0].trigger is not None:
                axes.plot(positions, mean_curve(runs, "trigger"), ":", color=color)
        metrics = " and ".join(dict.fromkeys(run.metric.removeprefix("test ") for run in firsts))
        band = "standard error" if max(map(len, arms.values())) > 1 else "worst to best node"
        axes.set_ylabel(f"test {metrics} (mean; band: {band})")
        if x == "bytes" and any(run.bytes for run in firsts):
            axes.set_xscale("log", nonpositive="mask")
            axes.xaxis.set_major_formatter("{x:.0e}")  # The default needs math text.
            axes.tick_params(which="minor", labelbottom=False)
        else:
            axes.set_xlim(left=0)
        axes.grid(alpha=0.25)
        if len(arms) > 1:
            axes.legend(frameon=False, loc="best")
    return axes


def _band(runs: Sequence[Result]) -> tuple[Any, Any]:
    if len(runs) == 1:
        return mean_curve(runs, "accuracy_min"), mean_curve(runs, "accuracy_max")
    means = np.array(mean_curve(runs, "accuracy_mean"))
    curves = [mean_curve([run], "accuracy_mean") for run in runs]
    errors = list(map(standard_error, _aligned(curves)))
    return means - errors, means + errors


def _aligned(curves: Iterable[Iterable[float]]) -> list[list[float]]:
    """Return the values at each evaluation. A planned run that has ended keeps its last."""
    lists = [list(curve) for curve in curves]
    count = max(map(len, lists))
    return [[values[min(index, len(values) - 1)] for values in lists] for index in range(count)]
