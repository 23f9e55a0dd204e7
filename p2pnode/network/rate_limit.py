"""The arithmetic of upload and download limits. Nothing here waits or reads a clock."""

from p2pnode.config.rates import RATE_MIN

# Idle time that a link may catch up on. More would exceed the rate right after a stall.
BURST_S = 0.1
# Transmission time of one piece of a bulk frame. A control frame waits for at most one piece.
PIECE_S = 0.05
# A peer may have this many seconds of the download rate in flight, plus two round trips.
WINDOW_S = 0.1


class RateLimiter:
    """Computes how long bytes must wait to stay within a rate.

    Unlike a `TokenBucket`, it delays bytes instead of refusing them, and supports refunds.

    Args:
        rate: Bytes per second, or infinity for no limit.
        burst_s: Idle time that may be caught up on.
    """

    def __init__(self, rate: float, burst_s: float = BURST_S) -> None:
        self.rate = rate
        self._burst_s = burst_s
        self._paid_until = 0.0  # When the rate will have covered all counted bytes.

    def book(self, size: int, now: float) -> float:
        """Reserve `size` bytes, and return the seconds to wait before transferring them."""
        wait = max(0.0, self._paid_until - now)
        self.spend(size, now)
        return wait

    def spend(self, size: int, now: float) -> float:
        """Count `size` transferred bytes, and return the seconds until the rate covers them."""
        self._paid_until = max(self._paid_until, now - self._burst_s) + size / self.rate
        return max(0.0, self._paid_until - now)

    def refund(self, size: int) -> None:
        """Roll back `size` bytes that were booked or spent."""
        self._paid_until -= size / self.rate


def piece_bytes(rate: float, bytes_max: int) -> int:
    """Return the payload size of one bulk piece at `rate` bytes per second (0: unlimited)."""
    return int(min(bytes_max, rate * PIECE_S)) if rate else bytes_max


def window_bytes(rate: int, bytes_max: int, round_trip_s: float = 0.0) -> int:
    """Return the bytes that a peer may have in flight at a download `rate` (0: unlimited)."""
    if not rate:
        return bytes_max
    window_s = WINDOW_S + 2 * round_trip_s
    return min(bytes_max, int(max(rate, RATE_MIN) * window_s))
