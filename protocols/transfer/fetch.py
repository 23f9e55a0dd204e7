"""Schedule the chunk requests for one blob. `transfers` sends them and verifies the answers.

A fetch has one source at a time. Its window is the number of chunks that the source delivers in
`window_s` plus a round trip, up to `window_chunks`. After a broken link, the window restarts at the
number of chunks that the link delivered. Otherwise, on short-lived links, whole windows would be
requested in vain and use up the peer's serving quota.

Timeouts follow from each link's measured speed (`LinkSpeed`), so a dead source on a fast link is
noticed within seconds while a slow link gets its time. A silent source without a fallback is asked
once more for a single chunk, since a busy peer may have dropped the request.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Protocol

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.transfer.link_speed import LinkSpeed, smoothed_pace
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest, chunk_count

RANGES_MAX = 4  # Requests sent at a time; a server queues only a few.
# A window is refilled when it is half empty, or has this much room. What is still pending then must
# keep the link busy for a round trip.
REFILL_CHUNKS = 4
WITHHOLD_TIMEOUTS = 4  # For this many timeouts, a source may deliver only other blobs.


@dataclass(slots=True)
class FetchSource:
    """One peer's part in one fetch.

    Attributes:
        active_at: When it last delivered a chunk of this blob, or was first asked for one.
        requested: Chunks that were requested from it and have not arrived yet.
        total_requested: All chunks ever requested from it, for its serving quota.
        queued_ahead: Chunks pending on its link at `active_at`. They may all arrive first.
        pace_s: Smoothed seconds per chunk.
        delivered: Chunks delivered since its link came up.
        window_cap: Reduced window after a broken link or a timeout.
        retried: True if it was asked again after a timeout, and has not delivered since.
    """

    peer: PeerId
    active_at: float
    speed: LinkSpeed
    requested: set[int] = field(default_factory=set)
    total_requested: int = 0
    queued_ahead: int = 0
    pace_s: float | None = None
    delivered: int = 0
    window_cap: int | None = None
    retried: bool = False

    @property
    def pending(self) -> int:
        """Number of chunks that are expected from this source."""
        return len(self.requested)

    def on_request(self, first: int, count: int, now: float) -> None:
        if not self.pending:
            self.active_at = now
            self.queued_ahead = self.speed.pending
        self.speed.on_request(count, now)
        self.requested.update(range(first, first + count))
        self.total_requested += count

    def on_chunk(self, index: int, now: float) -> None:
        self.requested.remove(index)
        self.retried = False
        self.speed.on_chunk(now)
        self.queued_ahead = self.speed.pending
        self.delivered += 1
        self.pace_s = smoothed_pace(self.pace_s, now - self.active_at)
        self.active_at = now


class Requester(Protocol):
    """Callbacks for whoever requested a blob. `Transfers` stores one with each fetch."""

    def on_fetched(self, turn: Turn) -> None:
        """The blob is complete and verified. It is kept until the requester releases it."""

    def on_parked(self) -> None:
        """No source is delivering. The chunks are kept for `Transfers.resume`."""
        return

    def on_chunk_while_parked(self, peer: PeerId, turn: Turn) -> None:
        """`peer` has delivered a late chunk, so it may be able to continue."""
        return

    def on_given_up(self) -> None:
        """The fetch failed and its chunks are gone. `Transfers.forget` does not call this."""
        return


class Fetch:
    """The state of one blob's download.

    Attributes:
        stale_at: When the blob becomes useless.
        started_at: When the fetch was last started or resumed.
        chunks: Number of chunks in the blob.
        stored: Number of verified chunks.
        source: The peer from which chunks are requested. None while the fetch is parked.
        fallbacks: Other peers that have the blob, in the order in which they replace `source`.
        former: Sources that may return after a broken link, or whose quota is used up.
    """

    def __init__(
        self,
        digest: Digest,
        size: int,
        requester: Requester,
        *,
        stale_at: float,
        started_at: float,
        limits: Limits,
    ) -> None:
        self.digest = digest
        self.size = size
        self.requester = requester
        self.stale_at = stale_at
        self.started_at = started_at
        self.chunks = chunk_count(size)
        self.stored = 0
        self.source: FetchSource | None = None
        self.fallbacks: list[PeerId] = []
        self.former: dict[PeerId, FetchSource] = {}
        self._limits = limits
        self._is_stored = bytearray(self.chunks)
        self._quota = self.chunks * limits.serve_factor_max  # What one peer will serve.

    @property
    def expires_at(self) -> float:
        """When to give up, if the fetch keeps running."""
        return min(self.stale_at, self.started_at + self._limits.fetch_s_max)

    @property
    def deadline(self) -> float:
        """When the source times out, or the fetch expires."""
        return min(self.expires_at, self.timeout_at)

    def resume(self, now: float) -> None:
        """Restart the time limit of a fetch that was parked."""
        self.started_at = now

    def slept(self, seconds: float) -> None:
        """Postpone the timeouts by the time for which this node was suspended."""
        self.started_at += seconds
        if self.source is not None:
            self.source.active_at += seconds

    # The source

    def is_source(self, peer: PeerId) -> bool:
        return self.source is not None and self.source.peer == peer

    def set_source(self, peer: PeerId, now: float, speed: LinkSpeed) -> None:
        """Make `peer` the source, unless its quota is used up."""
        assert self.source is None, "one source at a time"
        source = self.former.get(peer) or FetchSource(peer, now, speed)
        source.speed = speed
        if source.total_requested < self._quota:
            self.former.pop(peer, None)
            self.source = source

    def remove_peer(self, peer: PeerId, *, may_return: bool) -> int:
        """Remove the source or a fallback, and return the number of chunks that it had pending."""
        if peer in self.fallbacks:
            self.fallbacks.remove(peer)
        source = self.source
        if source is None or source.peer != peer:
            if not may_return:
                self.former.pop(peer, None)
            return 0
        self.source = None
        pending = source.pending
        source.requested = set()
        source.speed.on_abandoned(pending)
        if may_return:
            remember(self.former, peer, source, self._limits.links_max)
        return pending

    def on_link_lost(self, peer: PeerId) -> None:
        """Remove a peer whose link broke. Its pending chunks are lost."""
        source = self.source
        if source is not None and source.peer == peer:
            if source.requested:
                source.window_cap = max(1, source.delivered)
            source.delivered = 0
        # A blob of one chunk leaves nothing to resume.
        self.remove_peer(peer, may_return=self.chunks > 1)

    def retry(self, source: FetchSource, now: float) -> int | None:
        """Give the silent source a second chance with a window of one, if there is no fallback.

        Returns:
            The number of chunks that it had pending and may still send, or None for no retry.
        """
        if self.fallbacks or source.retried or source.total_requested >= self._quota:
            return None
        pending = self.remove_peer(source.peer, may_return=True)
        self.set_source(source.peer, now, source.speed)
        source.retried = True
        source.delivered = 0
        source.window_cap = 1
        return pending

    def remove_exhausted_source(self) -> None:
        """Remove the source if it has delivered its whole quota."""
        source = self.source
        if source is not None and not source.pending and source.total_requested >= self._quota:
            self.remove_peer(source.peer, may_return=True)

    @property
    def timeout_at(self) -> float:
        """When the source's link has been silent, or has carried only other blobs, for too long."""
        source = self.source
        if source is None:
            return math.inf
        speed = source.speed
        timeout_s = speed.timeout_s(self._limits, min(self.size, CHUNK_BYTES))
        silent_at = max(source.active_at, speed.active_at) + timeout_s
        queue_s = 2 * source.queued_ahead * (speed.chunk_s or 0.0)
        withhold_s = WITHHOLD_TIMEOUTS * max(timeout_s, self._limits.chunk_gap_s_max) + queue_s
        return min(silent_at, source.active_at + withhold_s)

    # Chunks

    def needs(self, index: int) -> bool:
        """Return True if chunk `index` exists and is not stored yet."""
        return index < self.chunks and not self._is_stored[index]

    def mark_stored(self, index: int) -> None:
        """Record a verified chunk."""
        self._is_stored[index] = True
        self.stored += 1

    def next_requests(self, source: FetchSource, now: float) -> list[tuple[int, int]]:
        """Return the (first, count) ranges to request from the source, and record them as sent."""
        window = self._window(source)
        if source.pending > max(window // 2, window - REFILL_CHUNKS):
            return []
        room = min(window - source.pending, self._quota - source.total_requested)
        missing = (
            index
            for index, is_stored in enumerate(self._is_stored)
            if not is_stored and index not in source.requested
        )
        ranges = _to_ranges(islice(missing, room))[:RANGES_MAX]
        for first, count in ranges:
            source.on_request(first, count, now)
        return ranges

    def _window(self, source: FetchSource) -> int:
        largest = self._limits.window_chunks
        if source.window_cap is not None:
            largest = min(largest, max(source.window_cap, source.delivered))
        horizon_s = self._limits.window_s + source.speed.round_trip_s
        if source.pace_s is None or source.pace_s * largest <= horizon_s:
            return largest
        # With two chunks, the next one is already in flight while the first arrives.
        return max(min(2, largest), int(horizon_s / source.pace_s))


def _to_ranges(indices: Iterable[int]) -> list[tuple[int, int]]:
    """Group sorted indices into (first, count) ranges."""
    ranges: list[tuple[int, int]] = []
    for index in indices:
        if ranges:
            first, count = ranges[-1]
            if index == first + count:
                ranges[-1] = (first, count + 1)
                continue
        ranges.append((index, 1))
    return ranges
