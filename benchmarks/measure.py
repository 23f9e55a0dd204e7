"""Measures a selection with the code as it is, and prints its tables. It stores nothing.

    python -m benchmarks measure epochs/cnn short --seeds 7 8
    python -m benchmarks measure harm/eight --real --verbose

The exit status is 1 if a run fails.
"""

import argparse
import json
import logging
import sys
from contextlib import closing
from dataclasses import replace
from functools import partial

from benchmarks import RELEASE, BenchmarkError, catalog
from benchmarks.common.jobs import WORKERS, Job, Measurement, run_jobs
from benchmarks.common.records import Record
from benchmarks.store import Store
from benchmarks.workloads import cache, launcher, lists


def with_real_processes(measurement: Measurement) -> Measurement:
    """Return the measurement for `--real`. Raises `BenchmarkError` unless it is a workload."""
    if measurement.name.partition("/")[0] not in lists.LISTS:
        raise BenchmarkError(
            f"--real has no effect on {measurement.name}",
            f"name only rows of {', '.join(lists.LISTS)}",
        )
    return replace(measurement, run=partial(measurement.run, is_real=True), is_timed=True)


def main() -> int:
    """Run the command line, and return its exit status."""
    options = _parse()
    selected = catalog.select(options.patterns)
    if options.real:
        selected = list(map(with_real_processes, selected))
    if options.verbose:
        launcher.log.addHandler(logging.StreamHandler())
        launcher.log.setLevel(logging.INFO)
    cache.restore(Store(RELEASE).baselines())
    seeds = list(dict.fromkeys(options.seeds))
    jobs = [Job(each, seed) for each in selected for seed in seeds or each.seeds or [1]]
    runs: dict[str, list[Record]] = {each.name: [] for each in selected}
    with closing(run_jobs(jobs, workers=options.workers)) as results:
        for result in results:
            name = result.job.measurement.name
            if result.figures is None:
                continue
            runs[name].append(result.figures)
            if options.json:
                record = {"name": name, "seed": result.job.seed, **result.figures}
                print(json.dumps(record), flush=True)
    for table, format_table in catalog.TABLES.items():
        if not options.json and (rows := catalog.rows_of(table, runs)):
            print(f"\n{table}: mean ± standard error (seeds)\n\n{format_table(rows)}")
    return int(sum(map(len, runs.values())) < len(jobs))


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks measure",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("patterns", nargs="+", help=f"rows, or tables: {', '.join(catalog.TABLES)}")
    parser.add_argument("--seeds", type=int, nargs="+", default=[], help="by default, the page's")
    parser.add_argument("--real", action="store_true", help="run workloads in real processes")
    parser.add_argument("--verbose", action="store_true", help="show what their members print")
    parser.add_argument("--json", action="store_true", help="print all figures, a line per run")
    parser.add_argument("--workers", type=int, default=WORKERS, help="runs at the same time")
    options = parser.parse_args()
    if options.workers < 1:
        parser.error("invalid --workers value: expected at least 1")
    return options


if __name__ == "__main__":
    sys.exit(main())
