"""A data directory on a small tmpfs that fills up: the daemon stays, says so, keeps what it has,
and goes on when there is room.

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
WAITS = "waiting for room"  # in the log of a start on a full disk
NOTICED_S_MAX = 60.0  # half a second, on a quiet machine
RETRY_S_MAX = 90.0  # what was full is tried again after half a minute at most
MOUNT = (
    'mkdir -p "$1" && mount -t tmpfs -o size="$2",mode=700 tmpfs "$1" && echo ready && exec sleep '
    "7200"
)


def why_not() -> str:
    """What is missing for a full disk here, or ''."""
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
    """A place where `directory` is a tmpfs of `SIZE`."""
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
    """Take all the room there is, to the last byte."""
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
    """Give the room back."""
    (directory / FILLER).unlink(missing_ok=True)


def complains(status: Status) -> bool:
    """Whether the status says that something can't be kept: a state, a checkpoint, a model for
    others.
    """
    return bool(status["storage_failures"]) or status["trainer"]["state"] == "failing"


def content(status: Status) -> bool:
    """Whether all is kept again."""
    return not complains(status)


def full_disk(directory: Path, times: int, outcome: Outcome, **more: Any) -> Outcome:
    """Fill and free the disk of one daemon so often, then start it on a full one.

    It is alone: others need nothing of it here.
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
    """What went wrong, or ''."""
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
    """Stop, fill, start: it waits for room, and then is the same node with its model.

    What went wrong, or ''.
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
    """Until it says that it waits. Raises SoakError when it ends, or says nothing."""
    with Watch([daemon.log.parent]) as watch:
        end = time.monotonic() + NOTICED_S_MAX
        while WAITS not in daemon.said(log_at):
            if not daemon.running or time.monotonic() > end:
                raise SoakError(
                    f"on a full disk {daemon.name} doesn't wait for room:\n{daemon.tail()}"
                )
            watch.until(lambda change: change.name == daemon.log.name, 1.0)
