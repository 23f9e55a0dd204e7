"""The traces at the latest check. A result is current if it was measured with the same ones.

A CPU that rounds differently gives other traces for the same code. So a trace counts as changed
only if it also differs from what the commit of the previous check gives on this CPU. Otherwise it
keeps its stored value, which thereby names one behavior on all CPUs.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Self

from benchmarks import ROOT, BenchmarkError
from benchmarks.common.jobs import WORKERS, Job, Measurement, run_jobs
from benchmarks.store import Result, git
from benchmarks.traces.rows import dependencies
from benchmarks.traces.runs import RUNS, SEED, SOURCES
from p2pnode.storage.durable import write_atomically

TRACES = [*RUNS, *SOURCES]
MINUTES = 0.1  # Of one run.
BUNDLE = Path("p2pnode", "_bundled")  # The installation writes it, and git ignores it.


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """The traces at a commit, by name. Before the first check, both are empty."""

    commit: str = ""
    traces: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def read(cls, path: Path) -> Self:
        """Return the stored check. Raises `BenchmarkError` if the file is damaged."""
        try:
            return cls(**json.loads(path.read_text("utf-8")))
        except FileNotFoundError:
            return cls()
        except (ValueError, TypeError) as error:
            raise BenchmarkError(f"{path} is damaged: {error}", "restore it from git") from error

    def write(self, path: Path) -> None:
        """Replace the stored check."""
        write_atomically(path, [f"{json.dumps(asdict(self), indent=2)}\n".encode()])

    def traces_of(self, row: str) -> dict[str, str]:
        """Return what to store with a new result of a row."""
        return {name: self.traces[name] for name in dependencies(row)}

    def changes_since(self, result: Result) -> list[str]:
        """Return the traces that make a result stale. An unknown trace counts as changed."""
        return [
            name
            for name in dependencies(result.name)
            if name not in result.traces or result.traces[name] != self.traces.get(name)
        ]

    def renewed(
        self,
        commit: str,
        traces: Mapping[str, str],
        *,
        workers: int = WORKERS,
        checkout: Path = ROOT,
    ) -> Check:
        """Return the next check, given the traces that `compute` has returned at `commit`."""
        comparable = [name for name in RUNS if name in traces and name in self.traces]
        differing = [name for name in comparable if traces[name] != self.traces[name]]
        earlier = _replay(self.commit, differing, workers, checkout) if differing else {}
        kept = {name: self.traces[name] for name in earlier if earlier[name] == traces[name]}
        return Check(commit=commit, traces={**traces, **kept})


def compute(names: Sequence[str] = TRACES, *, workers: int = WORKERS) -> dict[str, str]:
    """Return some traces of the code as it is. Raises `BenchmarkError` if a run fails."""
    try:
        traces = {name: SOURCES[name]() for name in names if name in SOURCES}
    except FileNotFoundError as error:
        raise BenchmarkError(str(error), "correct it in benchmarks/traces/runs.py") from error
    jobs = [_job(name, RUNS[name]) for name in names if name in RUNS]
    with closing(run_jobs(jobs, workers=workers)) as results:
        for result in results:
            name = result.job.measurement.name
            if result.figures is None:
                raise BenchmarkError(f"the short run {name} has failed", "see the error above")
            traces[name] = result.figures["trace"]
    return {name: traces[name] for name in names}


def _job(name: str, run: Callable[[], str]) -> Job:
    return Job(Measurement(name=name, run=lambda _: {"trace": run()}, minutes=MINUTES), SEED)


def _replay(commit: str, names: Sequence[str], workers: int, checkout: Path) -> dict[str, str]:
    """Return the traces of an earlier commit on this CPU, or nothing if it can't run."""
    print(f"traces differ; repeating them at {commit}, to rule out the CPU", file=sys.stderr)
    command = [sys.executable, "-m", "benchmarks", "traces", f"--workers={workers}", *names]
    with TemporaryDirectory() as directory:
        copy = Path(directory)
        try:
            git(checkout, "clone", "--quiet", "--shared", "--no-checkout", ".", directory)
            git(copy, "checkout", "--quiet", "--detach", commit)
            (copy / BUNDLE).symlink_to(ROOT / BUNDLE)
            return dict(json.loads(subprocess.check_output(command, cwd=copy)))
        except BenchmarkError, subprocess.CalledProcessError:
            print(f"warning: can't run {commit}, so these traces count as changed", file=sys.stderr)
            return {}
