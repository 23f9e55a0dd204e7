"""A pytest plugin that fails the test that leaves a listening socket open.

Without it, the garbage collector finds the socket later, and its `ResourceWarning` fails an
unrelated test. Sockets that a module's fixture opens are exempt.
"""

import gc
import os
import socket
import stat
import time
import warnings
from collections.abc import Generator
from contextlib import suppress
from typing import Any

import pytest

GRACE_S = 5.0  # Another thread may still be closing the socket.

_known: set[tuple[int, int]] = set()


def listening_sockets() -> set[tuple[int, int]]:
    """Return the descriptor and the inode of each listening socket in this process."""
    found = set()
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # The descriptor was closed in the meantime.
            status = os.fstat(descriptor)
            if stat.S_ISSOCK(status.st_mode) and _is_listening(descriptor):
                found.add((descriptor, status.st_ino))
    return found


def _is_listening(descriptor: int) -> bool:
    borrowed = socket.socket(fileno=descriptor)
    try:
        return bool(borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
    finally:
        borrowed.detach()


def _describe(descriptors: set[int]) -> list[str]:
    """Describe the Python sockets with these descriptors. Native libraries' sockets never warn."""
    return [
        repr(candidate)
        for candidate in gc.get_objects()
        if issubclass(type(candidate), socket.socket) and candidate.fileno() in descriptors
    ]


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any]) -> Generator[None, Any, Any]:
    try:
        return (yield)
    finally:
        if fixturedef.scope != "function":
            _known.update(listening_sockets())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Generator[None]:
    yield
    leaked = listening_sockets() - _known
    if not leaked:
        return
    # Describe the sockets first, because the garbage collector may close them during the wait.
    descriptions = _describe({descriptor for descriptor, _ in leaked})
    deadline = time.monotonic() + GRACE_S
    while descriptions and leaked and time.monotonic() < deadline:
        time.sleep(0.05)
        leaked &= listening_sockets()
    _known.update(leaked)
    if descriptions and leaked:
        with warnings.catch_warnings(action="ignore", category=ResourceWarning):
            gc.collect()
        pytest.fail(f"this test left listening sockets open: {descriptions}", pytrace=False)
