"""A pytest plugin that keeps tests whose outcome may depend on scheduling out of the default suite.

A test without a tier marker fails if it or one of its fixtures starts a thread or a process, uses
the network, sleeps, sets a timer or measures a duration. Three things are sequential, and allowed:
`subprocess.run`, a library's internal threads and processes, and whatever an import does. The last
two also keep the verdict independent of which test uses a library first.
"""

import asyncio
import functools
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.process import BaseProcess
from types import FrameType
from typing import Any

import pytest
import trio

TIER_MARKERS = ("realtime", "long", "smoke", "quality", "third_party")
PROJECT_PACKAGES = frozenset({"p2pnode", "benchmarks", "tests"})

_violation: str | None = None  # The first violation of the running test or fixture.
_fixture_violations: dict[pytest.FixtureDef[Any], str] = {}


def is_default(item: pytest.Item) -> bool:
    """Return True if the test belongs to the default suite."""
    return not any(map(item.get_closest_marker, TIER_MARKERS))


def has_violation() -> bool:
    """Return True if the running test has done something that needs a marker."""
    return _violation is not None


def package_of(frame: FrameType) -> str:
    """Return the top-level package of the code that runs in `frame`."""
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def record(action: str, packages: frozenset[str] | None = None) -> None:
    """Record a violation by the code that called the current hook or wrapper.

    With `packages`, record it only if that code is in one of them.
    """
    global _violation
    if _violation or threading.current_thread() is not threading.main_thread():
        return
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe(2))]
    for frame in frames:
        if frame.f_code is subprocess.run.__code__ or package_of(frame) == "importlib":
            return
    caller = next(frame for frame in frames if package_of(frame) not in sys.stdlib_module_names)
    is_nested = caller.f_globals is globals()  # The outer call has been checked already.
    if not is_nested and (packages is None or package_of(caller) in packages):
        _violation = f"{action} at {caller.f_code.co_filename}:{caller.f_lineno}"


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "subprocess.Popen":
        record("starts a process", PROJECT_PACKAGES)
    elif event in {"os.fork", "os.forkpty"}:
        record("forks")
    elif event == "socket.bind":
        record("binds a socket")
    elif event in {"socket.connect", "socket.sendto"} and arguments[0].family != socket.AF_UNIX:
        # Without a thread or a process, no server can be behind a Unix socket.
        record("uses the network")


def _watch(
    owner: object,
    name: str,
    action: str,
    packages: frozenset[str] | None = None,
    *,
    unless_given: str | None = None,
) -> None:
    original: Callable[..., Any] = getattr(owner, name)

    @functools.wraps(original)
    def watched(*args: Any, **kwargs: Any) -> Any:
        if unless_given not in kwargs:
            record(action, packages)
        return original(*args, **kwargs)

    setattr(owner, name, watched)


def pytest_configure() -> None:
    sys.addaudithook(_audit)
    _watch(threading.Thread, "start", "starts a thread", PROJECT_PACKAGES)
    _watch(ThreadPoolExecutor, "submit", "uses a thread pool", PROJECT_PACKAGES)
    _watch(BaseProcess, "start", "starts a process")
    _watch(time, "sleep", "sleeps", PROJECT_PACKAGES)
    _watch(asyncio.BaseEventLoop, "run_in_executor", "uses a thread pool")
    _watch(asyncio.BaseEventLoop, "call_at", "sets a timer")
    _watch(trio, "run", "runs trio on the real clock", unless_given="clock")


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any]) -> Generator[None, Any, Any]:
    """A shared fixture's violation counts for all tests that use it, not only for the first."""
    global _violation
    if fixturedef.scope == "function":
        return (yield)
    earlier = _violation
    _violation = None
    try:
        return (yield)
    finally:
        if _violation:
            _fixture_violations[fixturedef] = _violation
        _violation = earlier or _violation


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    global _violation
    _violation = None
    for fixture, violation in _fixture_violations.items():
        if item.nodeid.startswith(fixture.baseid) and fixture.argname in item.fixturenames:
            _violation = violation


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    try:
        return (yield)
    finally:
        if _violation and is_default(item):
            pytest.fail(
                f"expected a deterministic test, but it {_violation}; add @pytest.mark.realtime",
                pytrace=False,
            )
