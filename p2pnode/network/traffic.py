"""Traffic counters, and the data cap that limits a transport's total wire bytes."""

import math
import sys
from dataclasses import dataclass
from enum import Enum

from p2pnode.config.rates import Rates
from p2pnode.network.rate_limit import RateLimiter


class Flow(Enum):
    """The kinds of frames that the data cap currently allows."""

    ALL = "all"
    CONTROL = "control"  # Bulk frames wait, in both directions.
    NOTHING = "nothing"  # No links, dials or inbound connections.


@dataclass(frozen=True, slots=True)
class DataCap:
    """Limits on the wire bytes since `Transport.start`, sent and received combined.

    Attributes:
        bulk: Bulk frames stop at this many bytes.
        all: All traffic stops at this many bytes.
    """

    bulk: int
    all: int

    def flow(self, wire_bytes: int) -> Flow:
        """Return the frames that are allowed after `wire_bytes` have been transferred."""
        if wire_bytes >= self.all:
            return Flow.NOTHING
        if wire_bytes >= self.bulk:
            return Flow.CONTROL
        return Flow.ALL


@dataclass(slots=True)
class Traffic:
    """All bytes on a transport's sockets since its start, or the frames of one link.

    Attributes:
        frames_dropped: Control frames that a link's full queue dropped in favor of newer ones.
    """

    frames_dropped: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0

    @property
    def both_ways(self) -> int:
        return self.bytes_sent + self.bytes_received


class TrafficCounter:
    """Counts a transport's wire bytes against its rate limits and its data cap.

    Attributes:
        total: The one count that the status, the metrics and the data cap read.
        up: The upload limiter.
        down: The download limiter.
        flow: The frames that the data cap currently allows.
    """

    def __init__(self, rates: Rates) -> None:
        self.total = Traffic()
        self.up = RateLimiter(rates.upload or math.inf)
        self.down = RateLimiter(rates.download or math.inf)
        self.flow = Flow.ALL
        self._cap = DataCap(bulk=sys.maxsize, all=sys.maxsize)

    def sent(self, size: int, now: float) -> bool:
        """Count `size` sent bytes, and return True if `flow` changed."""
        self.total.bytes_sent += size
        self.up.spend(size, now)
        return self._update_flow()

    def received(self, size: int, now: float) -> bool:
        """Count `size` received bytes, and return True if `flow` changed."""
        self.total.bytes_received += size
        self.down.spend(size, now)
        return self._update_flow()

    def set_data_cap(self, cap: DataCap) -> bool:
        """Replace the data cap, and return True if `flow` changed."""
        self._cap = cap
        return self._update_flow()

    def _update_flow(self) -> bool:
        before = self.flow
        self.flow = self._cap.flow(self.total.both_ways)
        return self.flow is not before
