"""A pytest plugin that gives a test the same inputs in every run and in every order.

A test of the default suite gets random numbers that depend only on its id, and p2pnode's clocks
don't show the machine's speed. After any test, the process-wide state that p2pnode changes is
restored.
"""

import itertools
import logging
import os
import random
import signal
import sys
import time
import zlib
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from traceback import walk_stack
from typing import Any

import numpy as np
import pytest

from p2pnode.network import fault_log
from p2pnode.signals import JOB_SIGNALS, PARENT_SIGNAL
from tests.support import realtime_guard

Clock = Callable[[], float]

# Between two readings of a stopwatch. Sparse rounds choose their length by the measured speed.
TICK_S = 1.0
STOPWATCHES = ("perf_counter", "process_time", "thread_time")

_entropy = random.Random()
_real_urandom = os.urandom


def _seed(name: str) -> None:
    seed = zlib.crc32(name.encode())
    _entropy.seed(name)
    random.seed(seed)
    np.random.seed(seed)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(seed)


def _seeded_urandom(size: int) -> bytes:
    """An import happens in only one test, so it must not consume that test's random bytes."""
    packages = (realtime_guard.package_of(frame) for frame, _ in walk_stack(sys._getframe()))
    return _real_urandom(size) if "importlib" in packages else _entropy.randbytes(size)


def _replace_clock(patch: pytest.MonkeyPatch, name: str, fake: Clock) -> None:
    real: Clock = getattr(time, name)

    def read() -> float:
        if getattr(time, name) is not read:  # A module kept it beyond its test.
            return real()
        package = realtime_guard.package_of(sys._getframe(1))
        if package == "tests":
            realtime_guard.record("measures a duration")
        # A test that lacks its marker must reach its end, where the guard reports it.
        is_fake = package == "p2pnode" and not realtime_guard.has_violation()
        return fake() if is_fake else real()

    patch.setattr(time, name, read)


def _replace_clocks_and_entropy(patch: pytest.MonkeyPatch) -> None:
    started = time.monotonic()
    _replace_clock(patch, "monotonic", lambda: started)
    for name in STOPWATCHES:
        _replace_clock(patch, name, itertools.count(step=TICK_S).__next__)
    patch.setattr(os, "urandom", _seeded_urandom)
    patch.setattr(random, "_urandom", _seeded_urandom)  # For `secrets` and NumPy's generators.


@contextmanager
def _restoring_process_state() -> Iterator[None]:
    """Commands set signal handlers and the log level, and task files extend `sys.path`."""
    handlers = {number: signal.getsignal(number) for number in (*JOB_SIGNALS, PARENT_SIGNAL)}
    logger = logging.getLogger("p2pnode")
    level = logger.level
    path = list(sys.path)
    try:
        yield
    finally:
        sys.path[:] = path
        logger.setLevel(level)
        for number, handler in handlers.items():
            if handler is not None and signal.getsignal(number) is not handler:
                signal.signal(number, handler)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, Any, Any]:
    fault_log._faults = fault_log.FaultLog()  # Resets its rate limits.
    with _restoring_process_state(), pytest.MonkeyPatch.context() as patch:
        if realtime_guard.is_default(item):
            _replace_clocks_and_entropy(patch)
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any]) -> None:
    """A shared fixture must not depend on which test requests it first."""
    _seed(fixturedef.argname)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    _seed(item.nodeid)
