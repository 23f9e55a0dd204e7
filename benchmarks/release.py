"""Measures the results in the benchmarks page, README.md and SECURITY.md, and writes them.

    python -m benchmarks release --restart    after the product has changed; up to eight hours
    python -m benchmarks release              continues after an interruption
    python -m benchmarks release --list       shows what is left to do

It needs committed code, and an idle machine for the timings, which run last. See
benchmarks/README.md for the setup. The exit status is 1 if a run fails.
"""

import argparse
import shutil
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from filelock import FileLock, Timeout

import p2pnode
from benchmarks import CACHE, RELEASE, ROOT, BenchmarkError, catalog
from benchmarks.common.jobs import WORKERS, Job, Measurement, expected_minutes, run_jobs
from benchmarks.page import rendering
from benchmarks.rivals import tuned
from benchmarks.store import Code, Store

TO_CONTINUE = "to measure what is missing, repeat the command without --restart or --again"


def plan(measurements: Sequence[Measurement], *, seeds_max: int | None = None) -> list[Job]:
    """Return the jobs. All first seeds come first, so that every row is soon filled."""
    jobs = [Job(each, seed) for each in measurements for seed in each.seeds[:seeds_max]]
    return sorted(jobs, key=lambda job: job.measurement.seeds.index(job.seed))


def missing(jobs: Sequence[Job], store: Store) -> list[Job]:
    """Return the jobs without a stored result."""
    return [job for job in jobs if job.seed not in store.runs(job.measurement.name)]


def measure(
    jobs: Sequence[Job], store: Store, *, checkout: Path = ROOT, workers: int = WORKERS
) -> list[Job]:
    """Store each result as soon as its job ends, and return the jobs that have failed.

    Raises:
        BenchmarkError: The code is not committed, or is not that of the stored results.
    """
    code = Code.read(checkout)
    store.check(code)
    failed = []
    with closing(run_jobs(jobs, workers=workers)) as results:
        for result in results:
            job = result.job
            if Code.read(checkout, instruments=()).product != code.product:
                raise BenchmarkError(
                    f"the product has changed while {job} ran",
                    f"return to {code.commit}, and run this command again",
                )
            if result.figures is None:
                failed.append(job)
                continue
            name = job.measurement.name
            store.add(name, job.seed, result.figures, code=code, seconds=result.seconds)
    return failed


def main() -> None:
    """Run the command line."""
    options = _parse()
    selected = catalog.select(options.patterns)
    jobs = plan(selected, seeds_max=options.max_seeds)
    if options.list:
        _print_list(selected, jobs, Store(RELEASE))
        return
    CACHE.mkdir(exist_ok=True)
    try:
        with FileLock(CACHE / "release.lock", blocking=False):
            _release(jobs, options)
    except Timeout:
        raise BenchmarkError("`release` already runs here", "wait for it, or stop it") from None


def _release(jobs: Sequence[Job], options: argparse.Namespace) -> None:
    if not Path(p2pnode.__file__).resolve().is_relative_to(ROOT / "p2pnode"):
        raise BenchmarkError(f"p2pnode comes from {p2pnode.__file__}", f"run this in {ROOT}")
    code = Code.read(ROOT)
    if not jobs:
        raise BenchmarkError("the selection is not published", "give its rows `seeds`, and commit")
    if options.restart:
        _back_up()
        RELEASE.unlink(missing_ok=True)
    store = Store(RELEASE)
    store.check(code)
    if options.again:
        _back_up()
        store.discard({job.measurement.name for job in jobs})
    jobs = missing(jobs, store)
    if any(job.measurement in tuned.MEASUREMENTS for job in jobs):
        tuned.prepare()  # The race runs last, and must not fail for its setup after hours.
    try:
        failed = measure(jobs, store, workers=options.workers)
    except KeyboardInterrupt:
        print(f"\nruns stored: {len(store.results)}\n  hint: {TO_CONTINUE}", file=sys.stderr)
        raise
    rendering.write(store)
    if failed:
        raise BenchmarkError(
            f"these runs have failed: {'; '.join(map(str, failed))}",
            "fix the errors above",
            TO_CONTINUE,
        )


def _back_up() -> None:
    if RELEASE.exists():
        copy = shutil.copy(RELEASE, CACHE / time.strftime("release-%Y%m%d-%H%M%S.jsonl"))
        print(f"discarding stored results; {copy} keeps a copy", file=sys.stderr)


def _print_list(selected: Sequence[Measurement], jobs: Sequence[Job], store: Store) -> None:
    for each in selected:
        stored = len(store.runs(each.name).keys() & each.seeds)
        state = f"{stored} of {len(each.seeds)} seeds stored" if each.seeds else "not published"
        print(f"{each.name:<40} {each.minutes:>5.1f} min per seed   {state}")
    left = expected_minutes(missing(jobs, store))
    print(f"about {expected_minutes(jobs):.0f} min on {WORKERS} cores; {left:.0f} min are left")
    try:
        store.check(Code.read(ROOT, instruments=()))
    except BenchmarkError as error:
        print(f"note: {error}")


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
    action.add_argument("--restart", action="store_true", help="first discard ALL stored results")
    action.add_argument("--again", action="store_true", help="replace the selection's results")
    options = parser.parse_args()
    if options.workers < 1 or (options.max_seeds is not None and options.max_seeds < 1):
        parser.error("--workers and --max-seeds must be at least 1")
    return options


if __name__ == "__main__":
    main()
