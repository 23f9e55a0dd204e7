"""On a full disk, a daemon must stay up, report it, keep its state, and resume when space returns.

The tmpfs lives in a mount namespace that ends with its process, so the machine's mounts are
untouched. `why_not` reports missing privileges.
"""

from __future__ import annotations

import errno
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.soak import disk
from tests.soak.counts import Outcome, quantile
from tests.soak.daemon import CHECKPOINT_EVERY, Daemon, Place, SoakError, Status
from tests.soak.swarm import SETTINGS
from tests.soak.watch import Watch

FULL = "disk full (daemon)"
SIZE = "16m"
FILLER = "filler"
WAITS = "waiting for free disk space"  # in the log of a start on a full disk
NOTICED_S_MAX = 60.0  # half a second, on a quiet machine
RETRY_S_MAX = 90.0  # a write to a full disk is retried within 30 s
MOUNT = (
    'mkdir -p "$1" && mount -t tmpfs -o size="$2",mode=700 tmpfs "$1" && echo ready && exec sleep '
    "7200"
)


def why_not() -> str:
    """Return why this scenario cannot run on this machine, or '' if it can."""
    tried = subprocess.run(
        ["unshare", "--mount", "sh", "-c", "mount -t tmpfs tmpfs /mnt"],
        capture_output=True,
        text=True,
        timeout=10,
        check=False,
    )
    return (
        ""
        if tried.returncode == 0
        else f"no rights to mount a tmpfs ({tried.stderr.strip()[:100]})"
    )


@contextmanager
def small_disk(directory: Path) -> Iterator[Place]:
    """Create a namespace in which `directory` is a tmpfs of `SIZE`."""
    command = ["unshare", "--mount", "sh", "-c", MOUNT, "sh", str(directory), SIZE]
    holder = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert holder.stdout is not None
        assert holder.stdout.readline().strip() == "ready", "no tmpfs"
        yield Place(
            ("nsenter", "--target", str(holder.pid), "--mount", "--"),
            Path(f"/proc/{holder.pid}/root"),
        )
    finally:
        holder.kill()
        holder.wait()
        if holder.stdout is not None:
            holder.stdout.close()


def fill(directory: Path) -> None:
    """Fill the disk completely."""
    with (directory / FILLER).open("ab", buffering=0) as file:
        size = 1 << 20
        while size:
            try:
                while file.write(bytes(size)) == size:
                    pass
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
            size //= 2


def free(directory: Path) -> None:
    """Free the space that `fill` took."""
    (directory / FILLER).unlink(missing_ok=True)


def complains(status: Status) -> bool:
    """Return whether the status reports a failure to write state, a checkpoint or a model."""
    return bool(status["storage_failures"]) or status["trainer"]["state"] == "failing"


def content(status: Status) -> bool:
    """Return whether all writes succeed again."""
    return not complains(status)


def full_disk(directory: Path, times: int, outcome: Outcome, **more: Any) -> Outcome:
    """Fill and free a daemon's disk repeatedly, then start the daemon on a full disk.

    The daemon has no peers.
    """
    back: list[float] = []
    with small_disk(directory / "small") as place:
        settings = {**SETTINGS, CHECKPOINT_EVERY: 0.2, **more}
        daemon = Daemon(directory / "small" / "node", settings, directory / "small.log", place)
        try:
            daemon.start()
            daemon.ready()
            daemon.learns_on(0)
            for _ in range(times):
                outcome.tried(FULL, _fill_and_free(daemon, back))
            outcome.tried(FULL, _start_on_a_full_one(daemon))
        finally:
            daemon.close()
    outcome.figures |= {
        "fills": times,
        "kept_again_s_p50": quantile(back, 0.5),
        "kept_again_s_max": quantile(back, 1.0),
    }
    return outcome


def _fill_and_free(daemon: Daemon, back: list[float]) -> str:
    """Return a description of the failure, or ''."""
    room = daemon.directory.parent
    try:
        daemon.until(content, "a disk with room")
        fill(room)
        try:
            status = daemon.until(complains, "saying that its disk is full", NOTICED_S_MAX)
            disk.kept(daemon.directory)
        finally:
            free(room)
        freed = time.monotonic()
        daemon.until(content, "saying that all is kept again", RETRY_S_MAX)
        back.append(time.monotonic() - freed)
        after = daemon.until(
            lambda now: now["sequence"] > status["sequence"] + 2, "new sequence numbers"
        )
        daemon.learns_on(after["steps"])
        disk.kept(daemon.directory)
    except (SoakError, ValueError) as error:
        return str(error)
    return "" if not after["errors"] else f"{after['errors']} errors: {daemon.tail()}"


def _start_on_a_full_one(daemon: Daemon) -> str:
    """Restart on a full disk. The daemon must wait for space, then keep its identity and model.

    Return a description of the failure, or ''.
    """
    before = daemon.status()
    daemon.signal(signal.SIGTERM)
    room = daemon.directory.parent
    try:
        daemon.wait(30.0, "SIGTERM")
        kept = disk.kept(daemon.directory)
        fill(room)
        log_at = daemon.log.stat().st_size
        try:
            daemon.start()
            _waits(daemon, log_at)
        finally:
            free(room)
        daemon.ready()
        status = daemon.status()
        if status["peer_id"] != before["peer_id"] or status["steps"] < kept.steps:
            return f"it started with {status['steps']} steps, and {kept.steps} were on its disk"
        daemon.until(content, "saying that all is kept again", RETRY_S_MAX)
        daemon.until(lambda now: now["sequence"] > status["sequence"] + 2, "new sequence numbers")
    except (SoakError, ValueError) as error:
        return str(error)
    return ""


def _waits(daemon: Daemon, log_at: int) -> None:
    """Wait until the daemon logs that it is waiting. Raises SoakError on exit or timeout."""
    with Watch([daemon.log.parent]) as watch:
        end = time.monotonic() + NOTICED_S_MAX
        while WAITS not in daemon.said(log_at):
            if not daemon.running or time.monotonic() > end:
                raise SoakError(
                    f"on a full disk {daemon.name} doesn't wait for room:\n{daemon.tail()}"
                )
            watch.until(lambda change: change.name == daemon.log.name, 1.0)
