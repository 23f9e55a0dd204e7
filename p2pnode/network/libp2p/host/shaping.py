"""TODO."""

from __future__ import annotations

from collections.abc import Callable

import trio

from p2pnode.config.rates import RATE_MIN, Rates, patience_s
from p2pnode.network.limits import YAMUX_WINDOW_BYTES, TransportLimits
from p2pnode.network.rate_limit import WINDOW_S, RateLimiter, piece_bytes, window_bytes
from p2pnode.network.traffic import DataCap, Flow, TrafficCounter

# Windows still in flight when bulk stops that fit into the rest of the daily budget.
WINDOWS_IN_RESERVE = 10

PIECE_BYTES_MIN = 500  # the piece at the lowest rate
ROUND_TRIP_S_MAX = 2.0  # the longest that a window is sized for: two satellite hops


class ByteMeter:
    """Counts the bytes of all sockets of a transport, and stops bulk or everything when the cap
    is used up.
    """

    def __init__(self, rates: Rates | None = None) -> None:
        self.rates = rates or Rates()
        self.counter = TrafficCounter(self.rates)
        self.announced_rates = (self.rates.upload, self.rates.download)  # sent in our hello
        # In flight on one link: by so much a link may exceed the cap.
        self.link_bytes_max = 1 << 30
        self._on_flow: Callable[[Flow], None] = lambda flow: None
        self._bulk_allowed = trio.Event()
        self._bulk_allowed.set()

    def sent(self, size: int) -> None:
        """Count `size` bytes that a socket has taken."""
        if self.counter.sent(size, trio.current_time()):
            self._flow_changed()

    def received(self, size: int) -> None:
        """Count `size` bytes that a socket has given."""
        if self.counter.received(size, trio.current_time()):
            self._flow_changed()

    def set_data_cap(self, cap: DataCap, on_flow: Callable[[Flow], None]) -> None:
        """Set the cap; `on_flow` is called on each change.

        Links opened later get windows that fit between its two limits.
        """
        self._on_flow = on_flow
        window = (cap.all - cap.bulk) // WINDOWS_IN_RESERVE
        if window < YAMUX_WINDOW_BYTES:
            rates = (self.rates.download, max(int(window / WINDOW_S), RATE_MIN))
            self.announced_rates = (self.rates.upload, min(rate for rate in rates if rate))
            self.link_bytes_max = max(window, PIECE_BYTES_MIN)
        if self.counter.set_data_cap(cap):
            self._flow_changed()

    def _flow_changed(self) -> None:
        if self.counter.flow is Flow.ALL:
            self._bulk_allowed.set()
        elif self._bulk_allowed.is_set():
            self._bulk_allowed = trio.Event()
        self._on_flow(self.counter.flow)

    @property
    def exhausted(self) -> bool:
        """True when the cap is used up, so that nothing may cross."""
        return self.counter.flow is Flow.NOTHING

    async def wait_for_bulk(self, limiter: RateLimiter, size: int, scope: trio.CancelScope) -> None:
        """Wait until a piece of bulk of `size` bytes may cross; the deadline of `scope` is extended
        by the wait.
        """
        now = trio.current_time()
        if wait := limiter.book(size, now):
            scope.deadline += wait
            await trio.sleep(wait)
        if not self._bulk_allowed.is_set():
            began = trio.current_time()
            deadline = scope.deadline
            scope.deadline = float("inf")
            await self._bulk_allowed.wait()
            scope.deadline = deadline + trio.current_time() - began


class LinkShaper:
    """Limits the rate of one link's bulk, and extends the deadlines of its frames as long as they
    make progress.

    Call `apply_peer_rates` before any bulk crosses.
    """

    def __init__(
        self, meter: ByteMeter, limits: TransportLimits, piece_bytes_max: int, read_bytes_max: int
    ) -> None:
        self.write_s = limits.write_s_max
        self.read_s = limits.read_s_max
        self.last_bulk_at = float("-inf")  # when bulk last crossed, in either direction
        self._meter = meter
        self._limits = limits
        self._up = meter.counter.up
        self._down = meter.counter.down
        self.write_bytes = piece_bytes(
            meter.rates.upload, min(piece_bytes_max, meter.link_bytes_max)
        )
        self.read_bytes = piece_bytes(meter.rates.download, read_bytes_max)

    def apply_peer_rates(self, upload: int, download: int) -> tuple[int, int]:
        """Adapt to the rates in the peer's hello (bytes/s; 0: unlimited).

        Returns the bulk stream's windows: ours, theirs.
        """
        window = window_bytes(download, YAMUX_WINDOW_BYTES)
        self.write_bytes = min(self.write_bytes, window // 2) if download else self.write_bytes
        self.write_s = self._limits.write_s_max + patience_s(
            download, self._limits.bulk_frame_bytes_max
        )
        self.read_s = self._limits.read_s_max + patience_s(
            upload, self._limits.bulk_frame_bytes_max
        )
        return window_bytes(self._meter.announced_rates[1], YAMUX_WINDOW_BYTES), window

    def window_growth(self, window: int, round_trip_s: float) -> int:
        """Return the bytes by which our receive window should grow.

        They are booked now, since the peer may send them at once.
        """
        most = min(self._limits.stream_window_bytes_max, self._meter.link_bytes_max)
        wanted = window_bytes(
            self._meter.announced_rates[1], most, min(round_trip_s, ROUND_TRIP_S_MAX)
        )
        if wanted > window:
            self._down.book(wanted - window, trio.current_time())
        return max(0, wanted - window)

    async def wait_to_write(self, size: int, scope: trio.CancelScope) -> None:
        """Wait until `size` bytes of bulk may be written; call `finished_write` after writing
        them.
        """
        self.last_bulk_at = trio.current_time()
        await self._meter.wait_for_bulk(self._up, size, scope)

    def finished_write(self, size: int, scope: trio.CancelScope) -> None:
        """Refund `size` booked bytes, which the socket has counted; extend the frame's deadline,
        that of `scope`.
        """
        scope.deadline += patience_s(RATE_MIN, size)
        self._up.refund(size)

    async def wait_to_read(self, scope: trio.CancelScope) -> int:
        """Wait until bulk may be read; returns the most bytes to read.

        Call `finished_read` after reading.
        """
        await self._meter.wait_for_bulk(self._down, self.read_bytes, scope)
        return self.read_bytes

    def finished_read(self, size: int, scope: trio.CancelScope) -> None:
        """Refund the bytes that were booked and not read; extend the frame's deadline, that of
        `scope`.
        """
        scope.deadline += patience_s(RATE_MIN, size)
        self.last_bulk_at = trio.current_time()
        self._down.refund(self.read_bytes - size)

    def received(self, size: int) -> None:
        """Refund `size` bytes of bulk that the socket has counted: `wait_to_read` books them
        instead.
        """
        self._down.refund(size)
