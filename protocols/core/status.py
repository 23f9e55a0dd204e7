"""Status of a core: frozen data for people, metrics and checks. Never sent to peers."""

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
    """State of a connected peer. `since` in seconds of the driver's clock; `score`: penalty points.

    `last_fetched_s`, `last_served_s`, `last_merged_s`: seconds since a chunk came from it, it
    requested a chunk of ours, a model of its was merged; None when never on this link. `distance`:
    of that model from ours (L2, root mean square over weight matrices).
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
    """Progress of a fetch: verified `chunks` of `chunks_total`, and its sources; none while it is
    parked.
    """

    digest: bytes
    size: int
    chunks: int
    chunks_total: int
    sources: tuple[PeerId, ...]
    parked: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CoreStatus:
    """State of a core, for people, metrics and checks.

    `modes`: the status of each of its modes, see `of`.
    """

    peers: tuple[PeerStatus, ...]
    active_count: int
    passive_count: int
    known: tuple[Contact, ...]  # contacts worth remembering across a restart
    banned: tuple[PeerId, ...]
    health: int
    faults: dict[str, int]
    digest: bytes  # of the node's model, and its history: see `ModelState`
    age: int
    steps: int
    sequence: int
    fetches: int
    parked: int  # partly fetched models that wait for a source
    fetching: tuple[FetchStatus, ...]  # under way, then parked
    blobs_held: int
    chunks_late: int  # chunks that came too late: the waste of resuming and endgame
    chunks_asked_again: int  # requested from a second source, because the first was slow
    bulk: bool  # models may be fetched and served at present
    modes: tuple[object, ...]

    def of(self, kind: type[S]) -> S | None:
        """Return the status of this class, as `seen.of(GossipStatus)`; None when the node doesn't
        learn that way.
        """
        return next((status for status in self.modes if isinstance(status, kind)), None)


def peer_status(link: Link, active: bool, score: float, now: float) -> PeerStatus:
    """Return the status of a link's peer at `now`."""
    fetched, served, merged = [
        None if at is None else now - at
        for at in (link.models.fetched_at, link.models.served_at, link.models.merged_at)
    ]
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
        last_fetched_s=fetched,
        last_served_s=served,
        last_merged_s=merged,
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
