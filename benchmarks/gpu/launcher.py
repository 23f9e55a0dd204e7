"""Runs cases in real processes. No process and no temporary file outlasts its case."""

import json
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Generator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.processes import signal_tree
from benchmarks.common.records import Record
from benchmarks.gpu.rows import Case
from benchmarks.gpu.sites import Site

POLL_INTERVAL_S = 0.1
LOG_END_LINES = 15
LINE_CHARACTERS_MAX = 800
PROFILER = ("py-spy", "record", "--rate=40", "--subprocesses", "--threads", "--nonblocking")


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """How cases are run.

    Attributes:
        jobs: The number of cases that run at once. A timed case always runs alone.
        timeout_s: For each case.
        logs: A directory that keeps the output of the scripts and the logs of their nodes.
        is_profiled: Whether py-spy samples the first script and its node, into `logs`.
    """

    jobs: int = 1
    timeout_s: float = 600.0
    logs: Path | None = None
    is_profiled: bool = False


class Trial:
    """The running scripts of one case."""

    def __init__(self, case: Case, options: Options) -> None:
        self.case = case
        self._options = options
        self._started = time.monotonic()
        self._directory = Path(tempfile.mkdtemp(prefix="p2pnode-gpu-"))
        self._sites = [Site(case, index, self._directory) for index in range(case.processes)]
        self._processes = [self._start(site) for site in self._sites]

    def poll(self) -> Record | None:
        """Return the result, or None while the case runs."""
        statuses = [process.poll() for process in self._processes]
        for site, status in zip(self._sites, statuses, strict=True):
            # The status of a profiled script is that of its profiler.
            if status is not None and not site.figures_file.exists():
                return self._failure(f"member {site.index} has ended with status {status}", [site])
        if None not in statuses:
            members = [json.loads(site.figures_file.read_text("utf-8")) for site in self._sites]
            return self._result(combine(members))
        if time.monotonic() - self._started > self._options.timeout_s:
            return self._failure(f"timed out after {self._options.timeout_s:g} s", self._sites[:2])
        return None

    def close(self) -> None:
        """Kill what still runs, and remove the members' directories."""
        for process in self._processes:
            if process.poll() is None:
                signal_tree(process.pid, signal.SIGKILL)
                process.wait()
        if self._options.logs is not None:
            name = f"{self.case.row}-{self.case.arm}-{self.case.seed}"
            target = self._options.logs / name.replace("/", "-").replace(":", "-")
            target.mkdir(parents=True, exist_ok=True)
            for pattern in ("*.out", "*.profile", "*/*.log"):
                for path in self._directory.glob(pattern):
                    shutil.copy(path, target / "-".join(path.relative_to(self._directory).parts))
        shutil.rmtree(self._directory, ignore_errors=True)

    def _start(self, site: Site) -> subprocess.Popen[bytes]:
        arguments = [json.dumps(asdict(self.case)), str(site.index), str(self._directory)]
        command = [sys.executable, "-m", "benchmarks.gpu.member", *arguments]
        if self._options.is_profiled and site.index == 0:
            profile = site.data_dir.with_suffix(".profile")
            command = [*PROFILER, "--format=raw", f"--output={profile}", "--", *command]
        with site.output_file.open("wb") as output:
            return subprocess.Popen(
                command,
                cwd=ROOT,
                env=_environment(self.case),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )

    def _failure(self, reason: str, sites: Sequence[Site]) -> Record:
        log = [
            f"member {site.index}: {line}"
            for site in sites
            for line in _read_lines(site.output_file)[-LOG_END_LINES:]
        ]
        return self._result({"failure": reason, "log": log})

    def _result(self, figures: Record) -> Record:
        warnings = []
        for site in self._sites:
            warnings += [line for line in _read_lines(site.output_file) if "arning:" in line]
            for path in site.data_dir.glob("*.log"):
                lines = _read_lines(path)
                warnings += [line for line in lines if " WARNING " in line or " ERROR " in line]
        return {
            **asdict(self.case),
            **figures,
            "wall_s": time.monotonic() - self._started,
            "warnings": list(dict.fromkeys(warnings)),
        }


def run_cases(cases: Sequence[Case], options: Options) -> Generator[Record]:
    """Start the cases in their order, and yield each result as soon as it exists."""
    waiting = deque(cases)
    running: list[Trial] = []
    try:
        while waiting or running:
            while waiting and may_start(waiting[0], [t.case for t in running], jobs=options.jobs):
                running.append(Trial(waiting.popleft(), options))
            time.sleep(POLL_INTERVAL_S)
            for trial in list(running):
                if (result := trial.poll()) is not None:
                    running.remove(trial)
                    trial.close()
                    yield result
    finally:
        for trial in running:
            trial.close()


def may_start(case: Case, running: Sequence[Case], *, jobs: int) -> bool:
    """Return whether a case may run beside the others."""
    if not running:
        return True
    return len(running) < jobs and not any(other.is_timed for other in (case, *running))


def combine(members: Sequence[Record]) -> Record:
    """Return the worst member's value of each figure, and whether all saved the same file."""
    combined: Record = {}
    for name in members[0]:
        values = [member[name] for member in members]
        if name == "digest":
            combined["is_identical"] = len(set(values)) == 1
        elif isinstance(values[0], str):
            combined[name] = ", ".join(sorted(set(values)))
        elif any(map(math.isnan, values)):
            combined[name] = math.nan
        else:
            combined[name] = min(values) if name == "accuracy" else max(values)
    return combined


def _environment(case: Case) -> dict[str, str]:
    """Return this environment without the user's settings of p2pnode."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("P2PNODE_") or name == "P2PNODE_DATA"
    }
    threads = 1 if case.device == "cpu" else 2  # Several members share the CPU.
    return {"OMP_NUM_THREADS": str(threads), **kept}


def _read_lines(path: Path) -> list[str]:
    return [line[:LINE_CHARACTERS_MAX] for line in path.read_text("utf-8", "replace").splitlines()]
