"""Wait for a condition with a generous timeout, so that a slow machine fails no test."""

import asyncio
import os
import time
from collections.abc import Callable
from typing import Any

# The limit against hangs, for anything that must happen.
# `tools.planted` uses a shorter timeout, because many of its waits are expected to fail.
COME_S = float(os.environ.get("COME_S", "120"))
# For a timeout of the product that must not be what ends a wait. The test would fail long before.
NEVER_S = 3600.0


async def until(
    true: Callable[[], Any], what: str = "what this test waits for", *, timeout_s: float = COME_S
) -> None:
    """Poll fifty times per second, inside a running event loop."""
    end = time.monotonic() + timeout_s
    while not true():  # nodes and transports must be polled
        assert time.monotonic() < end, f"{what} has not come within {timeout_s:.0f} s"
        await asyncio.sleep(0.02)


def wait_for(true: Callable[[], Any], what: str, *, timeout_s: float = COME_S) -> None:
    """Poll ten times per second, outside an event loop."""
    end = time.monotonic() + timeout_s
    while not true():
        assert time.monotonic() < end, f"{what} has not come within {timeout_s:.0f} s"
        time.sleep(0.1)
