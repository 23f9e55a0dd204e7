"""On a full disk, a daemon stays up, reports it, keeps its state, and resumes when space returns.

The tmpfs lives in a mount namespace that ends with its process, so the machine's mounts are
untouched.
"""

import errno
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.soak import IS_LONG_FORM, TIMEOUT_S, TRIALS, disk
from tests.soak.swarm import Member
from tests.support.processes import PLAIN
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.quality, pytest.mark.timeout(TIMEOUT_S)]

FILLER = "filler"
RETRY_S_MAX = 90.0  # A failed write is retried within 30 s.
MOUNT = 'mount -t tmpfs -o size=16m,mode=700 tmpfs "$0" && echo ready && exec cat'


@pytest.fixture
def member(tmp_path: Path) -> Iterator[Member]:
    """A daemon on a small disk. Its log is on the usual disk."""
    command = ["unshare", "--mount", "sh", "-c", MOUNT, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        if not holder.stdout.readline():
            pytest.skip("no privileges to mount a tmpfs")
        prefix = ("nsenter", "--target", str(holder.pid), "--mount", "--")
        settings = {"trainer": "" if IS_LONG_FORM else PLAIN, "checkpoint_every_s": 0.2}
        with closing(Member(tmp_path / "node", "models", prefix=prefix, **settings)) as daemon:
            daemon.directory = Path(f"/proc/{holder.pid}/root{daemon.directory}")
            daemon.wait_ready()
            yield daemon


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


def reports_failure(status: dict[str, Any]) -> bool:
    return bool(status["storage_failures"]) or status["trainer"]["state"] == "failing"


def check_recovery(member: Member) -> None:
    member.until(lambda status: not reports_failure(status), RETRY_S_MAX)
    member.wait_for_more("sequence", count=3)
    member.wait_for_more("steps")
    disk.kept(member.directory)
    assert member.status()["errors"] == 0


def test_daemon_reports_and_recovers_from_full_disk(member: Member) -> None:
    mount = member.directory.parent
    member.wait_for_more("steps")
    for _ in range(TRIALS if IS_LONG_FORM else 1):
        fill(mount)
        member.until(reports_failure)
        disk.kept(member.directory)
        (mount / FILLER).unlink()
        check_recovery(member)

    peer_id = member.peer_id
    assert member.end() < 30
    kept = disk.kept(member.directory)
    fill(mount)
    member.log.write_text("")
    member.start()
    notice = "waiting for free disk space"
    wait_for(lambda: notice in member.log.read_text(), notice)
    (mount / FILLER).unlink()
    member.wait_ready()
    assert member.status()["peer_id"] == peer_id
    assert member.status()["steps"] >= kept.steps
    check_recovery(member)
