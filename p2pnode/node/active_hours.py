"""Suspend a node outside its active hours, to save a battery or to free the machine.

A suspended node starts no local steps and sends and receives nothing. Its daemon still answers
`status`, `export` and `stop`. The clock is read once a minute, so system sleep, a new time zone and
daylight saving time need no special handling.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from p2pnode.config.hours import Hours, format_clock
from p2pnode.monitoring.status import ActiveHoursStatus

LOOK_S = 60.0  # between two looks at the clock, at full minutes: hours are given without seconds


class ActiveHours:
    """Rests of one node.

    `hours`: None for the whole day. `rest`: called with True at a rest's begin, False at its end.
    """

    def __init__(
        self,
        hours: Hours | None,
        *rest: Callable[[bool], None],
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._hours = hours
        self._rest = rest
        self._clock = clock
        self.resting = False

    async def run(self) -> None:
        """Begin and end rests until cancelled."""
        if self._hours is None:
            return
        while True:
            pause_s = self.look(self._hours)
            await asyncio.sleep(pause_s)

    def look(self, hours: Hours) -> float:
        """Begin or end a rest if it is time to. Return the seconds until the next look."""
        now = self._clock()
        local = time.localtime(now)
        resting = not hours.include(local.tm_hour * 60 + local.tm_min)
        if resting is not self.resting:
            self.resting = resting
            for tell in self._rest:
                tell(resting)
        return LOOK_S - now % LOOK_S

    def status(self) -> ActiveHoursStatus | None:
        """Describe the schedule, or return None if the node is active all day."""
        if self._hours is None:
            return None
        until = self._hours.start if self.resting else self._hours.end
        return ActiveHoursStatus(
            hours=str(self._hours), idle=self.resting, until=format_clock(until)
        )
