"""Estimate how fast a peer delivers chunks, and derive a timeout from that."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import CHUNK_BYTES

# Weight of the newest chunk in a source's pace (guess: four chunks, 1 MiB, suffice).
PACE_WEIGHT = 0.25

FORGET = 0.98  # factor on the longest silence with each chunk: halved in 34 (guess)


@dataclass(slots=True)
class LinkSpeed:
    """Speed of one peer, over all fetches. Times are seconds.

    `heard`: when a chunk came last, or was requested while none was owed. `owes`: requested chunks
    that may still come. `chunk_s`: time between two chunks while it owed some, smoothed. `worst_s`:
    the longest such time, which fades slowly.
    """

    heard: float
    owes: int = 0
    chunk_s: float | None = None
    worst_s: float = 0.0
    round_trip_s: float = 0.0

    def delivers(self, now: float) -> None:
        """Record the arrival of a requested chunk."""
        took_s = now - self.heard
        self.chunk_s = (
            took_s if self.chunk_s is None else self.chunk_s + PACE_WEIGHT * (took_s - self.chunk_s)
        )
        self.worst_s = max(took_s, self.worst_s * FORGET)
        self.heard = now
        self.owes -= 1

    def patience_s(self, limits: Limits, chunk_bytes: int = CHUNK_BYTES) -> float:
        """Return how long the peer may be silent while it owes chunks: a few times its usual pace,
        within limits.

        `chunk_bytes`: size of a chunk. Without a measurement the result depends on it alone.
        """
        if self.chunk_s is None:
            return (
                limits.chunk_gap_s_min
                + (limits.chunk_gap_s_max - limits.chunk_gap_s_min) * chunk_bytes / CHUNK_BYTES
            )
        enough_s = max(
            limits.chunk_gap_s_min, 4 * self.worst_s, 8 * self.chunk_s + 4 * self.round_trip_s
        )
        return min(enough_s, max(limits.chunk_gap_s_max, 4 * self.chunk_s))
