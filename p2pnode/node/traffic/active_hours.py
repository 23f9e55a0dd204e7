"""Suspend a node outside its active hours, to save a battery or to free the machine.

A suspended node starts no local steps and sends and receives nothing. Its daemon still answers
`status`, `export` and `stop`. The clock is read once a minute, so system sleep, a new time zone and
daylight saving time need no special handling.
"""

import asyncio
import time
from collections.abc import Callable

from p2pnode.config.hours import Hours, format_clock
from p2pnode.status.node import ActiveHoursStatus

CHECK_INTERVAL_S = 60.0  # Checks run on the full minute, because hours have no seconds.


class ActiveHours:
    """Suspends and resumes a node according to the local time.

    Args:
        hours: The active hours, or None for the whole day.
        *listeners: Each is called with True on suspension, and with False on resumption.
        clock: Returns Unix seconds.
    """

    def __init__(
        self,
        hours: Hours | None,
        *listeners: Callable[[bool], None],
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._hours = hours
        self._listeners = listeners
        self._clock = clock
        self.suspended = False

    async def run(self) -> None:
        """Check the clock until canceled."""
        if self._hours is None:
            return
        while True:
            pause_s = self.check(self._hours)
            await asyncio.sleep(pause_s)

    def check(self, hours: Hours) -> float:
        """Suspend or resume the node if that is due. Return the seconds until the next check."""
        now = self._clock()
        local = time.localtime(now)
        suspended = not hours.include(local.tm_hour * 60 + local.tm_min)
        if suspended is not self.suspended:
            self.suspended = suspended
            for listener in self._listeners:
                listener(suspended)
        return CHECK_INTERVAL_S - now % CHECK_INTERVAL_S

    def status(self) -> ActiveHoursStatus | None:
        """Describe the schedule, or return None if the node is active all day."""
        if self._hours is None:
            return None
        until = self._hours.start if self.suspended else self._hours.end
        return ActiveHoursStatus(
            hours=str(self._hours), idle=self.suspended, until=format_clock(until)
        )
