"""Formats the stored results as Markdown tables and as a plot."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import fields, replace
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import numpy as np

from benchmarks import RESULTS, store
from benchmarks.rivals.settings import (
    CURVE_INTERVAL,
    KILL_STEP,
    STEPS,
    SYSTEMS,
    TUNING_SEED,
    Run,
)

Result = dict[str, Any]
Groups = dict[Run, dict[int, Result]]  # By settings, and then by seed.


def table(results: list[Result], *, skewed: bool = False) -> str:
    """Return the table of runs without a failure."""
    rows = [
        ["system", "seeds", "test loss", "accuracy, %", "total traffic, MB", "training time, s"]
    ]
    for run, by_seed in _group(results, kill=False, skewed=skewed).items():
        runs = by_seed.values()
        loss = _format([_mean(result, "loss") for result in runs], digits=3)
        accuracy = _format([100 * _mean(result, "accuracy") for result in runs], digits=1)
        traffic = _format([result["bytes"] / 1e6 for result in runs], digits=1)
        seconds = _format([_mean(result, "training_s") for result in runs], digits=1)
        rows.append(
            [
                _label(run),
                str(len(runs)),
                loss,
                accuracy,
                traffic,
                seconds if run.step_s else "not paced",
            ]
        )
    return _markdown(rows)


def kill_table(results: list[Result]) -> str:
    """Return the table of runs with a killed member, paired by seed with undisturbed runs."""
    undisturbed = _group(results, kill=False)
    rows = [
        [
            "system",
            "seeds",
            "survivors that finished",
            "test loss",
            "change in loss",
            "pause, s",
            "pause without a kill, s",
        ]
    ]
    for run, by_seed in _group(results, kill=True).items():
        runs = list(by_seed.values())
        controls = [undisturbed[run][seed] for seed in by_seed]
        finished = [member["steps"] == STEPS for result in runs for member in result["members"]]
        losses = [_mean(result, "loss") for result in runs]
        changes = [
            loss - _mean(control, "loss") for loss, control in zip(losses, controls, strict=True)
        ]
        rows.append(
            [
                _label(run),
                str(len(runs)),
                f"{sum(finished)} of {len(finished)}",
                _format(losses, digits=3),
                _format(changes, digits=3),
                _longest_pause(runs),
                _longest_pause(controls),
            ]
        )
    return _markdown(rows)


def tuning_table(results: list[Result], *, skewed: bool = False) -> str:
    """Return the test losses of the tuning runs, by settings and learning rate."""
    losses = defaultdict[str, dict[float, str]](dict)
    for result in sorted(results, key=_order):
        run = _run_of(result)
        if run.seed == TUNING_SEED and run.skewed == skewed:
            losses[_label(run)][run.rate] = f"{_mean(result, 'loss'):.3f}"
    rates = sorted({rate for row in losses.values() for rate in row})
    rows = [[label, *(row.get(rate, "") for rate in rates)] for label, row in losses.items()]
    return _markdown([["learning rate", *map(str, rates)], *rows])


def plot(results: list[Result], path: Path) -> None:
    """Plot the test loss against steps, as the mean over seeds."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 4), layout="constrained")
    left, right = figure.subplots(ncols=2, sharey=True)
    steps = range(CURVE_INTERVAL, STEPS + 1, CURVE_INTERVAL)
    colors = {run: f"C{index}" for index, run in enumerate(_group(results, kill=False))}
    for axes, kill in ((left, False), (right, True)):
        for run, by_seed in _group(results, kill=kill).items():
            losses = np.mean([_curve(result) for result in by_seed.values()], axis=0)
            axes.plot(steps, losses, marker=".", color=colors[run], label=_label(run))
        axes.set(xlabel="steps per member")
        axes.grid(alpha=0.3)
    left.set(title="No failure", ylabel="test loss")
    left.legend(fontsize="small")
    right.set(title="One of four members is killed")
    right.axvline(KILL_STEP, color="gray", linestyle=":")
    figure.savefig(path, dpi=90)


def _group(results: list[Result], *, kill: bool, skewed: bool = False) -> Groups:
    groups = Groups()
    for result in sorted(results, key=_order):
        run = _run_of(result)
        if run.seed != TUNING_SEED and run.kill == kill and run.skewed == skewed:
            groups.setdefault(replace(run, seed=0, kill=False), {})[run.seed] = result
    return groups


def _order(result: Result) -> tuple[int, float, int]:
    run = _run_of(result)
    return SYSTEMS.index(run.system), run.momentum, run.interval


def _label(run: Run) -> str:
    name = run.system
    if name == "flower":
        name = f"Flower FedAvgM {run.momentum}" if run.momentum else "Flower FedAvg"
    return f"{name}, {run.interval}-step rounds" if run.interval else name


def _curve(result: Result) -> list[float]:
    """Return member 0's losses, without that of the untrained model."""
    member = next(member for member in result["members"] if member["curve"])
    return [*member["curve"][1:], member["loss"]]


def _longest_pause(results: list[Result]) -> str:
    pauses = [member["late_pause_s"] for result in results for member in result["members"]]
    return f"{max(pauses):.1f}"


def _mean(result: Result, key: str) -> float:
    return fmean(member[key] for member in result["members"])


def _format(values: list[float], *, digits: int) -> str:
    mean = f"{fmean(values):,.{digits}f}"
    if len(values) == 1:
        return mean
    return f"{mean} ± {stdev(values) / math.sqrt(len(values)):.{digits}f}"


def _markdown(rows: list[list[str]]) -> str:
    header, *body = rows
    return "\n".join(f"| {' | '.join(row)} |" for row in [header, ["---"] * len(header), *body])


def _run_of(result: dict[str, Any]) -> Run:
    return Run(**{key.name: result[key.name] for key in fields(Run)})


def main() -> None:
    """Print all tables, and draw the plot."""
    results = store.read(RESULTS / "rivals.jsonl")
    print(kill_table(results))
    for skewed in (False, True):
        print(f"\n{table(results, skewed=skewed)}\n\n{tuning_table(results, skewed=skewed)}")
    plot(results, RESULTS / "rivals.png")


if __name__ == "__main__":
    main()
