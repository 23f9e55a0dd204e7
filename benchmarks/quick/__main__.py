"""Compares together, alone and pooled on several workloads, and checks for a regression.

The exit status is 1 if `together` fails or is worse than the stored result beyond the noise.
A workload whose data is missing is skipped. The status is then 2 if the workload was requested by
name, or if nothing was left to run.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean

import torch

from benchmarks import RESULTS, store
from benchmarks.quick import methods
from benchmarks.quick.workloads import WORKLOADS, Workload
from p2pnode.errors import ConfigError

SEEDS = (1, 2, 3)
TOGETHER = "together"
BASELINES = {"alone": methods.alone, "pooled": methods.pooled}
# Two standard errors of a difference between two means with the stored spread. The new spread
# doesn't count, or a single ruined seed would excuse itself.
STANDARD_ERRORS_MAX = 2 * math.sqrt(2)
# A fraction of the stored mean, because three seeds can agree closely by chance. Not tuned.
TOLERANCE_MIN = 0.005
REGRESSION = 1
MISSING_DATA = 2
LINE = "{:<12} {:<9} {:<9} {:<16} {:<16} {:>6} {:>7}  {}"


def is_worse(values: Sequence[float], stored: Sequence[float], *, sign: int) -> bool:
    """Return whether `values` are worse than `stored` beyond the noise, or are not finite.

    `sign` is 1 if higher values are better, and otherwise -1.
    """
    noise = STANDARD_ERRORS_MAX * store.standard_error(stored)
    tolerance = max(TOLERANCE_MIN * abs(fmean(stored)), noise)
    decline = sign * (fmean(stored) - fmean(values))
    return not math.isfinite(decline) or decline > tolerance


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line, and return its exit status."""
    arguments = _parse(argv)
    torch.set_num_threads(1)
    started = store.cpu_seconds()
    names = [name for name in arguments.workloads or WORKLOADS if _load_data(name)]
    if not names or len(names) < len(arguments.workloads):
        return MISSING_DATA
    print(LINE.format("workload", "metric", "method", "mean ± SE", "stored", "CPU s", "stored", ""))
    passed = [_compare(name, method, arguments) for name in names for method in arguments.only]
    print(f"{store.cpu_seconds() - started:.0f} s of CPU time in total")
    return 0 if all(passed) else REGRESSION


def _load_data(name: str) -> bool:
    try:
        WORKLOADS[name].recipe.source()
    except (ConfigError, FileNotFoundError) as error:
        print(f"skipped {name}, whose data is missing: {error}", file=sys.stderr)
        print("benchmarks/README.md lists the data sets.", file=sys.stderr)
        return False
    return True


def _compare(name: str, method: str, arguments: argparse.Namespace) -> bool:
    """Run all seeds, print their line, and return whether they pass."""
    workload = WORKLOADS[name]
    case = {"workload": name, "method": method}
    rows = [row for row in store.read_rows(arguments.results) if row.case == case]
    stored = rows[-1].runs if rows else []
    train = _trainer(workload, method, stored=[] if arguments.tune else stored)
    try:
        runs = [_timed(train, seed) for seed in SEEDS]
    except RuntimeError as error:
        print(f"{name} {method} FAILED: {error}", flush=True)
        return False
    if arguments.save:
        for run in runs:
            store.add(arguments.results, case | run, case=list(case))

    values = [run[workload.metric] for run in runs]
    before = [run[workload.metric] for run in stored]
    is_checked = method == TOGETHER and bool(stored)
    has_regressed = is_checked and is_worse(values, before, sign=workload.sign)
    cells = [_format_mean(values), _format_mean(before), _format_cpu(runs), _format_cpu(stored)]
    verdict = "WORSE" if has_regressed else ""
    print(LINE.format(name, workload.metric, method, *cells, verdict).rstrip(), flush=True)
    return not has_regressed


def _trainer(
    workload: Workload, method: str, stored: Sequence[store.Record]
) -> Callable[[int], methods.Figures]:
    """A baseline uses its stored learning rate, and is tuned if there is none."""
    if method == TOGETHER:
        return partial(methods.together, workload)
    baseline = BASELINES[method]
    rate = stored[0]["rate"] if stored else methods.tune(baseline, workload)
    return partial(baseline, workload, rate=rate)


def _timed(train: Callable[[int], methods.Figures], seed: int) -> store.Record:
    started = store.cpu_seconds()
    figures = train(seed)
    return {"seed": seed, **figures, "cpu_s": round(store.cpu_seconds() - started, 2)}


def _format_mean(values: Sequence[float]) -> str:
    return f"{fmean(values):.4f} ± {store.standard_error(values):.4f}" if values else "-"


def _format_cpu(runs: Sequence[store.Record]) -> str:
    return f"{sum(run['cpu_s'] for run in runs):.1f}" if runs else "-"


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    every_method = [TOGETHER, *BASELINES]
    parser = argparse.ArgumentParser(prog="python -m benchmarks quick", description=__doc__)
    parser.add_argument("workloads", nargs="*", help=f"by default, all of: {', '.join(WORKLOADS)}")
    parser.add_argument("--only", nargs="+", choices=every_method, default=every_method)
    parser.add_argument("--save", action="store_true", help="store the results as the reference")
    parser.add_argument("--tune", action="store_true", help="tune the baselines' rates again")
    parser.add_argument("--results", type=Path, default=RESULTS / "quick.jsonl")
    arguments = parser.parse_args(argv)
    for name in arguments.workloads:
        if name not in WORKLOADS:
            parser.error(f"unknown workload {name!r}; expected one of: {', '.join(WORKLOADS)}")
    return arguments


if __name__ == "__main__":
    sys.exit(main())
