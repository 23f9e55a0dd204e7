"""Smoothed round-trip time, as in TCP (Jacobson and Karels 1988; RFC 6298)."""

from __future__ import annotations

from dataclasses import dataclass

GAIN = 1 / 8  # weight of a new measurement in the smoothed round trip

DEVIATION_GAIN = 1 / 4  # and in its mean deviation

DEVIATIONS = 4  # mean deviations added to the smoothed round trip


@dataclass(frozen=True, slots=True)
class RoundTrip:
    """Round trip to one peer, in seconds."""

    smoothed_s: float
    deviation_s: float

    def after(self, measured_s: float) -> RoundTrip:
        """Return the estimate after one more measurement."""
        deviation = self.deviation_s + DEVIATION_GAIN * (
            abs(measured_s - self.smoothed_s) - self.deviation_s
        )
        return RoundTrip(self.smoothed_s + GAIN * (measured_s - self.smoothed_s), deviation)
