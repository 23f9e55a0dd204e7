"""Check this machine's clock and its limit on open files."""

from __future__ import annotations

import contextlib
import resource
import sys
from collections.abc import Iterator
from pathlib import Path

from p2pnode.config.invitation import date
from p2pnode.monitoring.doctor.finding import Finding, FindingCode, fail, ok, unknown, warn
from p2pnode.network.limits import TransportLimits
from p2pnode.network.open_files import files_needed

EARLIEST_PLAUSIBLE_TIME = 1_767_225_600.0  # 2026-01-01, before this program was written.
MAX_FUTURE_MTIME_S = 3600.0  # A file that is further in the future shows a clock change.


def check_descriptors(pid: int | None) -> Iterator[Finding]:
    """Check that the limit on open files allows the maximum number of connections.

    Args:
        pid: The running daemon, or None to check the limit that a new daemon would have.
    """
    limits = TransportLimits()
    needed = files_needed(limits)
    allowed = _open_file_limit(pid)
    if allowed is None:
        text = f"the limit on open files of process {pid} is unknown; it needs {needed}"
        yield unknown("descriptors", text)
    elif allowed < needed:
        yield fail(
            "descriptors",
            FindingCode.OPEN_FILE_LIMIT,
            f"the limit on open files is {allowed}, and {limits.connections_max} connections need "
            f"{needed}",
            f"set LimitNOFILE={4 * needed} in its service, or run `ulimit -Hn {4 * needed}` as "
            "root",
        )
    else:
        yield ok(
            "descriptors", f"the limit on open files is {allowed}; at most {needed} are needed"
        )


def _open_file_limit(pid: int | None) -> int | None:
    limit = None
    if pid is None:
        # A daemon raises its soft limit up to the hard limit.
        _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    elif sys.platform == "linux":
        with contextlib.suppress(OSError):  # The process has ended.
            limit, _ = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit


def check_clock(directory: Path, now: float) -> Iterator[Finding]:
    """Check that the Unix time `now` is plausible, and not earlier than the node's files."""
    reading = f"the clock shows {date(now)}"
    remedy = "set it, or enable time synchronization (`timedatectl set-ntp true`)"
    if now < EARLIEST_PLAUSIBLE_TIME:
        text = f"{reading}, which is in the past"
        yield fail("clock", FindingCode.CLOCK_IN_THE_PAST, text, remedy)
    elif _has_file_newer_than(directory, now + MAX_FUTURE_MTIME_S):
        text = f"{reading}, but this node has newer files, so the clock was set back"
        yield warn("clock", FindingCode.CLOCK_SET_BACK, text, remedy)
    else:
        yield ok("clock", reading)


def _has_file_newer_than(directory: Path, moment: float) -> bool:
    try:
        return any(path.stat().st_mtime > moment for path in directory.iterdir())
    except OSError:
        return False
