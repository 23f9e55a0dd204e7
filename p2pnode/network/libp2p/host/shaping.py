"""Count the bytes on all libp2p sockets, and apply the rate limits to bulk frames.

Control frames never wait. No byte is counted twice: a link reserves bulk bytes before the transfer,
and refunds the reservation once the socket has counted them.

* **Upload** is limited at the writer, which reserves a piece, waits, and then writes it.
* **Download** is limited at the reader. A peer only gets Yamux credit for bytes that were read, so
  it has at most one window in flight.

Yamux's initial window of 256 KiB is too large for low bandwidths, and could overshoot a small data
cap. So each hello states the sender's download rate, and both ends of the bulk stream start with a
smaller window that grows with the round-trip time. A peer that ignores this exceeds its window and
is disconnected.

Use these classes only in the trio thread. Counters may be read from any thread.
"""

from collections.abc import Callable

import trio

from p2pnode.config.rates import RATE_MIN, Rates, patience_s
from p2pnode.network.limits import YAMUX_WINDOW_BYTES, TransportLimits
from p2pnode.network.rate_limit import WINDOW_S, RateLimiter, piece_bytes, window_bytes
from p2pnode.network.traffic import DataCap, Flow, TrafficCounter

# This many windows in flight fit between the data cap's bulk limit and its total limit.
WINDOWS_IN_RESERVE = 10

PIECE_BYTES_MIN = 500  # The piece size at the lowest rate.
ROUND_TRIP_S_MAX = 2.0  # Windows are sized for at most two satellite hops.


class ByteMeter:
    """Counts the bytes on a transport's sockets, and enforces its data cap.

    Attributes:
        rates: The configured rate limits.
        counter: The traffic counters.
        announced_rates: The upload and download rates to send in a hello.
        link_bytes_max: The bytes in flight on one link, by which it may overshoot the data cap.
    """

    def __init__(self, rates: Rates | None = None) -> None:
        self.rates = rates or Rates()
        self.counter = TrafficCounter(self.rates)
        self.announced_rates = (self.rates.upload, self.rates.download)
        self.link_bytes_max = 1 << 30
        self._on_flow: Callable[[Flow], None] = lambda flow: None
        self._bulk_allowed = trio.Event()
        self._bulk_allowed.set()

    def sent(self, size: int) -> None:
        """Count `size` bytes written to a socket."""
        if self.counter.sent(size, trio.current_time()):
            self._flow_changed()

    def received(self, size: int) -> None:
        """Count `size` bytes read from a socket."""
        if self.counter.received(size, trio.current_time()):
            self._flow_changed()

    def set_data_cap(self, cap: DataCap, on_flow: Callable[[Flow], None]) -> None:
        """Set the data cap, and call `on_flow` whenever the allowed `Flow` changes.

        Links that are opened later get windows that fit between the cap's two limits.
        """
        self._on_flow = on_flow
        window = (cap.all - cap.bulk) // WINDOWS_IN_RESERVE
        if window < YAMUX_WINDOW_BYTES:
            download = max(int(window / WINDOW_S), RATE_MIN)
            if self.rates.download:
                download = min(download, self.rates.download)
            self.announced_rates = (self.rates.upload, download)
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
        """True if the data cap is used up and allows no traffic at all."""
        return self.counter.flow is Flow.NOTHING

    async def wait_for_bulk(self, limiter: RateLimiter, size: int, scope: trio.CancelScope) -> None:
        """Wait until `size` bulk bytes may be transferred, and extend `scope` by the wait."""
        now = trio.current_time()
        if wait_s := limiter.book(size, now):
            scope.deadline += wait_s
            await trio.sleep(wait_s)
        if not self._bulk_allowed.is_set():
            started_at = trio.current_time()
            deadline = scope.deadline
            scope.deadline = float("inf")
            await self._bulk_allowed.wait()
            scope.deadline = deadline + trio.current_time() - started_at


class LinkShaper:
    """Rate-limits one link's bulk frames, and extends their deadlines while they make progress.

    Call `apply_peer_rates` before any bulk is transferred.

    Attributes:
        write_s: Timeout for writing one bulk frame.
        read_s: Timeout for reading one bulk frame.
        write_bytes: Size of one write.
        read_bytes: Size of one read.
        last_bulk_at: When bulk was last transferred in either direction.
    """

    def __init__(
        self,
        meter: ByteMeter,
        limits: TransportLimits,
        *,
        piece_bytes_max: int,
        read_bytes_max: int,
    ) -> None:
        self.write_s = limits.write_s_max
        self.read_s = limits.read_s_max
        self.last_bulk_at = float("-inf")
        self._meter = meter
        self._limits = limits
        self._up = meter.counter.up
        self._down = meter.counter.down
        self.write_bytes = piece_bytes(
            meter.rates.upload, min(piece_bytes_max, meter.link_bytes_max)
        )
        self.read_bytes = piece_bytes(meter.rates.download, read_bytes_max)

    def apply_peer_rates(self, upload: int, download: int) -> tuple[int, int]:
        """Adapt to the rates in the peer's hello, in bytes per second (0: unlimited).

        Returns:
            The bulk stream's initial receive window and send window.
        """
        receive_window = window_bytes(self._meter.announced_rates[1], YAMUX_WINDOW_BYTES)
        send_window = window_bytes(download, YAMUX_WINDOW_BYTES)
        if download:
            self.write_bytes = min(self.write_bytes, send_window // 2)
        frame_bytes = self._limits.bulk_frame_bytes_max
        self.write_s = self._limits.write_s_max + patience_s(download, frame_bytes)
        self.read_s = self._limits.read_s_max + patience_s(upload, frame_bytes)
        return receive_window, send_window

    def window_growth(self, window: int, round_trip_s: float) -> int:
        """Return by how many bytes the receive window should grow.

        They are reserved now, because the peer may send them immediately.
        """
        window_max = min(self._limits.stream_window_bytes_max, self._meter.link_bytes_max)
        wanted = window_bytes(
            self._meter.announced_rates[1], window_max, min(round_trip_s, ROUND_TRIP_S_MAX)
        )
        if wanted > window:
            self._down.book(wanted - window, trio.current_time())
        return max(0, wanted - window)

    async def wait_to_write(self, size: int, scope: trio.CancelScope) -> None:
        """Wait until `size` bulk bytes may be written. Call `finished_write` afterwards."""
        self.last_bulk_at = trio.current_time()
        await self._meter.wait_for_bulk(self._up, size, scope)

    def finished_write(self, size: int, scope: trio.CancelScope) -> None:
        """Refund the bytes that the socket has now counted, and extend the frame's deadline."""
        scope.deadline += patience_s(RATE_MIN, size)
        self._up.refund(size)

    async def wait_to_read(self, scope: trio.CancelScope) -> int:
        """Wait until bulk may be read, and return how much. Call `finished_read` afterwards."""
        await self._meter.wait_for_bulk(self._down, self.read_bytes, scope)
        return self.read_bytes

    def finished_read(self, size: int, scope: trio.CancelScope) -> None:
        """Refund the reserved bytes that were not read, and extend the frame's deadline."""
        scope.deadline += patience_s(RATE_MIN, size)
        self.last_bulk_at = trio.current_time()
        self._down.refund(self.read_bytes - size)

    def received(self, size: int) -> None:
        """Refund bulk bytes that the socket counted, because `wait_to_read` counts them too."""
        self._down.refund(size)
