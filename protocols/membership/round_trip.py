"""Smoothed round-trip time, as in TCP (Jacobson and Karels 1988; RFC 6298)."""

from dataclasses import dataclass

GAIN = 1 / 8  # Weight of a new measurement in the mean (alpha in the RFC).
DEVIATION_GAIN = 1 / 4  # Its weight in the mean deviation (beta).
DEVIATIONS = 4  # A timeout is the mean plus this many deviations (K).


@dataclass(frozen=True, slots=True)
class RoundTrip:
    """An estimate of the round-trip time to one peer."""

    smoothed_s: float
    deviation_s: float

    def after(self, measured_s: float) -> RoundTrip:
        """Return the estimate after one more measurement."""
        error_s = measured_s - self.smoothed_s
        return RoundTrip(
            smoothed_s=self.smoothed_s + GAIN * error_s,
            deviation_s=self.deviation_s + DEVIATION_GAIN * (abs(error_s) - self.deviation_s),
        )
