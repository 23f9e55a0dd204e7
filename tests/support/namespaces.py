"""A private network namespace for a test, if the process has the privileges."""

from __future__ import annotations

import ctypes
import os
import subprocess
from collections.abc import Iterator

import pytest

CLONE_NEWNET = 0x40000000


@pytest.fixture
def namespace() -> Iterator[None]:
    """Move this thread to a loopback-only network, so that no multicast enters or leaves."""
    libc = ctypes.CDLL(None, use_errno=True)
    before = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        if libc.unshare(CLONE_NEWNET) != 0:
            pytest.skip(f"no right to make a network namespace ({os.strerror(ctypes.get_errno())})")
        try:
            subprocess.run(("ip", "link", "set", "lo", "up"), check=True)
            yield
        finally:
            assert libc.setns(before, CLONE_NEWNET) == 0
    finally:
        os.close(before)


def shell(line: str) -> bool:
    """Run a shell command in this thread's network. Return whether it succeeded."""
    return subprocess.run(line, shell=True, capture_output=True, check=False).returncode == 0
