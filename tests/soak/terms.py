"""After SIGTERM at any time, a daemon must exit with status 0 within 5 s and leave nothing behind.

This includes signals during startup, joining, transfers and checkpoints.

Files that appear in the data directory show which phase the daemon is in. Before its first file, a
process has no signal handler and nothing to clean up, so a signal may simply kill it. That case is
counted separately.
"""

from __future__ import annotations

import random
import re
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from os import cpu_count
from pathlib import Path

from p2pnode.node.trainers.supervisor import TrainerSupervisor
from tests.soak import disk
from tests.soak.counts import Outcome, quantile
from tests.soak.daemon import Daemon, SoakError, at_once, gone
from tests.soak.swarm import Swarm, troubles
from tests.soak.watch import Change, Watch
from tests.support.processes import PLAIN, descendants

TERMS = "sigterm"
STOP_S_MAX = 5.0
START_S_MAX = 60.0
INSTANT_S_MAX = 10.0  # longest wait for a phase; the signal is then sent anyway
ORPHAN_S_MAX = 2.0
POLL_S = 0.05
LOCK_FILE = "lock"  # each process writes its id into it
_LOST = re.compile(r"can't save its model|the last checkpoint failed|could not be saved in time")


def terms(swarm: Swarm, count: int, outcome: Outcome, seed: int = 0) -> Outcome:
    """Spread `count` signals over the victims, with one victim per CPU at a time.

    All daemons are training again at the end.
    """
    took: list[float] = []
    shares = [
        count // len(swarm.victims) + (i < count % len(swarm.victims))
        for i in range(len(swarm.victims))
    ]
    with ThreadPoolExecutor(max(1, min(cpu_count() or 1, len(swarm.victims)))) as pool:
        work = [
            pool.submit(
                _Ended(member, outcome, took, random.Random(f"{seed} {member.name}")).often, share
            )
            for member, share in zip(swarm.victims, shares, strict=True)
        ]
        for each in work:
            each.result()
    outcome.figures |= {
        "sigterms": count,
        "stop_s_p50": quantile(took, 0.5),
        "stop_s_max": quantile(took, 1.0),
    }
    return outcome


class _Ended:
    """A daemon that is terminated repeatedly."""

    def __init__(
        self, daemon: Daemon, outcome: Outcome, took: list[float], rng: random.Random
    ) -> None:
        self._daemon = daemon
        self._outcome = outcome
        self._took = took
        self._rng = rng
        self._moments: list[tuple[str, Callable[[Watch], None]]] = [
            ("start", self._start),
            ("checkpoint", lambda watch: self._seen(watch, "create", ".tmp")),
            ("join", self._join),
            ("transfer", lambda watch: self._seen(watch, "create", ".part")),
            ("work", lambda _: self._after(self._ready_and(1.0))),
        ]

    def often(self, times: int) -> None:
        """Cycle through the phases.

        The first signal goes to the process that is already running.
        """
        for number in range(times):
            name, moment = self._moments[(number + self._rng.randrange(2)) % len(self._moments)]
            if number:
                with self._watch() as watch:
                    self._daemon.start()
                    self._come_to(moment, watch)
            self._end(name)
        self._daemon.start()
        self._daemon.ready()
        self._daemon.learns_on(self._daemon.status()["steps"])

    # --- phases -----------------------------------------------------------------------------------

    def _watch(self) -> Watch:
        directory = self._daemon.directory
        return Watch(directory / name for name in (".", disk.RUN, disk.CHECKPOINTS, disk.BLOBS))

    def _come_to(self, moment: Callable[[Watch], None], watch: Watch) -> None:
        if watch.until(lambda change: change.name == LOCK_FILE, START_S_MAX) is None:
            raise SoakError(
                f"{self._daemon.name} has not begun within {START_S_MAX:.0f} s:\n"
                f"{self._daemon.tail()}"
            )
        moment(watch)

    def _start(self, _: Watch) -> None:
        self._after(self._rng.uniform(0, 3.0))

    def _join(self, _: Watch) -> None:
        """Wait until the transport listens. The core then starts to dial."""
        deadline = time.monotonic() + START_S_MAX
        while _port(self._daemon) is None and time.monotonic() < deadline:
            self._after(POLL_S)
        self._after(self._rng.uniform(0, 0.5))

    def _seen(self, watch: Watch, kind: str, part: str) -> None:
        """Wait until the running daemon writes a file or receives a model."""
        self._ready_and(0.0)

        def fits(change: Change) -> bool:
            return change.kind == kind and part in change.name

        watch.until(fits, INSTANT_S_MAX)
        self._after(self._rng.choice((0.0, self._rng.uniform(0, 0.02))))

    def _ready_and(self, seconds: float) -> float:
        """Wait until the daemon is ready, then for a random time up to `seconds`."""
        self._daemon.ready()
        return self._rng.uniform(0, seconds)

    def _after(self, seconds: float) -> None:
        with suppress(SoakError):
            self._daemon.wait(seconds, "a random time")

    # --- shutdown ---------------------------------------------------------------------------------

    def _end(self, moment: str) -> None:
        daemon = self._daemon
        below = descendants(daemon.pid)
        port = _port(daemon)
        log_at = daemon.log.stat().st_size
        daemon.signal(signal.SIGTERM)
        try:
            with at_once():
                status, seconds = daemon.ended(60.0, below)
        except SoakError as error:
            self._outcome.tried(TERMS, f"during {moment}: {error}")
            return
        self._took.append(seconds)
        complaints = [f"exit status {status}"] if status else []
        complaints += [f"{seconds:.1f} s"] if seconds > STOP_S_MAX else []
        complaints += [f"left {left}" for left in disk.left_over(daemon.directory)]
        complaints += [f"port {port} is still open"] if port in _listening() else []
        log_text = daemon.said(log_at)
        complaints += troubles(log_text) + [
            line for line in log_text.splitlines() if _LOST.search(line)
        ]
        complaints += _orphans(daemon.pid, below)
        text = f"{daemon.name} during {moment}: {'; '.join(complaints)}"
        self._outcome.tried(TERMS, text if complaints else "")


def _orphans(pid: int, below: dict[int, str]) -> list[str]:
    """Return surviving children of the daemon `pid`, and training processes that name it."""
    daemon_owned = {
        **below,
        **{child: line for child, line in _trainers() if line.split()[-2:-1] == [str(pid)]},
    }
    found = []
    for child, line in daemon_owned.items():
        try:
            gone(child, ORPHAN_S_MAX, line[-80:])
        except SoakError as error:
            found.append(str(error))
    return found


def _trainers() -> list[tuple[int, str]]:
    """Every training process on this machine, and its command line."""
    found = []
    for directory in Path("/proc").iterdir():
        if directory.name.isdigit():
            with suppress(OSError):
                line = (
                    (directory / "cmdline")
                    .read_bytes()
                    .replace(b"\0", b" ")
                    .decode("utf-8", "replace")
                    .strip()
                )
                found += (
                    [(int(directory.name), line)]
                    if any(program in line for program in (TrainerSupervisor.program, PLAIN))
                    else []
                )
    return found


def _port(daemon: Daemon) -> int | None:
    """Return the listening port, if it is known."""
    daemon_owned = _socket_inodes(daemon.pid)
    return next((port for inode, port in _listeners() if inode in daemon_owned), None)


def _socket_inodes(pid: int) -> set[int]:
    found = set()
    with suppress(OSError):
        for path in (Path("/proc") / str(pid) / "fd").iterdir():
            with suppress(OSError):
                if match := re.fullmatch(r"socket:\[(\d+)\]", path.readlink().name):
                    found.add(int(match[1]))
    return found


def _listeners() -> list[tuple[int, int]]:
    """Inode and port of every socket of this machine that listens on TCP/IPv4."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return [(int(row[9]), int(row[1].split(":")[1], 16)) for row in rows if row[3] == "0A"]


def _listening() -> set[int]:
    return {port for _, port in _listeners()}
