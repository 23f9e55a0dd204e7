"""The format of all stored results: a JSON Lines file with one `Row` per line.

A row holds the runs of one case that differ only in their seed, and records where they came from.
No run is ever overwritten. If a case was repeated with the same seed, its later row counts.
"""

from __future__ import annotations

import json
import math
import os
import platform
import shlex
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any

from filelock import FileLock

import p2pnode

DIGITS = 6  # Of means and standard errors.

Record = dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """Where results came from. None means that it was not recorded.

    Attributes:
        commit: Of the p2pnode that ran. It ends in "-dirty" if code was changed since.
        recorded_at: If `commit` is unknown or not in the history, the commit that added the result.
        date: Of the run or, if that was not recorded, of its commit.
    """

    command: str | None
    commit: str | None
    machine: str | None
    date: str
    recorded_at: str | None = None


@dataclass(frozen=True, slots=True)
class Row:
    """The runs of one case.

    Attributes:
        case: The settings that identify the runs, besides their seed.
        seeds: None stands for a run of a benchmark that has no seed.
        runs: The figures of each seed.
    """

    case: Record
    origin: Origin
    seeds: list[int | None] = field(default_factory=list)
    runs: list[Record] = field(default_factory=list)


def read_rows(path: Path) -> list[Row]:
    """Return the rows of a file, or none if it does not exist."""
    lines = path.read_text("utf-8").splitlines() if path.exists() else []
    return [
        Row(row["case"], Origin(**row["origin"]), row["seeds"], row["runs"])
        for row in map(json.loads, lines)
    ]


def read(path: Path) -> list[Record]:
    """Return each run as one record, with its case, its `seed` and its figures."""
    return [
        {**row.case, "seed": seed, **figures}
        for row in read_rows(path)
        for seed, figures in zip(row.seeds, row.runs, strict=True)
    ]


def add(
    path: Path, record: Mapping[str, Any], *, case: Sequence[str], origin: Origin | None = None
) -> None:
    """Store a run. Several processes may do so at once.

    Args:
        path: The results file.
        record: The run's settings, its `seed` if it has one, and its figures.
        case: The keys of `record` that are settings.
        origin: By default, that of this process.
    """
    figures = json.loads(json.dumps(record))
    seed = figures.pop("seed", None)
    settings = {key: figures.pop(key) for key in case}
    origin = origin or current_origin()
    with FileLock(path.with_suffix(".lock")):
        rows = read_rows(path)
        row = next((row for row in reversed(rows) if row.case == settings), None)
        if row is None or row.origin != origin or seed in row.seeds:
            row = Row(settings, origin)
            rows.append(row)
        row.seeds.append(seed)
        row.runs.append(figures)
        unfinished = path.with_suffix(".partial")
        unfinished.write_text("".join(map(_format_row, rows)), "utf-8")
        unfinished.replace(path)


def standard_error(values: Sequence[float]) -> float:
    """Return the standard error of the mean, or NaN for a single or a non-finite value."""
    if len(values) < 2 or not all(map(math.isfinite, values)):
        return math.nan
    return statistics.stdev(values) / math.sqrt(len(values))


def cpu_seconds() -> float:
    """Return the CPU time of this process, and of the descendants that were waited for."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


@cache
def current_origin() -> Origin:
    """Return the origin of this process's results, as of the first call."""
    return Origin(
        command=shlex.join(["python", *sys.orig_argv[1:]]),
        commit=commit_of(Path(p2pnode.__file__).parents[1]),
        machine=f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores",
        date=datetime.now(UTC).date().isoformat(),
    )


def commit_of(checkout: Path) -> str | None:
    """Return the commit of a checkout, or None outside a repository."""
    try:
        commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], cwd=checkout)
        changes = subprocess.check_output(["git", "status", "--porcelain", "*.py"], cwd=checkout)
    except (OSError, subprocess.CalledProcessError):
        return None
    return commit.decode().strip() + ("-dirty" if changes else "")


def _format_row(row: Row) -> str:
    """Means and standard errors cover the figures that are a finite number in every run."""
    means = {}
    errors = {}
    for name in row.runs[0]:
        values = [run.get(name, math.nan) for run in row.runs]
        if all(isinstance(value, int | float) and math.isfinite(value) for value in values):
            means[name] = round(statistics.fmean(values), DIGITS)
            errors[name] = round(standard_error(values), DIGITS) if len(values) > 1 else None
    summary = {"case": row.case, "seeds": row.seeds, "mean": means, "standard_error": errors}
    return json.dumps(summary | asdict(row)) + "\n"
