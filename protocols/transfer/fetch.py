"""Fetch of one blob: the source and the time of each chunk request.

Owns the state of a single fetch: chunks that are here, requested, or missing, and for each source
its requests and its speed. Decides the next requests, and sends nothing itself (`transfers` sends,
verifies and blames).

Each source has a window of its own: the chunks it delivers in about `window_s` and a round trip,
`window_chunks` at most. So a fast source takes more, and a slow one holds up little. After a broken
link the window begins with as many chunks as the last link delivered. Where links are short-lived,
whole windows would mostly be requested in vain, and no peer serves a model more than a few times
over.

The timeout of a source follows from measurements of its link (`LinkSpeed`). So a dead source on a
fast link is noticed in seconds, and a slow link has its time. Without a measurement it follows from
the size of a chunk. A silent source without any other beside it is asked once more, for little: a
request may have been lost on a busy peer.

When every chunk is requested, an idle source is asked for half of the chunks that the slowest one
still owes (*endgame*). A chunk is requested from two sources at most, and from a second one only
when the first takes longer than `endgame_s`.

Idea: BitTorrent (pipelined requests; endgame mode, here with a measure of lateness); Bitswap's want
lists.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Protocol

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.transfer.link_speed import PACE_WEIGHT, LinkSpeed
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest, chunk_count

RUNS_MAX = 4  # requests sent to one source at a time: each gap costs one, and a server queues few
WITHHELD = 4  # times its timeout that a source may deliver other blobs before this one
_WANTED, _ASKED, _HERE = range(3)


@dataclass(slots=True)
class FetchSource:
    """Source of a blob.

    `heard`: when it last delivered, or was first asked (seconds). `pace_s`: seconds a chunk,
    smoothed.
    """

    heard: float
    line: LinkSpeed
    asked: set[int] = field(default_factory=set)  # requested chunks that aren't here yet
    # Requested chunks that another source has delivered since; they will come all the same.
    late: int = 0
    asked_ever: int = 0
    ahead: int = 0  # chunks of other blobs that its line owed at `heard`: they may all come first
    pace_s: float | None = None
    delivered: int = 0  # chunks since its link came up
    # Window after a broken link or a timeout: the chunks delivered until then.
    cap: int | None = None
    reminded: bool = False  # asked once more since its last chunk

    def delivers(self, now: float) -> None:
        """Record the arrival of a chunk."""
        self.reminded = False
        self.line.delivers(now)
        self.ahead = self.line.owes
        self.delivered += 1
        took_s = now - self.heard
        self.pace_s = (
            took_s if self.pace_s is None else self.pace_s + PACE_WEIGHT * (took_s - self.pace_s)
        )
        self.heard = now

    @property
    def owes(self) -> int:
        """Return the number of chunks on their way from it."""
        return len(self.asked) + self.late


class Requester(Protocol):
    """Base of requesters of blobs.

    `Transfers` keeps each beside its fetch and reports the outcome: no other table is needed.
    """

    def on_fetched(self, turn: Turn) -> None:
        """Take the complete, verified blob. It is kept until the requester releases it."""

    def on_parked(self) -> None:
        """Note that no source delivers at present; chunks are kept for `Transfers.resume`."""
        return

    def on_chunk_while_parked(self, peer: PeerId, turn: Turn) -> None:
        """Note that `peer` has delivered a late chunk, and may go on."""
        return

    def on_given_up(self) -> None:
        """Note that the fetch failed and its chunks are gone.

        Not called after the requester's own `Transfers.forget`.
        """
        return


class Fetch:
    """State of the fetch of one blob of `size` bytes.

    `stale`: when the blob becomes useless. `begun`: last start (seconds).
    """

    def __init__(
        self,
        digest: Digest,
        size: int,
        requester: Requester,
        stale: float,
        begun: float,
        limits: Limits,
    ) -> None:
        self.digest = digest
        self.size = size
        self.requester = requester
        self.stale = stale
        self.begun = begun
        self._limits = limits
        self.chunks = chunk_count(size)
        self.here = self.again = 0  # chunks that are here; chunks requested from a second source
        self.sources: dict[PeerId, FetchSource] = {}
        # Sources with broken links, which may return, and sources with a used-up quota.
        self.former: dict[PeerId, FetchSource] = {}
        self._states = bytearray(self.chunks)
        self._quota = self.chunks * limits.serve_factor_max  # most chunks that a peer serves

    @property
    def until(self) -> float:
        """Return when to give up, if the fetch stays in progress (seconds)."""
        return min(self.stale, self.begun + self._limits.fetch_s_max)

    @property
    def verified(self) -> tuple[int, ...]:
        """Return the indices of all chunks here."""
        return tuple(index for index, state in enumerate(self._states) if state == _HERE)

    def restore(self, chunks: Iterable[int]) -> None:
        """Mark saved chunks as here.

        Of a complete blob one is fetched again, so that the fetch ends like any other.
        """
        for index in list(chunks)[: self.chunks - 1]:
            self._states[index] = _HERE
        self.here = self._states.count(_HERE)

    # --- sources ----------------------------------------------------------------------------------

    def join(self, peer: PeerId, now: float, line: LinkSpeed) -> None:
        """Add `peer` as a source, within its quota."""
        if peer not in self.sources:
            source = self.former.get(peer) or FetchSource(now, line)
            source.line = line
            if source.asked_ever < self._quota:
                self.former.pop(peer, None)
                self.sources[peer] = source

    def part(self, peer: PeerId, *, may_return: bool) -> int:
        """Remove `peer` as a source. Return how many chunks it still owed."""
        source = self.sources.pop(peer, None)
        if source is None:
            if not may_return:
                self.former.pop(peer, None)
            return 0
        owes = source.owes
        owed = source.asked
        source.asked = set()
        source.late = 0
        source.line.owes -= owes
        for index in owed:
            if not any(index in other.asked for other in self.sources.values()):
                self._states[index] = _WANTED
        if may_return:
            remember(self.former, peer, source, self._limits.links_max)
        return owes

    def broken(self, peer: PeerId) -> None:
        """Remove `peer` after its link broke: the chunks under way are lost."""
        source = self.sources[peer]
        if source.asked:
            source.cap = max(1, source.delivered)
        source.delivered = 0
        # A single chunk leaves no partial blob to continue: it is offered again.
        self.part(peer, may_return=self.chunks > 1)

    def remind(self, peer: PeerId, now: float) -> int | None:
        """Ask a silent `peer` once more if there is no other source, beginning with one chunk.

        Return how many chunks it owed, all of which may still come; None when it isn't asked again.
        """
        source = self.sources[peer]
        if len(self.sources) > 1 or source.reminded or source.asked_ever >= self._quota:
            return None
        owed = self.part(peer, may_return=True)
        self.join(peer, now, source.line)
        source.reminded = True
        source.delivered = 0
        source.cap = 1
        return owed

    def used_up(self) -> list[PeerId]:
        """Return the sources whose quota is used up."""
        return [
            peer
            for peer, one in self.sources.items()
            if not one.owes and one.asked_ever >= self._quota
        ]

    def silent(self, now: float) -> list[PeerId]:
        """Return the sources whose requested chunks are overdue."""
        return [
            peer
            for peer, one in self.sources.items()
            if one.owes and now >= self._patience_ends(one)
        ]

    def _patience_ends(self, source: FetchSource) -> float:
        """Return when a source's chunks are overdue: its line is silent, or it delivers other blobs
        for too long.
        """
        patience_s = source.line.patience_s(self._limits, min(self.size, CHUNK_BYTES))
        queue_s = 2 * source.ahead * (source.line.chunk_s or 0.0)
        here_s = WITHHELD * max(patience_s, self._limits.chunk_gap_s_max) + queue_s
        return min(max(source.heard, source.line.heard) + patience_s, source.heard + here_s)

    # --- chunks -----------------------------------------------------------------------------------

    def wants(self, index: int) -> bool:
        """Return True if chunk `index` exists and isn't here."""
        return index < self.chunks and self._states[index] != _HERE

    def keep(self, index: int) -> None:
        """Record chunk `index`, also from a peer that is no source any more.

        Sources that still owe it will send it late.
        """
        self._states[index] = _HERE
        self.here += 1
        for source in self.sources.values():
            if index in source.asked:
                source.asked.remove(index)
                source.late += 1

    def take_late(self, peer: PeerId, now: float) -> bool:
        """Record a late chunk from `peer`. Return False when none was due."""
        source = self.sources.get(peer)
        if source is None or not source.late:
            return False
        source.late -= 1
        source.delivers(now)
        return True

    def ask(self, peer: PeerId, now: float) -> list[tuple[int, int]]:
        """Return the next requests to `peer`, as runs of chunks (first, count); they count as
        sent.
        """
        source = self.sources[peer]
        window = self._window(source)
        if source.owes > window // 2:
            return []
        room = min(window - source.owes, self._quota - source.asked_ever)
        wanted = (index for index, state in enumerate(self._states) if state == _WANTED)
        runs = _runs(islice(wanted, room))[:RUNS_MAX]
        if not source.owes and not runs and room:
            due, straggling = self._rescue(source)
            runs = _runs(straggling[-room:])[-RUNS_MAX:] if now >= due else []
            self.again += sum(count for _, count in runs)
        for first, count in runs:
            if not source.owes:
                source.heard = now
                source.ahead = source.line.owes
            if not source.line.owes:
                source.line.heard = now
            source.line.owes += count
            source.asked.update(range(first, first + count))
            source.asked_ever += count
            self._states[first : first + count] = [_ASKED] * count
        return runs

    @property
    def deadline(self) -> float:
        """Return when a source is overdue, an idle one should take over chunks, or the fetch ends
        (seconds).
        """
        times = [self._patience_ends(one) for one in self.sources.values() if one.owes]
        times += [self._rescue(one)[0] for one in self.sources.values() if not one.owes]
        return min([self.until, *times])

    # --- inside -----------------------------------------------------------------------------------

    def _window(self, source: FetchSource) -> int:
        most = self._limits.window_chunks
        if source.cap is not None:
            most = min(most, max(source.cap, source.delivered))
        alone = len(self.sources) == 1
        if source.pace_s is None:
            return most if alone else max(1, most // 4)
        ahead_s = self._limits.window_s + source.line.round_trip_s
        least = min(2, most) if alone else 1  # so that the next one is under way while one arrives
        return most if source.pace_s * most <= ahead_s else max(least, int(ahead_s / source.pace_s))

    def _rescue(self, idle: FetchSource) -> tuple[float, list[int]]:
        """Return when `idle` should help the slowest source, and with which chunks: the last half
        of those owed by that one only.

        At once when the slowest takes twice as long as `idle` for a chunk, else after a silence,
        since helping means that chunks come twice.
        """
        patience_s = max(self._limits.endgame_s, 2 * (idle.pace_s or 0.0))
        best: tuple[float, list[int]] = (float("inf"), [])
        for source in self.sources.values():
            owed = [
                index
                for index in sorted(source.asked)
                if sum(index in other.asked for other in self.sources.values()) == 1
            ]
            pace_s = source.pace_s or 0.0
            slow = (
                idle.pace_s is not None
                and pace_s > 2 * idle.pace_s
                and source.owes * pace_s > patience_s
            )
            due = source.heard if slow else source.heard + patience_s
            if owed and due < best[0]:
                best = due, owed[len(owed) // 2 :]
        return best


def _runs(indices: Iterable[int]) -> list[tuple[int, int]]:
    """Return sorted indices as runs (first, count)."""
    runs: list[tuple[int, int]] = []
    for index in indices:
        if runs and sum(runs[-1]) == index:
            runs[-1] = runs[-1][0], runs[-1][1] + 1
        else:
            runs.append((index, 1))
    return runs
