"""Find the times at which all scripts wait, although no link is busy and nothing has failed."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.virtual.lab import POLL_S, Lab

STALL_S_MAX = 2.0
RECOVERY_S = 6.0  # After a fault, for redials and for the wait that begins a second start.


class StallWatch:
    """Watches one lab. Its scripts must call `work` in place of `time.sleep`.

    Attributes:
        stalls: A description of each one that lasted longer than `STALL_S_MAX`.
    """

    def __init__(self) -> None:
        self.stalls: list[str] = []
        self._faults = 0
        self._excused_until = 0.0

    def work(self, seconds: float) -> None:
        self._excuse(seconds)
        time.sleep(seconds)

    @contextmanager
    def fault(self) -> Iterator[None]:
        """Members may wait while this lasts, and for `RECOVERY_S` afterward."""
        self._faults += 1
        yield
        self._faults -= 1
        self._excuse(RECOVERY_S)

    async def watch(self, lab: Lab) -> None:
        """Run until all scripts have ended."""
        began_at = reported_at = time.monotonic()
        self._excuse(0.0)
        while any(machine.latest.is_running for machine in lab.machines):
            await asyncio.sleep(POLL_S)
            if self._faults or any(machine.uplink.is_busy for machine in lab.machines):
                self._excuse(0.0)
            since = self._excused_until
            if since >= reported_at and time.monotonic() > since + STALL_S_MAX:
                reported_at = time.monotonic()
                lines = [machine.latest.printed[-1:] for machine in lab.machines]
                self.stalls.append(f"all wait after {since - began_at:.1f} s: {lines}")

    def _excuse(self, seconds: float) -> None:
        self._excused_until = max(self._excused_until, time.monotonic() + seconds)
