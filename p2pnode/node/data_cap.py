"""Daily limits of a node: a budget of bytes, for lines that are paid by volume, and hours in which
it takes part.

Owns the count of the day and the quota that follows from it. Counts every byte that our TCP
connections carry, in both directions, control and handshakes included. Doesn't count what the
kernel and the network add below (3 to 5 %), nor multicast in the local network. Never checks the
quota itself: the transport enforces it to the byte, and reports what it has stopped.

A day is a day in UTC. Its states:
- **free**: everything crosses.
- **no models**: from 95 % of the budget on, models wait; the rest is left for probes and offers.
- **spent**: no link, no dial, no new peer, until the next day.

The count is saved to the disk every few seconds: a crash loses the bytes since then, a clean stop
none. A clock that is set back by less than a day begins no new day.

Outside its hours a node rests, to save a battery or to leave the machine to people: no local steps
begin (`TrainingQueue`), and nothing crosses its links. The daemon still answers `status`, `export`
and `stop`. The clock is read every minute, so sleep, another time zone and summer time need no
special case.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

from p2pnode.monitoring.status import DataCapState, DataCapStatus
from p2pnode.network.traffic import DataCap, Flow
from p2pnode.network.transport import Transport
from p2pnode.node.disk_writer import DISK_ERRORS, DiskWriter
from p2pnode.protocols.api.events import BulkAllowed

BULK_SHARE = 0.95  # of the budget; the rest lasts some hours of probes and offers
DAY_S = 86_400
NOTE = "traffic of the day"  # the key of the count in the store
SAVE_S = 5.0  # between two saves of the count
SAVE_S_MIN = 0.5  # on a fast line, where more than `SAVE_SHARE` crosses in 5 s
SAVE_SHARE = 0.01  # of the budget between two saves
LOOK_S_MAX = 60.0  # when nothing crosses: a laptop may have slept over midnight
SILENCE = DataCap(0, 0)
NO_LIMIT = DataCap(2**63 - 1, 2**63 - 1)
STATES = {
    Flow.ALL: DataCapState.FREE,
    Flow.CONTROL: DataCapState.NO_MODELS,
    Flow.NOTHING: DataCapState.SPENT,
}

log = logging.getLogger(__name__)


@dataclass(slots=True)
class DailyCount:
    """Byte count of one day.

    `budget` in bytes; `crossed`, an argument everywhere, is the transport's count since its start.
    """

    budget: int
    day: int
    used_before: int = 0
    crossed_before: int = 0

    @classmethod
    def resume(cls, budget: int, note: str | None, now: float) -> DailyCount:
        """Continue the count in `note` if it is of today. `now`: seconds since 1970."""
        day = int(now // DAY_S)
        used = 0
        try:
            kept = json.loads(note or "{}")
            if day in (kept["day"], kept["day"] - 1):
                used = max(0, int(kept["used"]))
                day = int(kept["day"])
        except (ValueError, TypeError, KeyError):
            pass  # no note, or an invalid one
        return cls(budget, day, used)

    def used(self, crossed: int) -> int:
        """Return the bytes of this day so far."""
        return self.used_before + crossed - self.crossed_before

    def turn(self, crossed: int, now: float) -> bool:
        """Begin a new day, with nothing used, if it is time to; tell whether it was."""
        day = int(now // DAY_S)
        if day in (self.day, self.day - 1):
            return False
        self.day = day
        self.used_before = 0
        self.crossed_before = crossed
        return True

    @property
    def quota(self) -> DataCap:
        """Limits for the transport, in its own count of bytes."""
        start = self.crossed_before - self.used_before
        return DataCap(start + int(self.budget * BULK_SHARE), start + self.budget)

    @property
    def until(self) -> float:
        """End of the day, in seconds since 1970."""
        return (self.day + 1.0) * DAY_S

    def note(self, crossed: int) -> str:
        """Return the count as JSON text for the store."""
        return json.dumps({"day": self.day, "used": self.used(crossed)})


class DailyDataCap:
    """Budget of one node, enforced through its transport.

    `budget`: 0 for none. `clock`: seconds since 1970.
    """

    def __init__(
        self,
        budget: int,
        records: DiskWriter,
        transport: Transport,
        post_event: Callable[[BulkAllowed], None],
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._budget = budget
        self._records = records
        self._transport = transport
        self._post_event = post_event
        self._clock = clock
        self._meter = DailyCount.resume(
            budget, records.store.note(NOTE) if budget else None, clock()
        )
        self._flow = Flow.ALL
        self._resting = False
        self._saved = ""
        self._rate = 0.0  # bytes a second lately
        if budget:
            self._set_quota()

    @property
    def _crossed(self) -> int:
        return self._transport.total.wire_bytes

    def set_suspended(self, resting: bool) -> None:
        """Stop all traffic while the node rests; afterwards allow what the budget allows."""
        self._resting = resting
        self._set_quota()

    def _set_quota(self) -> None:
        allowed = self._meter.quota if self._budget else NO_LIMIT
        self._transport.set_data_cap(SILENCE if self._resting else allowed, self._changed)

    def _changed(self, flow: Flow) -> None:
        if flow is self._flow:
            return
        self._flow = flow
        self._post_event(BulkAllowed(flow is Flow.ALL))

    async def run(self) -> None:
        """Save the count and begin new days, until cancelled. Needs a running core."""
        if not self._budget:
            return
        if self._flow is not Flow.ALL:
            self._post_event(BulkAllowed(False))
        while True:
            before = self._crossed
            began = time.monotonic()
            await asyncio.sleep(self._pause_s())
            if self._meter.turn(self._crossed, self._clock()):
                self._set_quota()
            await self.save()
            self._rate = (self._crossed - before) / (time.monotonic() - began)

    def _pause_s(self) -> float:
        longest = LOOK_S_MAX if self._flow is Flow.NOTHING else SAVE_S
        if self._rate:
            longest = min(longest, max(SAVE_S_MIN, SAVE_SHARE * self._budget / self._rate))
        return max(0.01, min(longest, self._meter.until - self._clock()))

    async def save(self) -> None:
        """Save the count to the disk. Ignores disk errors: other writes report them."""
        if self._budget and (note := self._meter.note(self._crossed)) != self._saved:
            with suppress(*DISK_ERRORS):
                await self._records.run(partial(self._records.store.put_note, NOTE, note))
                self._saved = note

    def _until(self) -> str:
        return datetime.fromtimestamp(self._meter.until, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")

    def status(self) -> DataCapStatus | None:
        """Describe today's traffic, or return None if there is no data cap."""
        if not self._budget:
            return None
        flow = self._meter.quota.flow(self._crossed) if self._resting else self._flow
        return DataCapStatus(
            used=self._meter.used(self._crossed),
            limit=self._budget,
            state=STATES[flow],
            until=self._until(),
        )
