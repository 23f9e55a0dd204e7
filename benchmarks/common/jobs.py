"""Runs measurements, each seed in a process of its own. A timing has the machine to itself.

The processes are forks, which inherit the imports. They lack torch's threads, so a program must not
compute with several threads before it calls `run_jobs`.
"""

import multiprocessing
import os
import signal
import sys
import time
import traceback
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait

import torch

from benchmarks.common.processes import signal_tree
from benchmarks.common.records import Record
from p2pnode.cpus import usable_cpus

WORKERS = usable_cpus()
TIMING_CORES = 2  # On any machine, so that the method of a timing stays the same.
# A job hangs if it takes this many times as long as expected, counting at least a minute.
HANG_FACTOR = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """What one or a few rows of a table need. It includes their baselines.

    Attributes:
        name: As in "epochs/cnn", where "epochs" names the table.
        run: Takes a seed, and returns the figures.
        seeds: Those of a release. Without any, the measurement is not published.
        minutes: About how long a seed takes on a core with 2 GHz.
        is_timed: Whether its figures depend on the machine's load.
    """

    name: str
    run: Callable[[int], Record]
    seeds: Sequence[int] = (1, 2, 3)
    minutes: float
    is_timed: bool = False


@dataclass(frozen=True, slots=True)
class Job:
    """One seed of a measurement."""

    measurement: Measurement
    seed: int

    def __str__(self) -> str:
        return f"{self.measurement.name}, seed {self.seed}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Finished:
    """A job that has ended. `figures` is None if it has failed."""

    job: Job
    figures: Record | None
    seconds: float


def expected_minutes(jobs: Iterable[Job], *, workers: int = WORKERS) -> float:
    """Return about how long `run_jobs` takes."""
    measurements = [job.measurement for job in jobs]
    timed = sum(each.minutes for each in measurements if each.is_timed)
    parallel = [each.minutes for each in measurements if not each.is_timed]
    return timed + max([sum(parallel) / workers, *parallel])


def run_jobs(jobs: Sequence[Job], *, workers: int = WORKERS) -> Generator[Finished]:
    """Yield each job when it ends, and report the progress and all failures on stderr.

    Timings run last. Closing the iterator kills the jobs that still run.
    """
    import torch._dynamo  # noqa: F401 - each job's optimizer would import it, which takes seconds

    waiting = deque(sorted(jobs, key=lambda job: job.measurement.is_timed))
    running: dict[Connection, _Worker] = {}
    _report(f"runs to do: {len(jobs)}, in about {expected_minutes(jobs, workers=workers):.0f} min")
    try:
        for count in range(1, len(jobs) + 1):
            while waiting and len(running) < (1 if waiting[0].measurement.is_timed else workers):
                idle_cores = _cores(workers) - {each.core for each in running.values()}
                worker = _Worker(waiting.popleft(), core=min(idle_cores, default=None))
                running[worker.connection] = worker
            finished = running.pop(wait(running)[0]).finish()
            remaining = [*waiting, *(worker.job for worker in running.values())]
            verdict = "FAILED after" if finished.figures is None else "took"
            _report(
                f"[{count}/{len(jobs)}] {finished.job} {verdict} {finished.seconds:.0f} s; "
                f"about {expected_minutes(remaining, workers=workers):.0f} min left"
            )
            yield finished
    finally:
        for worker in running.values():
            worker.kill()


def _cores(workers: int) -> set[int]:
    """Return the cores to which jobs are pinned, if they fill the machine.

    The threads of a virtual run take turns, which is about 30% faster on one core.
    """
    cores = _allowed_cores()
    return cores if len(cores) == workers else set()


def _allowed_cores() -> set[int]:
    return os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else set()


class _Worker:
    def __init__(self, job: Job, *, core: int | None) -> None:
        context = multiprocessing.get_context("fork")
        self.job = job
        self.core = None if job.measurement.is_timed else core
        self.connection, sender = context.Pipe(duplex=False)
        self._started_at = time.monotonic()
        self._process = context.Process(target=self._run, args=(sender,))
        with closing(sender):
            self._process.start()

    def finish(self) -> Finished:
        try:
            figures = self.connection.recv()
        except EOFError:
            self._process.join()
            status = self._process.exitcode
            cause = "hangs" if status == -signal.SIGALRM else f"has died with status {status}"
            _report(f"the process of {self.job} {cause}")
            figures = None
        self.kill()
        return Finished(job=self.job, figures=figures, seconds=time.monotonic() - self._started_at)

    def kill(self) -> None:
        if self._process.is_alive():
            signal_tree(self._process.pid, signal.SIGKILL)
        with suppress(ProcessLookupError, PermissionError):  # The orphans of a dead job.
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.join()
        self.connection.close()

    def _run(self, sender: Connection) -> None:
        os.setsid()  # On Ctrl-C, the parent kills this job.
        os.register_at_fork(after_in_child=sender.close)  # A child would hide this job's death.
        for number in (signal.SIGALRM, signal.SIGTERM):
            signal.signal(number, signal.SIG_DFL)
        signal.alarm(round(60 * HANG_FACTOR * max(1, self.job.measurement.minutes)))
        if self.core is not None:
            os.sched_setaffinity(0, {self.core})
        elif self.job.measurement.is_timed and (cores := sorted(_allowed_cores())):
            os.sched_setaffinity(0, cores[:TIMING_CORES])
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        try:
            figures = self.job.measurement.run(self.job.seed)
        except Exception:
            traceback.print_exc()
            figures = None
        sender.send(figures)


def _report(line: str) -> None:
    print(line, file=sys.stderr, flush=True)
