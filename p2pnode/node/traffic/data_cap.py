"""Keep a node within its daily data cap, for metered connections.

Every byte on the node's TCP connections counts, in both directions and including handshakes. TCP/IP
overhead (3 to 5%) and local multicast don't. This module keeps the count and sets the limit. The
transport enforces the limit, to the byte.

A day runs from midnight to midnight UTC, through up to three states:

* **free**: there are no restrictions.
* **no models**: from 95% of the cap, models wait. The rest is reserved for pings and offers.
* **spent**: there are no links and no dials until the next day.

In `sparse` mode, a node that has used half of its cap spreads the rest over the day, by making the
swarm's updates rarer. The updates that a plan still requires count as used.

The count is saved every few seconds, and on a clean stop. Setting the clock back by less than a day
does not start a new day.
"""

import asyncio
import json
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

from p2pnode.network.traffic import DataCap, Flow
from p2pnode.network.transport import Transport
from p2pnode.node.persistence.disk_writer import DISK_ERRORS, DiskWriter
from p2pnode.protocols.api.events import BulkAllowed
from p2pnode.status.node import DataCapState, DataCapStatus

BULK_SHARE = 0.95  # The rest of the cap lasts for a few hours of pings and offers.
# This share of the cap is used at any rate, so that a short run is not slowed down.
UNPACED_SHARE = 0.5
DAY_S = 86_400
NOTE = "traffic of the day"  # The key of the count in the store.
# The count is saved every SAVE_S seconds, or after each SAVE_SHARE of the cap on a fast connection.
SAVE_S = 5.0
SAVE_S_MIN = 0.5
SAVE_SHARE = 0.01
CHECK_INTERVAL_S_MAX = 60.0  # Even without traffic, because a laptop may have slept past midnight.
NO_TRAFFIC = DataCap(0, 0)
NO_LIMIT = DataCap(2**63 - 1, 2**63 - 1)
STATES = {
    Flow.ALL: DataCapState.FREE,
    Flow.CONTROL: DataCapState.NO_MODELS,
    Flow.NOTHING: DataCapState.SPENT,
}


@dataclass(slots=True)
class DailyCount:
    """The traffic of one day.

    In all methods, `wire_bytes` is the transport's byte count since it started, and `now` is in
    Unix seconds.

    Attributes:
        limit: The data cap in bytes.
        day: Days since 1970.
        used_before: Bytes that earlier starts have used on this day.
        wire_bytes_before: The transport's count when the day began.
    """

    limit: int
    day: int
    used_before: int = 0
    wire_bytes_before: int = 0

    @classmethod
    def resume(cls, limit: int, note: str | None, now: float) -> DailyCount:
        """Continue the count that is saved in `note`, if it is today's."""
        day = int(now // DAY_S)
        used = 0
        try:
            saved = json.loads(note or "{}")
            if day in (saved["day"], saved["day"] - 1):
                used = max(0, int(saved["used"]))
                day = int(saved["day"])
        except ValueError, TypeError, KeyError:
            pass  # The note is missing or invalid.
        return cls(limit, day, used)

    def used(self, wire_bytes: int) -> int:
        """Return the bytes of this day so far."""
        return self.used_before + wire_bytes - self.wire_bytes_before

    def roll_over(self, wire_bytes: int, now: float) -> bool:
        """Start a new day if the date has changed, and return True if it has."""
        day = int(now // DAY_S)
        if day in (self.day, self.day - 1):
            return False
        self.day = day
        self.used_before = 0
        self.wire_bytes_before = wire_bytes
        return True

    @property
    def quota(self) -> DataCap:
        """The limits for the transport, relative to its own byte count."""
        start = self.wire_bytes_before - self.used_before
        return DataCap(start + int(self.limit * BULK_SHARE), start + self.limit)

    @property
    def until(self) -> float:
        """The end of the day, in Unix seconds."""
        return (self.day + 1.0) * DAY_S

    def sustainable_rate(self, wire_bytes: int, now: float) -> float:
        """Return the bytes per second and direction at which the cap lasts for the day.

        The result is infinite until `UNPACED_SHARE` of the cap is used.
        """
        used = self.used(wire_bytes)
        if used < UNPACED_SHARE * self.limit:
            return math.inf
        return max(0, self.limit - used) / max(1.0, self.until - now) / 2

    def note(self, wire_bytes: int) -> str:
        """Return the count as JSON text for the store."""
        return json.dumps({"day": self.day, "used": self.used(wire_bytes)})


class DailyDataCap:
    """Applies a node's data cap to its transport.

    Args:
        limit: Bytes per day, or 0 for no limit.
        disk: Stores the count.
        transport: Counts bytes and enforces the limit.
        post_event: Notifies the core when model transfers stop or resume.
        clock: Returns Unix seconds.
    """

    def __init__(
        self,
        limit: int,
        disk: DiskWriter,
        transport: Transport,
        post_event: Callable[[BulkAllowed], None],
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._limit = limit
        self._disk = disk
        self._transport = transport
        self._post_event = post_event
        self._clock = clock
        self._count = DailyCount.resume(limit, disk.store.note(NOTE) if limit else None, clock())
        self._flow = Flow.ALL
        self._suspended = False
        self._saved = ""
        self._rate = 0.0  # Recent bytes per second.
        if limit:
            self._apply_limit()

    @property
    def _wire_bytes(self) -> int:
        return self._transport.total.both_ways

    def set_suspended(self, suspended: bool) -> None:
        """Stop all traffic, or allow again what the data cap allows."""
        self._suspended = suspended
        self._apply_limit()

    def _apply_limit(self) -> None:
        allowed = self._count.quota if self._limit else NO_LIMIT
        self._transport.set_data_cap(
            NO_TRAFFIC if self._suspended else allowed, self._on_flow_change
        )

    def _on_flow_change(self, flow: Flow) -> None:
        if flow is self._flow:
            return
        self._flow = flow
        self._post_event(BulkAllowed(flow is Flow.ALL))

    async def run(
        self,
        on_rate: Callable[[float], None] = lambda bytes_per_s: None,
        reserved_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        """Save the count and start new days, until canceled. The core must be running.

        Args:
            on_rate: Called at once, and then periodically, with `DailyCount.sustainable_rate`.
            reserved_bytes: Returns the traffic that will follow at any such rate.
        """
        if not self._limit:
            on_rate(math.inf)
            return
        if self._flow is not Flow.ALL:
            self._post_event(BulkAllowed(False))
        while True:
            before = self._wire_bytes
            on_rate(self._count.sustainable_rate(before + reserved_bytes(), self._clock()))
            started = time.monotonic()
            await asyncio.sleep(self._next_check_s())
            if self._count.roll_over(self._wire_bytes, self._clock()):
                self._apply_limit()
            await self.save()
            self._rate = (self._wire_bytes - before) / (time.monotonic() - started)

    def _next_check_s(self) -> float:
        interval_s = CHECK_INTERVAL_S_MAX if self._flow is Flow.NOTHING else SAVE_S
        if self._rate:
            interval_s = min(interval_s, max(SAVE_S_MIN, SAVE_SHARE * self._limit / self._rate))
        return max(0.01, min(interval_s, self._count.until - self._clock()))

    async def save(self) -> None:
        """Save the count. Disk errors are ignored, because other writes report them."""
        if self._limit and (note := self._count.note(self._wire_bytes)) != self._saved:
            with suppress(*DISK_ERRORS):
                await self._disk.run(partial(self._disk.store.put_note, NOTE, note))
                self._saved = note

    def _until(self) -> str:
        return datetime.fromtimestamp(self._count.until, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")

    def status(self) -> DataCapStatus | None:
        """Describe today's traffic, or return None if there is no data cap."""
        if not self._limit:
            return None
        flow = self._count.quota.flow(self._wire_bytes) if self._suspended else self._flow
        return DataCapStatus(
            used=self._count.used(self._wire_bytes),
            limit=self._limit,
            state=STATES[flow],
            until=self._until(),
        )
