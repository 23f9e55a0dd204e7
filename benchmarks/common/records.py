"""The figures of runs, and their presentation as means in Markdown tables."""

import math
import os
import statistics
from collections.abc import Iterable, Sequence
from typing import Any

MISSING = "–"

Record = dict[str, Any]  # The figures of one run, as JSON values.
Runs = Sequence[Record]  # Of one measurement, with different seeds.


def standard_error(values: Sequence[float]) -> float:
    """Return the standard error of the mean, or NaN for a single or a non-finite value."""
    if len(values) < 2 or not all(map(math.isfinite, values)):
        return math.nan
    return statistics.stdev(values) / math.sqrt(len(values))


def format_mean(values: Iterable[float], *, digits: int = 1) -> str:
    """Return the mean, its standard error and the number of seeds, as in "78.2 ± 1.5 (3)"."""
    numbers = list(values)
    if not numbers:
        return MISSING
    error = f" ± {standard_error(numbers):,.{digits}f}" if len(numbers) > 1 else ""
    return f"{statistics.fmean(numbers):,.{digits}f}{error} ({len(numbers)})"


def cell(runs: Runs, figure: str, digits: int = 1) -> str:
    """Apply `format_mean` to one figure of the runs that have it."""
    return format_mean((run[figure] for run in runs if figure in run), digits=digits)


def markdown(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table."""
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))


def cpu_seconds() -> float:
    """Return the CPU time of this process, and of the descendants that were waited for."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system
