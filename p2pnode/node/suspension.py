"""Detect that this machine was suspended, so that the node can replace its dead links at once."""

import asyncio
import time

CLOCK_CHECK_INTERVAL_S = 2.0
# A longer gap counts as a suspension. A busy machine is only seconds late, and peers drop a link
# after about this long.
SLEEP_S_MIN = 20.0


def _clock() -> float:
    """Return the seconds on a clock that, unlike `time.monotonic`, runs during a suspension."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


async def until_woken() -> float:
    """Wait until this machine or process has been suspended, and return for how many seconds."""
    while True:
        before = _clock()
        await asyncio.sleep(CLOCK_CHECK_INTERVAL_S)
        elapsed_s = _clock() - before
        if elapsed_s > SLEEP_S_MIN:
            return elapsed_s
