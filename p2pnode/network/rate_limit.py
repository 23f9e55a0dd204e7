"""TODO."""

from __future__ import annotations

from p2pnode.config.rates import RATE_MIN

# An idle link may catch up on so much time; more would let the seconds after a stall exceed the
# rate.
BURST_S = 0.1
# One piece takes so long at the full rate: a control frame waits for one piece at most.
PIECE_S = 0.05
# A peer may have so many seconds of our download rate in flight, plus twice the round trip once
# that is known.
WINDOW_S = 0.1


class RateLimiter:
    """Says how long bytes must wait for `rate` (bytes a second; infinite: never).

    This isn't a `TokenBucket`, which refuses bytes that come too fast: here all bytes may cross,
    later, and a booking can be refunded.
    """

    def __init__(self, rate: float, burst_s: float = BURST_S) -> None:
        self.rate = rate
        self._burst_s = burst_s
        self._paid_until = 0.0  # when the rate has covered everything booked and spent

    def book(self, size: int, now: float) -> float:
        """Book `size` bytes; returns the seconds to wait before they may go."""
        wait = max(0.0, self._paid_until - now)
        self.spend(size, now)
        return wait

    def spend(self, size: int, now: float) -> float:
        """Count `size` bytes that have crossed; returns the seconds until the rate has covered
        them.
        """
        self._paid_until = max(self._paid_until, now - self._burst_s) + size / self.rate
        return max(0.0, self._paid_until - now)

    def refund(self, size: int) -> None:
        """Roll back `size` bytes that were booked or spent."""
        self._paid_until -= size / self.rate


def piece_bytes(rate: float, most: int) -> int:
    """Return the size of a piece of bulk at `rate` (0: unlimited), without overhead; `most` at
    most.
    """
    return int(min(most, rate * PIECE_S)) if rate else most


def window_bytes(rate: int, most: int, round_trip_s: float = 0.0) -> int:
    """Return the bytes that one peer may have in flight to a node that downloads at `rate` (0:
    unlimited); `most` at most.
    """
    return min(most, int(max(rate, RATE_MIN) * (WINDOW_S + 2 * round_trip_s))) if rate else most
