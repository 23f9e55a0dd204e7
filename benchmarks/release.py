"""Measures what is stale or missing on the benchmarks page, in README.md and in SECURITY.md.

    python -m benchmarks release            also continues after an interruption
    python -m benchmarks release --check    only marks the stale rows, which takes minutes
    python -m benchmarks release --list     shows what the latest check has left to do

It needs committed code, and an idle machine for the timings, which run last. See
benchmarks/README.md for the setup. The exit status is 1 if a run fails.
"""

import argparse
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

from filelock import FileLock, Timeout

import p2pnode
from benchmarks import CACHE, CHECK, RELEASE, ROOT, BenchmarkError, catalog
from benchmarks.common.jobs import WORKERS, Job, Measurement, expected_minutes, run_jobs
from benchmarks.common.records import Record
from benchmarks.page import rendering
from benchmarks.rivals import tuned
from benchmarks.store import Result, Store, clean_commit
from benchmarks.traces.state import Check, compute
from benchmarks.workloads import cache

TO_CONTINUE = "to measure what is left, repeat the command without --again"


def plan(measurements: Sequence[Measurement], *, seeds_max: int | None = None) -> list[Job]:
    """Return the jobs. First seeds come first to fill every row soon, and long jobs among them."""
    jobs = [Job(each, seed) for each in measurements for seed in each.seeds[:seeds_max]]
    jobs.sort(key=lambda job: (job.measurement.seeds.index(job.seed), -job.measurement.minutes))
    return jobs


def outstanding(jobs: Sequence[Job], store: Store, check: Check) -> list[Job]:
    """Return the jobs whose result is missing or stale."""
    return [job for job in jobs if _reasons(job, store, check)]


def measure(
    jobs: Sequence[Job], store: Store, check: Check, *, workers: int = WORKERS
) -> list[Job]:
    """Store each result as soon as its job ends, and return the jobs that have failed.

    `check` must be that of the code as it is.
    """
    cache.restore(store.baselines())
    recording = [
        Job(replace(job.measurement, run=partial(_run, job.measurement)), job.seed) for job in jobs
    ]
    failed = []
    with closing(run_jobs(recording, workers=workers)) as results:
        for finished in results:
            if finished.figures is None:
                failed.append(finished.job)
                continue
            name = finished.job.measurement.name
            result = Result(
                name=name,
                seed=finished.job.seed,
                commit=check.commit,
                seconds=round(finished.seconds),
                figures=finished.figures["figures"],
                traces=check.traces_of(name),
                baselines=finished.figures["baselines"],
            )
            store.add(result)
    return failed


def _run(measurement: Measurement, seed: int) -> Record:
    figures, baselines = cache.with_entries(partial(measurement.run, seed))
    return {"figures": figures, "baselines": baselines}


def _reasons(job: Job, store: Store, check: Check) -> list[str]:
    """Return why a job has to run."""
    result = store.get(job.measurement.name, job.seed)
    if result is None:
        return ["missing"]
    if not result.traces:
        return ["stale: it has no traces"]
    return [f"{name} changed" for name in check.changes_since(result)]


def main() -> None:
    """Run the command line."""
    options = _parse()
    selected = catalog.select(options.patterns)
    jobs = plan(selected, seeds_max=options.max_seeds)
    if options.list:
        _print_list(selected, jobs, workers=options.workers)
        return
    if not jobs:
        raise BenchmarkError("the selection is not published", "give its rows `seeds`, and commit")
    CACHE.mkdir(exist_ok=True)
    try:
        with FileLock(CACHE / "release.lock", blocking=False):
            _release(jobs, options)
    except Timeout:
        raise BenchmarkError("`release` already runs here", "wait for it, or stop it") from None
    if options.check:
        _print_list(selected, jobs, workers=options.workers)


def _release(jobs: Sequence[Job], options: argparse.Namespace) -> None:
    if not Path(p2pnode.__file__).resolve().is_relative_to(ROOT / "p2pnode"):
        raise BenchmarkError(f"p2pnode comes from {p2pnode.__file__}", f"run this in {ROOT}")
    workers = options.workers
    store = Store(RELEASE)
    commit = clean_commit(ROOT)
    check = Check.read(CHECK).renewed(commit, compute(workers=workers), workers=workers)
    check.write(CHECK)
    if options.check:
        rendering.write(store, check)
        return
    if not options.again:
        jobs = outstanding(jobs, store, check)
    if any(job.measurement in tuned.MEASUREMENTS for job in jobs):
        tuned.prepare()  # The race runs last, and must not fail for its setup after hours.
    try:
        failed = measure(jobs, store, check, workers=workers)
    except KeyboardInterrupt:
        print(f"\nthe finished runs are stored\n  hint: {TO_CONTINUE}", file=sys.stderr)
        raise
    rendering.write(store, check)
    if failed:
        raise BenchmarkError(
            f"these runs have failed: {'; '.join(map(str, failed))}",
            "fix the errors above",
            TO_CONTINUE,
        )


def _print_list(selected: Sequence[Measurement], jobs: Sequence[Job], *, workers: int) -> None:
    store = Store(RELEASE)
    check = Check.read(CHECK)
    for each in selected:
        reasons = {reason for job in plan([each]) for reason in _reasons(job, store, check)}
        state = ", ".join(sorted(reasons)) or ("current" if each.seeds else "not published")
        print(f"{each.name:<44} {len(each.seeds)} × {each.minutes:>4.1f} min   {state}")
    total = expected_minutes(jobs, workers=workers)
    left = expected_minutes(outstanding(jobs, store, check), workers=workers)
    print(f"about {total:.0f} min with {workers} workers; {left:.0f} min are left")
    if check.commit:
        print(f"the latest check was at commit {check.commit}")


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks release",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("patterns", nargs="*", help="rows or tables; by default, all")
    parser.add_argument("--max-seeds", type=int, help="measure only each row's first seeds")
    parser.add_argument("--workers", type=int, default=WORKERS, help="runs at the same time")
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--list", action="store_true", help="list the rows, and measure nothing")
    action.add_argument("--check", action="store_true", help="mark stale rows, and measure nothing")
    action.add_argument("--again", action="store_true", help="measure current rows too")
    options = parser.parse_args()
    if options.workers < 1 or (options.max_seeds is not None and options.max_seeds < 1):
        parser.error("--workers and --max-seeds must be at least 1")
    return options


if __name__ == "__main__":
    main()
