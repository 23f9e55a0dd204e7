"""Prints the results as Markdown tables, and plots loss against steps.

A row holds the runs that differ only in their seed. Its cells are means with standard errors.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from statistics import mean, stdev

import numpy as np

from benchmarks.learning.scaling.results import Method, Results, Run
from benchmarks.learning.scaling.workloads import WORKLOADS

TUNING_SEED = 0  # Runs with this seed are left out.
PLOTTED_WORKLOAD = "gpt"
PLOTTED_DELAY = 0.2
CONDITIONS = ("alpha", "delay", "spread", "kbit", "unfiltered")
LOSS_COLUMNS = ("loss", "accuracy, %", "speed-up", "MB received", "notes")
TIME_COLUMNS = ("seconds to 75 %", "MB received")


def tables(results: Results) -> str:
    """Return one table per workload."""
    rows = defaultdict[Run, list[Run]](list)
    for run in sorted(results):
        if run.seed != TUNING_SEED:
            rows[replace(run, seed=0)].append(run)

    lines = []
    for workload, groups in groupby(rows.values(), key=lambda runs: runs[0].workload):
        table = list(groups)
        is_timed = table[0][0].method is Method.TIME_TO_ACCURACY
        header = ["method", "members", "seeds", *(TIME_COLUMNS if is_timed else LOSS_COLUMNS)]
        lines += [f"### {workload}", "", _row(header), _row(["---"] * len(header))]
        for runs in table:
            cells = _time_cells(runs, results) if is_timed else _loss_cells(runs, results)
            lines.append(_row([_describe(runs[0]), str(runs[0].members), str(len(runs)), *cells]))
        lines.append("")
    return "\n".join(lines)


def speed_up(run: Run, results: Results) -> float:
    """Return the steps that one machine needs for this run's loss, over the steps per member.

    The steps are interpolated logarithmically between complete runs with the same seed. The result
    is 0 or infinite if the loss is outside their range, and NaN if there are fewer than two.
    """
    alone = sorted(
        (other.steps, result.score.loss)
        for other, result in results.items()
        if (other.workload, other.method, other.seed) == (run.workload, Method.ALONE, run.seed)
    )
    if len(alone) < 2:
        return math.nan
    steps, losses = np.array(alone).T
    best_losses = np.minimum.accumulate(losses)  # A longer run may be worse by chance.
    loss = results[run].score.loss
    log_steps = np.interp(-loss, -best_losses, np.log(steps), left=-math.inf, right=math.inf)
    return math.exp(log_steps) / run.steps


def plot(results: Results, path: Path) -> None:
    """Plot the tiny GPT's held-out loss with seed 1, alone and in simulated swarms."""
    from matplotlib.figure import Figure

    alone = Run(
        workload=PLOTTED_WORKLOAD,
        steps=WORKLOADS[PLOTTED_WORKLOAD].steps,
        method=Method.ALONE,
        seed=1,
    )
    swarm = replace(alone, method=Method.SIMULATED, delay=PLOTTED_DELAY)
    figure = Figure(figsize=(6, 3.6), layout="constrained")
    axes = figure.subplots()
    for run in sorted(results):
        if replace(run, members=1) in (alone, swarm):
            steps, losses, _ = zip(*results[run].curve, strict=True)
            label = "one machine" if run == alone else f"{run.members} members"
            axes.plot(steps, losses, marker=".", label=label)
    axes.set(xlabel="steps per member", ylabel="held-out loss", title="Tiny GPT")
    axes.grid(alpha=0.3)
    axes.legend()
    figure.savefig(path, dpi=100)


def _describe(run: Run) -> str:
    conditions = [f"{name} {getattr(run, name):g}" for name in CONDITIONS if getattr(run, name)]
    steps = [f"{run.steps:,} steps"] if run.steps else []
    return ", ".join([run.method, *steps, *conditions])


def _loss_cells(runs: list[Run], results: Results) -> list[str]:
    found = [results[run] for run in runs]
    return [
        _mean_and_error([result.score.loss for result in found], digits=3),
        _mean_and_error([100 * result.score.accuracy for result in found], digits=1),
        _speed_up_cell(runs, results),
        f"{mean(result.received_mb for result in found):,.1f}",
        _notes([result.details for result in found]),
    ]


def _speed_up_cell(runs: list[Run], results: Results) -> str:
    factors = [speed_up(run, results) for run in runs]
    if runs[0].method is Method.ALONE or all(map(math.isnan, factors)):
        return ""
    if all(0 < factor < math.inf for factor in factors):
        return _mean_and_error(factors, digits=2)
    names = {0.0: "below the scale", math.inf: "above the scale"}
    return ", ".join(names.get(factor, f"{factor:.2f}") for factor in factors)


def _notes(details: list[dict[str, float]]) -> str:
    if "identical" in details[0]:
        identical = sum(each["identical"] for each in details)
        return f"identical weights in {identical} of {len(details)}"
    if "round_steps" not in details[0]:
        return ""
    note = f"{mean(each['round_steps'] for each in details):.0f} steps per update"
    ignoring = sum(each["ignoring"] > 0 for each in details)
    return f"{note}; peers ignored in {ignoring} of {len(details)}" if ignoring else note


def _time_cells(runs: list[Run], results: Results) -> list[str]:
    seconds = [results[run].details["seconds"] for run in runs]
    if missed := seconds.count(math.inf):
        return [f"not reached in {missed} of {len(runs)}", ""]
    received = [results[run].received_mb for run in runs]
    return [_mean_and_error(seconds, digits=0), _mean_and_error(received, digits=2)]


def _mean_and_error(values: Sequence[float], *, digits: int) -> str:
    text = f"{mean(values):.{digits}f}"
    if len(values) == 1 or not all(map(math.isfinite, values)):
        return text
    return f"{text} ± {stdev(values) / math.sqrt(len(values)):.{digits}f}"


def _row(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"
