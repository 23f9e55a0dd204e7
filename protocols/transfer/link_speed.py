"""Estimate how fast a peer delivers chunks, and derive a timeout from that."""

from dataclasses import dataclass

from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import CHUNK_BYTES

PACE_WEIGHT = 0.25  # Weight of the newest chunk: about four chunks (1 MiB) count.
WORST_GAP_DECAY = 0.98  # Per chunk, so the longest gap halves in 34 chunks.
# The shortest timeout for a chunk. Even a fast peer is silent for a while when it trains or its
# disk is busy.
CHUNK_GAP_S_MIN = 5.0


def smoothed_pace(pace_s: float | None, sample_s: float) -> float:
    """Update a moving average of the seconds per chunk."""
    if pace_s is None:
        return sample_s
    return pace_s + PACE_WEIGHT * (sample_s - pace_s)


@dataclass(slots=True)
class LinkSpeed:
    """The delivery speed of one peer, across all fetches.

    Attributes:
        active_at: When the last chunk arrived, or when one was requested while none was pending.
        pending: Requested chunks that may still arrive.
        chunk_s: Smoothed time between two chunks, while some were pending.
        worst_s: The longest such time. It decays slowly.
    """

    active_at: float
    pending: int = 0
    chunk_s: float | None = None
    worst_s: float = 0.0
    round_trip_s: float = 0.0

    def on_request(self, count: int, now: float) -> None:
        """Expect `count` more chunks. The time for which the link was idle is not a gap."""
        if not self.pending:
            self.active_at = now
        self.pending += count

    def on_abandoned(self, count: int) -> None:
        """Stop expecting `count` of the pending chunks."""
        self.pending -= count

    def slept(self, seconds: float) -> None:
        """Exclude the time for which this node was suspended from the current gap."""
        self.active_at += seconds

    def on_chunk(self, now: float) -> None:
        """Record the arrival of a requested chunk."""
        gap_s = now - self.active_at
        self.chunk_s = smoothed_pace(self.chunk_s, gap_s)
        self.worst_s = max(gap_s, self.worst_s * WORST_GAP_DECAY)
        self.active_at = now
        self.pending -= 1

    def timeout_s(self, limits: Limits, chunk_bytes: int = CHUNK_BYTES) -> float:
        """Return how long the peer may be silent while chunks are pending.

        This is a few times its usual pace. Without a measurement, it depends on `chunk_bytes`.
        """
        high_s = limits.chunk_gap_s_max
        if self.chunk_s is None:
            return CHUNK_GAP_S_MIN + (high_s - CHUNK_GAP_S_MIN) * chunk_bytes / CHUNK_BYTES
        estimate_s = max(
            CHUNK_GAP_S_MIN, 4 * self.worst_s, 8 * self.chunk_s + 4 * self.round_trip_s
        )
        return min(estimate_s, max(high_s, 4 * self.chunk_s))
