"""TODO."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum

from p2pnode.config.rates import Rates
from p2pnode.network.rate_limit import RateLimiter


class Flow(Enum):
    """Frames that may cross now."""

    ALL = "all"
    CONTROL = "control"  # bulk waits, in both directions
    NOTHING = "nothing"  # no links, no dials, no inbound connections


@dataclass(frozen=True, slots=True)
class DataCap:
    """Two limits on the wire bytes since `start`, sent and received together: bulk stops at `bulk`,
    everything at `all`.
    """

    bulk: int
    all: int

    def flow(self, crossed: int) -> Flow:
        """Return the frames that may cross once `crossed` wire bytes have."""
        return (
            Flow.NOTHING
            if crossed >= self.all
            else Flow.CONTROL
            if crossed >= self.bulk
            else Flow.ALL
        )


@dataclass(slots=True)
class Traffic:
    """Counts for one link, or for all links since the start.

    Bytes are the frames' content; wire bytes, in totals only, all.
    """

    frames_dropped: int = 0  # control frames that a full queue dropped for newer ones
    bytes_sent: int = 0
    bytes_received: int = 0
    wire_bytes_sent: int = 0
    wire_bytes_received: int = 0

    @property
    def wire_bytes(self) -> int:
        """Wire bytes of both directions."""
        return self.wire_bytes_sent + self.wire_bytes_received

    def add(self, link: Traffic) -> None:
        """Add the counts of a link, which have no wire bytes."""
        self.frames_dropped += link.frames_dropped
        self.bytes_sent += link.bytes_sent
        self.bytes_received += link.bytes_received


class TrafficCounter:
    """Counts one transport's wire bytes, and says which frames may still cross: both directions'
    pacers, and the cap.

    `past`: all wire bytes, and the frames of links that are closed.
    """

    def __init__(self, rates: Rates) -> None:
        self.past = Traffic()
        self.up, self.down = (
            RateLimiter(rate or math.inf) for rate in (rates.upload, rates.download)
        )
        self.flow = Flow.ALL
        self._cap = DataCap(sys.maxsize, sys.maxsize)

    def sent(self, size: int, now: float) -> bool:
        """Count `size` bytes; returns whether `flow` changed."""
        self.past.wire_bytes_sent += size
        self.up.spend(size, now)
        return self._update_flow()

    def received(self, size: int, now: float) -> bool:
        """Count `size` bytes; returns whether `flow` changed."""
        self.past.wire_bytes_received += size
        self.down.spend(size, now)
        return self._update_flow()

    def set_data_cap(self, cap: DataCap) -> bool:
        """Replace the cap; returns whether `flow` changed."""
        self._cap = cap
        return self._update_flow()

    def total(self, links: Iterable[Traffic]) -> Traffic:
        """Return the traffic since the start, of closed links and of the open `links`."""
        total = replace(self.past)
        for link in links:
            total.add(link)
        return total

    def _update_flow(self) -> bool:
        before = self.flow
        self.flow = self._cap.flow(self.past.wire_bytes)
        return self.flow is not before
