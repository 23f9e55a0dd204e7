"""Size the receive window of a download on a fast link with a long round trip.

Whatever a window allows beyond the link's bandwidth-delay product waits in a router's queue, ahead
of pings. So the window follows the measured product, and on a slow link it keeps the size that any
stream may have. Nothing here waits or reads a clock.

Based on dynamic right-sizing (Fisk and Feng 2001), with BBR's minimum of the round-trip times.
"""

import math

GAIN = 1.5  # Bandwidth-delay products in flight. The excess reveals unused bandwidth.


class BulkWindow:
    """A receive window that is resized whenever credit is granted.

    Attributes:
        size: The current window in bytes, from `bytes_min` to `bytes_max`.
    """

    def __init__(self, *, bytes_min: int, bytes_max: int) -> None:
        self.size = bytes_min
        self._bytes_min = bytes_min
        self._bytes_max = bytes_max
        self._wanted = bytes_min
        self._round_trip_s = math.inf
        self._measured_at = -math.inf
        self._bytes_read = 0  # Since `_measured_at`.

    def grant(self, bytes_read: int, *, now: float, round_trip_s: float) -> int:
        """Return the credit for the bytes that were read since the previous grant.

        Args:
            bytes_read: The credit that would leave the window unchanged.
            now: Monotonic seconds.
            round_trip_s: A recent round-trip time, or 0 if there is none yet.
        """
        # Later times include the queue that this window causes.
        self._round_trip_s = min(self._round_trip_s, round_trip_s or math.inf)
        self._bytes_read += bytes_read
        elapsed_s = now - self._measured_at
        if self._bytes_read >= self.size and elapsed_s > self._round_trip_s:
            product = self._bytes_read / elapsed_s * self._round_trip_s
            # The bytes that await their grant take up window without being in flight.
            wanted = int(GAIN * product) + bytes_read
            self._wanted = max(self._bytes_min, min(self._bytes_max, wanted))
            self._measured_at = now
            self._bytes_read = 0

        growth = max(self._wanted - self.size, -bytes_read)  # Credit cannot be revoked.
        self.size += growth
        return bytes_read + growth
