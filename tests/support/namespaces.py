"""A private network namespace for a test, if the process has the privileges."""

import os
import subprocess
from collections.abc import Iterator

import pytest


@pytest.fixture
def namespace() -> Iterator[None]:
    """Move this thread to a loopback-only network, so that no multicast enters or leaves."""
    with open("/proc/thread-self/ns/net") as before:
        try:
            os.unshare(os.CLONE_NEWNET)
        except OSError as error:
            pytest.skip(f"no right to make a network namespace ({error.strerror})")
        try:
            subprocess.run(("ip", "link", "set", "lo", "up"), check=True)
            yield
        finally:
            os.setns(before, os.CLONE_NEWNET)


def shell(line: str) -> bool:
    """Run a shell command in this thread's network. Return whether it succeeded."""
    return subprocess.run(line, shell=True, capture_output=True, check=False).returncode == 0
