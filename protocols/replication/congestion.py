"""Delay-based congestion control for the entries that are sent to one peer.

Once half of the window is in flight, a ping follows the entries. If its pong is much slower than
the fastest round trip, there is a queue, and the window shrinks to what would have arrived in time,
by at most half. If entries were blocked and there was no queue, the window doubles. After the first
queue it grows additively, so that several peers share an uplink fairly.

Sources: Brakmo and Peterson 1995 (TCP Vegas); RFC 6817 (LEDBAT); Chiu and Jain 1989 (fairness).
"""

import math
from collections.abc import Iterable

# Window sizes, in bytes.
INITIAL_WINDOW = 1 << 10  # One second at 8 kbit/s.
WINDOW_MIN = 1 << 9
WINDOW_MAX = 2 << 20  # About 200 frames of small batches. A driver queues 256.

# A longer round trip implies a queue; two satellite hops take 1.2 s.
ROUND_TRIP_S_MAX = 3.0
# Extra delay that indicates a queue. It is generous because training delays pongs too.
QUEUE_DELAY_S = 1.0
MIN_ROUND_TRIP_GROWTH = 1.005  # Per pong, so that the minimum follows a link that gets slower.
PONG_TIMEOUT_S = 10.0  # Plus four round trips.
REPEAT_S_MIN = 0.2  # Until an urgent ping is repeated.
TOKEN_MODULUS = 1 << 32


class CongestionWindow:
    """Limits the bytes in flight to one peer. Times are in seconds on the driver's clock.

    Args:
        step: The additive increase, in bytes.

    Attributes:
        size: The window, in bytes.
        round_trip_s: The latest round-trip time, or 0 before the first pong.
        has_seen_queue: True once a pong has indicated a queue.
        was_blocked: True if a batch has had to wait since the last pong.
        sent: All bytes so far.
    """

    def __init__(self, step: int = WINDOW_MIN) -> None:
        self._step = step
        self.size = INITIAL_WINDOW
        self.round_trip_s = 0.0
        self.has_seen_queue = False
        self.was_blocked = False
        self._min_round_trip_s = math.inf
        self.sent = 0
        self._in_flight = 0
        self._sent_since_ping = 0
        self._token = 0
        self._repeat_at = math.inf
        self._ping_sent_at: float | None = None  # None unless a pong is outstanding.
        self._timed_out_ping: tuple[int, float] | None = None  # Its token and time.

    @property
    def available(self) -> int:
        """Number of bytes that may be sent now."""
        return max(0, self.size - self._in_flight)

    @property
    def acknowledged(self) -> int:
        """The bytes of `sent` that are no longer in flight."""
        return self.sent - self._in_flight

    @property
    def is_empty(self) -> bool:
        """True if nothing is in flight."""
        return not self._in_flight

    @property
    def bytes_per_s(self) -> float:
        """Estimated throughput, or 0 if it is unknown."""
        if not self.round_trip_s:
            return 0.0
        # The window has been adjusted to arrive without a queue, however late the last pong was.
        return self.size / min(self.round_trip_s, self._min_round_trip_s + QUEUE_DELAY_S)

    def count_sendable(self, sizes: Iterable[int]) -> int:
        """Return how many batches of these sizes fit. An oversized batch is sent on its own."""
        available = self.available
        count = 0
        for size in sizes:
            available -= size
            if available < 0 and (count or self._in_flight):
                self.on_blocked()
                break
            count += 1
        return count

    def on_blocked(self) -> None:
        """Record that a batch has to wait, so that the next pong may widen the window."""
        self.was_blocked = True

    def on_sent(self, size: int) -> None:
        """Record that `size` more bytes are in flight."""
        self.sent += size
        self._in_flight += size
        self._sent_since_ping += size

    def ping(self, now: float, *, is_urgent: bool = False) -> int | None:
        """Return the token of a ping to send after the entries, or None if no ping is due.

        With `is_urgent`, a ping is due however few bytes are in flight, and a ping that may have
        been lost is repeated at doubling intervals.
        """
        if is_urgent and self._ping_sent_at is not None and now >= self._repeat_at:
            self._repeat_at = now + (now - self._ping_sent_at)
            return self._token
        # The first round trip is unknown, and one with a queue may have been a passing stall.
        needs_measurement = not 0 < self.round_trip_s <= self._min_round_trip_s + QUEUE_DELAY_S
        is_due = self.was_blocked or needs_measurement or 2 * self._in_flight >= self.size
        if self._ping_sent_at is not None or not self._in_flight or not (is_due or is_urgent):
            return None
        self._ping_sent_at = now
        self._repeat_at = now + max(REPEAT_S_MIN, 2 * self.round_trip_s)
        self._sent_since_ping = 0
        self._token = (self._token + 1) % TOKEN_MODULUS
        return self._token

    def on_pong(self, token: int, now: float) -> None:
        """Acknowledge everything that was sent before the matching ping."""
        if self._timed_out_ping is not None and token == self._timed_out_ping[0]:
            self._resize(self._timed_out_ping[1], now, delivered=self.size)
            self._timed_out_ping = None
        elif self._ping_sent_at is not None and token == self._token:
            delivered = self._in_flight - self._sent_since_ping
            self._resize(self._ping_sent_at, now, delivered=delivered)
            self._finish_ping()

    @property
    def pong_deadline(self) -> float:
        """When the outstanding pong times out, or infinity if there is none."""
        if self._ping_sent_at is None:
            return math.inf
        margin_s = 0.0 if self._min_round_trip_s == math.inf else 4 * self._min_round_trip_s
        return self._ping_sent_at + PONG_TIMEOUT_S + margin_s

    def tick(self, now: float) -> None:
        """Time out an overdue pong, so that the bytes before its ping no longer block the
        window.
        """
        if self._ping_sent_at is not None and now >= self.pong_deadline:
            self._timed_out_ping = (self._token, self._ping_sent_at)
            self._finish_ping()

    def is_late(self, now: float) -> bool:
        """Return True if the outstanding pong is already late enough to indicate a queue."""
        if self._ping_sent_at is None:
            return False
        expected_s = min(self._min_round_trip_s, ROUND_TRIP_S_MAX)
        return now > self._ping_sent_at + expected_s + QUEUE_DELAY_S

    def _resize(self, sent_at: float, now: float, *, delivered: int) -> None:
        """Adjust the window to a pong. After an oversized batch, `delivered` exceeds the window."""
        round_trip_s = now - sent_at
        self.round_trip_s = round_trip_s
        aged_minimum_s = MIN_ROUND_TRIP_GROWTH * self._min_round_trip_s
        self._min_round_trip_s = min(round_trip_s, aged_minimum_s, ROUND_TRIP_S_MAX)
        target_s = self._min_round_trip_s + QUEUE_DELAY_S
        if round_trip_s > target_s:
            on_time = target_s / round_trip_s
            reduced = int(self.size * max(0.5, on_time))
            self.size = max(WINDOW_MIN, reduced, int(delivered * on_time))
            self.has_seen_queue = True
        elif self.was_blocked:
            self.size += self._step if self.has_seen_queue else max(self.size, delivered)
        self.size = min(WINDOW_MAX, self.size)

    def _finish_ping(self) -> None:
        self._in_flight = self._sent_since_ping
        self._ping_sent_at = None
        self.was_blocked = False
