"""Formats the stored results as Markdown tables."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from statistics import fmean

from benchmarks.drift.methods import METHODS
from benchmarks.drift.workloads import WORKLOADS
from benchmarks.store import Record, standard_error

TUNING_SEED = 11


def tables(results: Sequence[Record]) -> str:
    """Return the accuracy of all workloads, and the training loss of those with real members."""
    real = [name for name, workload in WORKLOADS.items() if workload.is_real]
    accuracy = _table(results, WORKLOADS, "accuracy", factor=100, digits=1)
    loss = _table(results, real, "training_loss", factor=1, digits=3)
    return f"Test accuracy, %:\n\n{accuracy}\n\nLoss on all training data:\n\n{loss}"


def select(results: Sequence[Record], workload: str, method: str) -> list[Record]:
    """Return the runs of one cell, including those for tuning."""
    return [run for run in results if (run["workload"], run["method"]) == (workload, method)]


def _table(
    results: Sequence[Record], workloads: Iterable[str], figure: str, *, factor: int, digits: int
) -> str:
    def cell(workload: str, method: str) -> str:
        latest = {run["seed"]: run[figure] for run in select(results, workload, method)}
        values = [factor * value for seed, value in latest.items() if seed != TUNING_SEED]
        if not values:
            return "not run"
        mean = f"{fmean(values):.{digits}f}"
        return mean if len(values) == 1 else f"{mean} ± {standard_error(values):.{digits}f}"

    methods = [name for name in METHODS if any(run["method"] == name for run in results)]
    rows = [["workload", *methods], ["---"] * (1 + len(methods))]
    rows += [[f"`{name}`", *(cell(name, method) for method in methods)] for name in workloads]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
