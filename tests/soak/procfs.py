"""Reads the resources of a process from /proc, and controls this thread's scheduling."""

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Usage:
    """The resource usage of a process.

    `memory` is anonymous memory in bytes, resident or swapped. File-backed pages are excluded.
    """

    files: int
    threads: int
    memory: int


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
def high_priority() -> Iterator[None]:
    """Raise this thread's priority, for precisely timed signals.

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


def is_listening(port: int) -> bool:
    """Return True if a socket listens on this TCP port, without connecting to it."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return any(row[1].endswith(f":{port:04X}") and row[3] == "0A" for row in rows)


def trainers_of(pid: int) -> list[int]:
    """Return the processes that name `pid` as their node, even if that has ended."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            match path.read_bytes().split(b"\0"):
                case [_, b"-P", b"-m", _, _, parent, *_] if parent == b"%d" % pid:
                    found.append(int(path.parent.name))
    return found
