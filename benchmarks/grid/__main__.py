"""Draws ordinary runs at random, and compares the default rule with simpler ones.

    python -m benchmarks grid --first 1000 --count 60
    python -m benchmarks grid --runs 1007 1031 --seeds 3
    python -m benchmarks grid --mode models

A run's number determines its members, model, data, optimizer and learning rate; see `runs`. A run
is *behind* an arm if it ends over two points below it. The exit status is 1 if a run fails, or is
behind plain averaging or the best member alone.
"""

import argparse
import json
import sys
from collections import defaultdict
from contextlib import closing
from functools import partial

from benchmarks.common.jobs import WORKERS, Job, Measurement, run_jobs
from benchmarks.common.records import Record
from benchmarks.grid import arms, report
from benchmarks.grid.runs import draw

MINUTES = 1.0
SEED_STRIDE = 100_000  # Between the seeds of one run. Its first seed is its number.


def main() -> int:
    """Run the command line, and return its exit status."""
    options = _parse()
    numbers = options.runs or range(options.first, options.first + options.count)
    jobs = []
    for number in dict.fromkeys(numbers):
        run = partial(arms.measure, draw(number, options.mode))
        measurement = Measurement(name=str(number), run=run, minutes=MINUTES)
        jobs += [Job(measurement, number + SEED_STRIDE * each) for each in range(options.seeds)]
    results: dict[int, list[Record]] = defaultdict(list)
    with closing(run_jobs(jobs, workers=options.workers)) as finished:
        for result in finished:
            if result.figures is None:
                continue
            number = int(result.job.measurement.name)
            results[number].append(result.figures)
            if options.json:
                record = {"run": number, "seed": result.job.seed, **result.figures}
                print(json.dumps(record), flush=True)
    if results and not options.json:
        print(report.runs_table(results), report.summary_table(results), sep="\n\n")
    has_failed = sum(map(len, results.values())) < len(jobs)
    return int(has_failed or any(map(report.is_miss, results.values())))


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks grid",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--first", type=int, default=1, help="the number of the first run")
    parser.add_argument("--count", type=int, default=20, help="of runs")
    parser.add_argument("--runs", type=int, nargs="+", help="these runs instead")
    parser.add_argument("--mode", choices=("sparse", "models", "modest"), default="sparse")
    parser.add_argument("--seeds", type=int, default=1, help="per run; it is judged by their mean")
    parser.add_argument("--json", action="store_true", help="print all figures, a line per seed")
    parser.add_argument("--workers", type=int, default=WORKERS, help="runs at the same time")
    options = parser.parse_args()
    for name in ("count", "seeds", "workers"):
        if getattr(options, name) < 1:
            parser.error(f"invalid --{name} value: expected at least 1")
    if min(options.runs or [options.first]) < 0:
        parser.error("invalid run: expected a number from 0 on")
    return options


if __name__ == "__main__":
    sys.exit(main())
