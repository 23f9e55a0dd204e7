"""Compares p2pnode, FedAvg and pooled training with and without a refit of the last layer.

    python -m benchmarks refit short/clip epochs/cnn --seeds 81 82 83
    python -m benchmarks refit --grid 4000 4001
    python -m benchmarks refit --leak

A row is a workload whose model declares its last layer last. Each figure is the accuracy of the
worst saved model. The exit status is 1 if a run fails.
"""

import argparse
import math
import sys
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from unittest.mock import patch

from benchmarks import BenchmarkError
from benchmarks.common.jobs import WORKERS, Job, Measurement, run_jobs
from benchmarks.common.records import Record, cell, markdown
from benchmarks.grid import arms, runs
from benchmarks.refit import leak, offline
from benchmarks.workloads import baselines, lists
from benchmarks.workloads.launcher import Launch

ROWS = (
    *("short/three-epochs", "short/clip", "short/one-class"),
    *("harm/eight", "harm/unequal", "epochs/cnn", "epochs/disjoint"),
)
SEEDS = (81, 82, 83)


def with_and_without(score: Callable[[], float]) -> Record:
    """Score p2pnode twice. Without the refit, its messages still travel, so the runs are alike."""
    with patch("p2pnode.learning.refit.solver.GAIN_MIN", math.inf):
        without = score()
    return {"p2pnode": without, "p2pnode, refit": score()}


def measure_row(name: str, seed: int) -> Record:
    """The baselines keep their best epoch first, and are then refit once."""
    table, _, row = name.partition("/")
    workload = lists.LISTS[table][row]
    launch = Launch(workload, seed)
    sites = launch.sites if workload.validates else replace(launch.sites, validation=[])
    figures = with_and_without(lambda: launch.run()["worst_file"])
    for label, method in (("FedAvg", baselines.fedavg), ("pooled", baselines.pooled)):
        model = method(workload.recipe, sites, seed)
        figures[label] = workload.recipe.score(model, sites.test)
        offline.refit(model, sites.training)
        figures[f"{label}, refit"] = workload.recipe.score(model, sites.test)
    return figures


def measure_grid_run(number: int, seed: int) -> Record:
    """See `python -m benchmarks grid`."""
    return with_and_without(partial(arms.default_score, runs.draw(number), seed))


def select(options: argparse.Namespace) -> dict[str, Callable[[int], Record]]:
    """Return what to measure, by name. Raises `BenchmarkError`."""
    if options.leak:
        return {"right guesses, by images": leak.measure}
    if options.grid:
        return {f"grid/{number}": partial(measure_grid_run, number) for number in options.grid}
    for name in options.rows:
        table, _, row = name.partition("/")
        if row not in lists.LISTS.get(table, ()):
            raise BenchmarkError(f"unknown workload {name!r}", f"name one such as {ROWS[0]}")
    return {name: partial(measure_row, name) for name in options.rows or ROWS}


def main() -> int:
    """Run the command line, and return its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks refit",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("rows", nargs="*", help="by default, those of the design page")
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--grid", type=int, nargs="+", metavar="RUN", help="these runs instead")
    parser.add_argument("--leak", action="store_true", help="attack the exchange instead")
    parser.add_argument("--workers", type=int, default=WORKERS, help="runs at the same time")
    options = parser.parse_args()
    selected = [Measurement(name=name, run=run, minutes=2) for name, run in select(options).items()]
    jobs = [Job(each, seed) for seed in options.seeds for each in selected]
    results: dict[str, list[Record]] = {each.name: [] for each in selected}
    with closing(run_jobs(jobs, workers=max(1, options.workers))) as finished:
        for each in finished:
            if each.figures is not None:
                results[each.job.measurement.name].append(each.figures)
                print(f"{each.job}: {each.figures}", file=sys.stderr)
    columns = list({name: None for rows in results.values() for row in rows for name in row})
    cells = [[name, *(cell(rows, each) for each in columns)] for name, rows in results.items()]
    print(markdown(["", *columns], cells))
    return int(sum(map(len, results.values())) < len(jobs))


if __name__ == "__main__":
    sys.exit(main())
