"""Read-only status of a core, for users, metrics and invariant checks.

It is never sent to peers.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeVar

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.transfer.fetch import Fetch
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Contact

S = TypeVar("S")


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerStatus:
    """Status of a connected peer.

    Attributes:
        address: The remote address of the link.
        addresses: The addresses that the peer advertises.
        active: True if the peer is in the active view.
        since: When the link came up, in seconds on the driver's clock.
        offers: New offers received on this link.
        merges: Models of this peer that were merged.
        score: Penalty points.
        last_fetched_s: Seconds since a chunk arrived from the peer, or None if none has.
        last_served_s: Seconds since the peer was served a chunk, or None.
        last_merged_s: Seconds since one of its models was merged, or None.
        distance: Between that model and ours: the root mean square of the matrices' L2 distances.
    """

    peer: PeerId
    address: str
    addresses: tuple[str, ...]
    active: bool
    since: float
    round_trip_s: float | None
    offers: int
    merges: int
    score: float
    last_fetched_s: float | None = None
    last_served_s: float | None = None
    last_merged_s: float | None = None
    distance: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchStatus:
    """Progress of a fetch. A parked fetch has no sources."""

    digest: bytes
    size: int
    chunks: int
    chunks_total: int
    sources: tuple[PeerId, ...]
    parked: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CoreStatus:
    """Status of a core.

    Attributes:
        known: Contacts to save for a restart.
        health: The failure detector's health score; 0 is healthy.
        faults: Number of protocol violations by peers, by reason.
        digest: The local model. See `ModelState` for this, `age`, `steps` and `sequence`.
        fetches: Number of running fetches.
        parked: Number of partial fetches that wait for a source.
        fetching: The running fetches, followed by the parked ones.
        chunks_late: Chunks that arrived when they were no longer needed.
        chunks_asked_again: Chunks requested from a second source because the first was slow.
        bulk: True if models may currently be fetched and served.
        modes: The status of each mode. Use `of` to look one up.
    """

    peers: tuple[PeerStatus, ...]
    active_count: int
    passive_count: int
    connecting_count: int
    known: tuple[Contact, ...]
    banned: tuple[PeerId, ...]
    health: int
    faults: dict[str, int]
    digest: bytes
    age: int
    steps: int
    sequence: int
    fetches: int
    parked: int
    fetching: tuple[FetchStatus, ...]
    blobs_held: int
    chunks_late: int
    chunks_asked_again: int
    bulk: bool
    modes: tuple[object, ...]

    def of(self, kind: type[S]) -> S | None:
        """Return a mode's status, as in `status.of(GossipStatus)`, or None without that mode."""
        return next((status for status in self.modes if isinstance(status, kind)), None)


def _elapsed(at: float | None, now: float) -> float | None:
    return None if at is None else now - at


def peer_status(link: Link, *, active: bool, score: float, now: float) -> PeerStatus:
    """Return the status of a link's peer at `now`."""
    return PeerStatus(
        peer=link.peer,
        address=link.address,
        addresses=link.addresses,
        active=active,
        since=link.since,
        round_trip_s=link.round_trip_s,
        offers=link.models.offers,
        merges=link.models.merges,
        score=score,
        last_fetched_s=_elapsed(link.models.fetched_at, now),
        last_served_s=_elapsed(link.models.served_at, now),
        last_merged_s=_elapsed(link.models.merged_at, now),
        distance=link.models.distance,
    )


def fetch_status(fetch: Fetch) -> FetchStatus:
    """Return the progress of a fetch."""
    return FetchStatus(
        digest=fetch.digest,
        size=fetch.size,
        chunks=fetch.stored,
        chunks_total=fetch.chunks,
        sources=tuple(fetch.sources),
        parked=not fetch.sources,
    )
