"""Schedule the chunk requests for one blob. `transfers` sends them and verifies the answers.

Each source has its own window: the chunks that it delivers in `window_s` plus a round trip, up to
`window_chunks`. A fast source therefore takes more of the work, and a slow one delays little. After
a broken link, the window restarts at the number of chunks that the link delivered. Otherwise, on
short-lived links, whole windows would be requested in vain and use up the peer's serving quota.

Timeouts follow from each link's measured speed (`LinkSpeed`), so a dead source on a fast link is
noticed within seconds while a slow link gets its time. If the only source falls silent, it is asked
once more for a single chunk, since a busy peer may have dropped the request.

When every chunk has been requested, an idle source is asked for half of those that the slowest
source still has pending (the *endgame*). No chunk is requested from more than two sources at once.

Based on BitTorrent's pipelined requests and endgame mode, and on Bitswap's want lists.
"""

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

RANGES_MAX = 4  # Requests sent to one source at a time; a server queues only a few.
# A window is refilled when it is half empty, or has this much room. What is still pending then must
# keep the link busy for a round trip.
REFILL_CHUNKS = 4
WITHHOLD_TIMEOUTS = 4  # For this many timeouts, a source may deliver only other blobs.

# States of a chunk.
_MISSING = 0
_REQUESTED = 1
_STORED = 2
# After this delay, an idle source helps with the last chunks.
ENDGAME_S = 2.0


@dataclass(slots=True)
class FetchSource:
    """One peer's part in one fetch.

    Attributes:
        active_at: When it last delivered a chunk of this blob, or was first asked for one.
        requested: Chunks that were requested from it and are not stored yet.
        late: Requested chunks that another source has delivered since. They will still arrive.
        total_requested: All chunks ever requested from it, for its serving quota.
        queued_ahead: Chunks pending on its link at `active_at`. They may all arrive first.
        pace_s: Smoothed seconds per chunk.
        delivered: Chunks delivered since its link came up.
        window_cap: Reduced window after a broken link or a timeout.
        retried: True if it was asked again after a timeout, and has not delivered since.
    """

    active_at: float
    speed: LinkSpeed
    requested: set[int] = field(default_factory=set)
    late: int = 0
    total_requested: int = 0
    queued_ahead: int = 0
    pace_s: float | None = None
    delivered: int = 0
    window_cap: int | None = None
    retried: bool = False

    @property
    def pending(self) -> int:
        """Number of chunks that are expected from this source."""
        return len(self.requested) + self.late

    def on_request(self, first: int, count: int, now: float) -> None:
        if not self.pending:
            self.active_at = now
            self.queued_ahead = self.speed.pending
        self.speed.on_request(count, now)
        self.requested.update(range(first, first + count))
        self.total_requested += count

    def on_chunk(self, now: float) -> None:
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
        duplicates: Number of chunks that were requested from a second source.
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
        self.duplicates = 0
        self.sources: dict[PeerId, FetchSource] = {}
        self.former: dict[PeerId, FetchSource] = {}
        self._limits = limits
        self._states = bytearray(self.chunks)
        self._quota = self.chunks * limits.serve_factor_max  # What one peer will serve.

    @property
    def expires_at(self) -> float:
        """When to give up, if the fetch keeps running."""
        return min(self.stale_at, self.started_at + self._limits.fetch_s_max)

    @property
    def deadline(self) -> float:
        """When a source times out, an idle source should help another, or the fetch expires."""
        deadline = self.expires_at
        for source in self.sources.values():
            due_at = self._timeout_at(source) if source.pending else self._plan_endgame(source)[0]
            deadline = min(deadline, due_at)
        return deadline

    def resume(self, now: float) -> None:
        """Restart the time limit of a fetch that was parked."""
        self.started_at = now

    def slept(self, seconds: float) -> None:
        """Postpone the timeouts by the time for which this node was suspended."""
        self.started_at += seconds
        for source in self.sources.values():
            source.active_at += seconds

    # Sources

    def add_source(self, peer: PeerId, now: float, speed: LinkSpeed) -> None:
        """Add `peer` as a source, unless its quota is used up."""
        if peer in self.sources:
            return
        source = self.former.get(peer) or FetchSource(now, speed)
        source.speed = speed
        if source.total_requested < self._quota:
            self.former.pop(peer, None)
            self.sources[peer] = source

    def remove_source(self, peer: PeerId, *, may_return: bool) -> int:
        """Remove `peer` as a source, and return the number of chunks that it had pending."""
        source = self.sources.pop(peer, None)
        if source is None:
            if not may_return:
                self.former.pop(peer, None)
            return 0
        for index in source.requested:
            if not self._num_requests(index):
                self._states[index] = _MISSING
        pending = source.pending
        source.requested = set()
        source.late = 0
        source.speed.on_abandoned(pending)
        if may_return:
            remember(self.former, peer, source, self._limits.links_max)
        return pending

    def on_link_lost(self, peer: PeerId) -> None:
        """Remove a source whose link broke. Its pending chunks are lost."""
        source = self.sources[peer]
        if source.requested:
            source.window_cap = max(1, source.delivered)
        source.delivered = 0
        # A blob of one chunk leaves nothing to resume.
        self.remove_source(peer, may_return=self.chunks > 1)

    def retry(self, peer: PeerId, now: float) -> int | None:
        """Give a silent source a second chance with a window of one, if it is the only source.

        Returns:
            The number of chunks that it had pending and may still send, or None for no retry.
        """
        source = self.sources[peer]
        if len(self.sources) > 1 or source.retried or source.total_requested >= self._quota:
            return None
        pending = self.remove_source(peer, may_return=True)
        self.add_source(peer, now, source.speed)
        source.retried = True
        source.delivered = 0
        source.window_cap = 1
        return pending

    def exhausted_sources(self) -> list[PeerId]:
        """Return the sources that have delivered their whole quota."""
        return [
            peer
            for peer, source in self.sources.items()
            if not source.pending and source.total_requested >= self._quota
        ]

    def overdue_sources(self, now: float) -> list[PeerId]:
        return [
            peer
            for peer, source in self.sources.items()
            if source.pending and now >= self._timeout_at(source)
        ]

    def _timeout_at(self, source: FetchSource) -> float:
        """Return when the link has been silent, or has carried only other blobs, for too long."""
        speed = source.speed
        timeout_s = speed.timeout_s(self._limits, min(self.size, CHUNK_BYTES))
        silent_at = max(source.active_at, speed.active_at) + timeout_s
        queue_s = 2 * source.queued_ahead * (speed.chunk_s or 0.0)
        withhold_s = WITHHOLD_TIMEOUTS * max(timeout_s, self._limits.chunk_gap_s_max) + queue_s
        return min(silent_at, source.active_at + withhold_s)

    # Chunks

    def needs(self, index: int) -> bool:
        """Return True if chunk `index` exists and is not stored yet."""
        return index < self.chunks and self._states[index] != _STORED

    def mark_stored(self, index: int) -> None:
        """Record a verified chunk. Other sources that were asked for it will send it late."""
        self._states[index] = _STORED
        self.stored += 1
        for source in self.sources.values():
            if index in source.requested:
                source.requested.remove(index)
                source.late += 1

    def accept_late(self, peer: PeerId, now: float) -> bool:
        """Record a late chunk from `peer`. Return False if none was expected."""
        source = self.sources.get(peer)
        if source is None or not source.late:
            return False
        source.late -= 1
        source.on_chunk(now)
        return True

    def next_requests(self, peer: PeerId, now: float) -> list[tuple[int, int]]:
        """Return the (first, count) ranges to request from `peer`, and record them as sent."""
        source = self.sources[peer]
        window = self._window(source)
        if source.pending > max(window // 2, window - REFILL_CHUNKS):
            return []
        room = min(window - source.pending, self._quota - source.total_requested)
        missing = (index for index, state in enumerate(self._states) if state == _MISSING)
        ranges = _to_ranges(islice(missing, room))[:RANGES_MAX]
        if not source.pending and not ranges and room:
            due_at, stragglers = self._plan_endgame(source)
            if now >= due_at:
                ranges = _to_ranges(stragglers[-room:])[-RANGES_MAX:]
                self.duplicates += sum(count for _, count in ranges)
        for first, count in ranges:
            source.on_request(first, count, now)
            self._states[first : first + count] = [_REQUESTED] * count
        return ranges

    def _num_requests(self, index: int) -> int:
        return sum(index in source.requested for source in self.sources.values())

    def _window(self, source: FetchSource) -> int:
        largest = self._limits.window_chunks
        if source.window_cap is not None:
            largest = min(largest, max(source.window_cap, source.delivered))
        is_only_source = len(self.sources) == 1
        if source.pace_s is None:
            return largest if is_only_source else max(1, largest // 4)
        horizon_s = self._limits.window_s + source.speed.round_trip_s
        if source.pace_s * largest <= horizon_s:
            return largest
        # With two chunks, the next one is already in flight while the first arrives.
        smallest = min(2, largest) if is_only_source else 1
        return max(smallest, int(horizon_s / source.pace_s))

    def _plan_endgame(self, idle: FetchSource) -> tuple[float, list[int]]:
        """Return when `idle` should help the slowest source, and with which chunks.

        It takes the second half of the chunks that only that source was asked for. Helping
        transfers chunks twice, so it waits for a silence unless the source is less than half as
        fast as `idle`.
        """
        wait_s = max(ENDGAME_S, 2 * (idle.pace_s or 0.0))
        earliest = math.inf
        stragglers: list[int] = []
        for source in self.sources.values():
            chunks = [index for index in sorted(source.requested) if self._num_requests(index) == 1]
            pace_s = source.pace_s or 0.0
            is_slow = (
                idle.pace_s is not None
                and pace_s > 2 * idle.pace_s
                and source.pending * pace_s > wait_s
            )
            due_at = source.active_at if is_slow else source.active_at + wait_s
            if chunks and due_at < earliest:
                earliest = due_at
                stragglers = chunks[len(chunks) // 2 :]
        return earliest, stragglers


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
