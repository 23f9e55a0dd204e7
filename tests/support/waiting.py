"""How a test waits for what must come: long, since a slow machine is no fault.

Only what never comes fails here.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from typing import Any

# `tests.planted` waits less: there, much never comes.
COME_S = float(os.environ.get("COME_S", "120"))


async def until(true: Callable[[], Any], what: str = "what this test waits for") -> None:
    """Look fifty times a second, in a running loop."""
    end = time.monotonic() + COME_S
    while not true():  # nodes and transports tell of themselves when asked
        assert time.monotonic() < end, f"{what} has not come within {COME_S:.0f} s"
        await asyncio.sleep(0.02)


def wait_for(true: Callable[[], Any], what: str) -> None:
    """Look ten times a second, where no loop runs."""
    end = time.monotonic() + COME_S
    while not true():
        assert time.monotonic() < end, f"{what} has not come within {COME_S:.0f} s"
        time.sleep(0.1)
