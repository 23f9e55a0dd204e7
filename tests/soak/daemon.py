"""A daemon process that can be stopped in any way and restarted in the same directory.

The daemon is observed only through its control socket, its log and /proc. Every wait has a
deadline, and a timeout reports what was awaited and the end of the log.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pnode.config.config import Config, config_key, modes_using
from p2pnode.errors import ControlError, NotRunning
from p2pnode.monitoring.client import ask
from p2pnode.protocols.modes import LEARNING_MODES
from tests.soak.launch import TRAINER_VARIABLE
from tests.support.processes import ROOT, alive, environment

LAUNCH = (sys.executable, "-m", "tests.soak.launch")
READY_S_MAX = 240.0  # for a busy machine; normally 4 s
UNTIL_S_MAX = 120.0  # for a busy machine; normally 1 s
# Polling interval. The control API does not push updates.
SEARCH_S = 0.05
TASK = "tests.soak.task:make_task"
CHECKPOINT_EVERY = (
    "checkpoint_every_s" if "checkpoint_every_s" in Config.__dataclass_fields__ else "save_every_s"
)

Status = dict[str, Any]


class SoakError(AssertionError):
    """An expected condition did not occur."""


@dataclass(frozen=True, slots=True)
class Place:
    """The namespace in which a daemon runs.

    `prefix` is the command that enters it. `root` is its file system as seen from this process.
    """

    prefix: tuple[str, ...] = ()
    root: Path = Path("/")

    def seen(self, path: Path) -> Path:
        """Translate a path inside the namespace to a path for this process."""
        return self.root / path.relative_to("/")


HERE = Place()


@dataclass(frozen=True, slots=True)
class Usage:
    """The resource usage of a process.

    `memory` is anonymous memory in bytes, resident or swapped. File-backed pages are excluded.
    """

    files: int
    threads: int
    memory: int


class Daemon:
    """A node. `settings` are keys of the config file, and each restart appends to `log`."""

    def __init__(
        self,
        directory: Path,
        settings: Mapping[str, Any],
        log: Path,
        place: Place = HERE,
        program: Sequence[str] = LAUNCH,
    ) -> None:
        self.name = directory.name
        self.directory = place.seen(directory)
        self.log = log
        self.process: subprocess.Popen[str] | None = None
        self.began = 0.0  # Start time of the current process.
        settings = dict(settings)
        self._trainer = settings.pop("trainer", "")  # A module in place of the real one.
        users = {key: modes_using(key) for key in settings}
        self.settings = {
            key: value
            for key, value in settings.items()
            if settings["mode"] in (users[key] or LEARNING_MODES)
        }
        self._place = place
        self._program = tuple(program)
        self._inner = directory

    # --- lifecycle --------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the process without waiting for it."""
        self.close()
        settings = [
            part
            for key, value in self.settings.items()
            for part in ("--set", f"{config_key(key)}={_text(value)}")
        ]
        command = [
            *self._place.prefix,
            *self._program,
            "run",
            "--json",
            "--data-dir",
            str(self._inner),
            *settings,
        ]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                command,
                cwd=ROOT,
                env=environment(**{TRAINER_VARIABLE: self._trainer}),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        self.began = time.monotonic()

    def ready(self, seconds: float = READY_S_MAX) -> dict[str, Any]:
        """Wait for the daemon's ready message and return it."""
        assert self.process is not None, "start it first"
        assert self.process.stdout is not None
        found, _, _ = select.select([self.process.stdout], [], [], seconds)
        line = self.process.stdout.readline() if found else ""
        if not line:
            raise SoakError(f"{self.name} has not started within {seconds:.0f} s:\n{self.tail()}")
        document: dict[str, Any] = json.loads(line)
        return document

    @property
    def pid(self) -> int:
        assert self.process is not None, "start it first"
        return self.process.pid

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def signal(self, number: signal.Signals) -> None:
        """Signal only the daemon process, if it is alive."""
        assert self.process is not None
        with contextlib.suppress(ProcessLookupError):
            self.process.send_signal(number)

    def wait(self, seconds: float, what: str) -> int:
        """Wait up to `seconds` for the exit status."""
        assert self.process is not None
        try:
            return self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise SoakError(
                f"{self.name} has not ended within {seconds:.0f} s of {what}:\n{self.tail()}"
            ) from None

    def ended(self, seconds: float, below: Iterable[int] = ()) -> tuple[int, float]:
        """Wait up to `seconds`, and return the exit status and the time taken.

        Time spent waiting for a CPU is not counted. `below` lists the processes that the daemon
        must stop itself.
        """
        assert self.process is not None
        pids = (self.pid, *below)
        began = time.monotonic()
        before = _starved_s(pids)
        starved = before
        while time.monotonic() - began < seconds:
            try:
                status = self.process.wait(SEARCH_S)
            except subprocess.TimeoutExpired:
                starved = max(starved, _starved_s(pids))
            else:
                return status, max(0.0, time.monotonic() - began - (starved - before))
        raise SoakError(f"{self.name} has not ended within {seconds:.0f} s:\n{self.tail()}")

    def close(self) -> None:
        """Kill the daemon if it is alive, and close its pipe."""
        if self.process is None:
            return
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGCONT)
            self.process.kill()
            self.process.wait()
        if self.process.stdout is not None:
            self.process.stdout.close()
        self.process = None

    # --- status and log ---

    def status(self) -> Status:
        """Return the status. Raises `NotRunning` or `TimeoutError`."""
        return ask(self.directory, {"do": "status"})

    def until(
        self, fits: Callable[[Status], Any], what: str, seconds: float = UNTIL_S_MAX
    ) -> Status:
        """Wait for a matching status. `what` briefly describes the condition."""
        end = time.monotonic() + seconds
        status: Status = {}
        while True:
            try:
                status = self.status()
            except (NotRunning, TimeoutError, ControlError):
                if not self.running:
                    raise SoakError(
                        f"{self.name} ended while it should come to {what}:\n{self.tail()}"
                    ) from None
            else:
                if fits(status):
                    return status
            if time.monotonic() > end:
                raise SoakError(
                    f"{self.name} has not come to {what} within {seconds:.0f} s: {brief(status)}\n"
                    f"{self.tail()}"
                )
            time.sleep(SEARCH_S)

    def learns_on(self, beyond: int, seconds: float = UNTIL_S_MAX) -> Status:
        """Wait for a status with more than `beyond` steps."""
        return self.until(
            lambda status: status["steps"] > beyond, f"more than {beyond} steps", seconds
        )

    def said(self, since: int = 0) -> str:
        """Return the log from byte `since` on."""
        with contextlib.suppress(FileNotFoundError), self.log.open("rb") as file:
            file.seek(since)
            return file.read().decode("utf-8", "replace")
        return ""

    def tail(self) -> str:
        """Return the end of the log."""
        return "\n".join(self.said().splitlines()[-15:])

    def usage(self) -> Usage:
        """Return the daemon's usage, without its training process."""
        return usage(self.pid)


def _starved_s(pids: Iterable[int]) -> float:
    """Return the total time that the processes' live threads have waited for a CPU."""
    waited = 0
    for pid in pids:
        for thread in (Path("/proc") / str(pid) / "task").glob("*/schedstat"):
            with contextlib.suppress(OSError):
                waited += int(thread.read_text().split()[1])
    return waited / 1e9


def usage(pid: int) -> Usage:
    """Return the usage of a process. Raises OSError if it does not exist."""
    directory = Path("/proc") / str(pid)
    proc_status = dict(
        line.split(":\t", 1) for line in (directory / "status").read_text().splitlines()
    )
    # File-backed pages belong to the kernel's cache.
    own = (
        sum(int(proc_status[key].split()[0]) for key in ("RssAnon", "VmSwap") if key in proc_status)
        * 1024
    )
    return Usage(len(os.listdir(directory / "fd")), len(os.listdir(directory / "task")), own)


@contextlib.contextmanager
def at_once() -> Iterator[None]:
    """Raise this thread's priority, for precisely timed signals and for measurements.

    This does nothing without the necessary privileges.
    """
    usual = os.sched_getscheduler(0)
    try:
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    except OSError:
        yield
        return
    try:
        yield
    finally:
        os.sched_setscheduler(0, usual, os.sched_param(0))


def gone(pid: int, seconds: float, what: str) -> None:
    """Wait until a process that isn't our child has ended."""
    end = time.monotonic() + seconds
    try:
        ended = os.pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        while alive(pid):
            if not select.select([ended], [], [], max(0.0, end - time.monotonic()))[0] and alive(
                pid
            ):
                raise SoakError(f"{what} (process {pid}) is still there after {seconds:.0f} s")
    finally:
        os.close(ended)


def brief(status: Status) -> dict[str, Any]:
    """Summarize a status for an error message."""
    keys = (
        "state",
        "phase",
        "peers",
        "age",
        "steps",
        "sequence",
        "merges",
        "errors",
        "faults",
        "trainer",
        "storage_failures",
        "ledger",
    )
    return {key: status.get(key) for key in keys}


def _text(value: Any) -> str:
    """Format a value for the config file."""
    return str(value).lower() if isinstance(value, bool) else str(value)
