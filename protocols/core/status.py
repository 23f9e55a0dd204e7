"""Read-only status of a core, for users, metrics and invariant checks.

It is never sent to peers.
"""

from dataclasses import dataclass

from p2pnode.protocols.api.jobs import PrivacySpent
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.membership.visits import Visitor
from p2pnode.protocols.transfer.fetch import Fetch
from p2pnode.protocols.wire.identity import PeerId, peer_from_text, peer_text
from p2pnode.protocols.wire.messages import Contact


@dataclass(frozen=True, slots=True)
class Participation:
    """A node's role in modes where only some nodes train in each round.

    Attributes:
        activity: "resting", "fetching", "training", "trained" or "aggregating".
        round: Number of the current round; 0 before the first.
        trained: Rounds in which the node has trained since it started.
        aggregated: Rounds that the node has aggregated since it started.
    """

    activity: str
    round: int
    trained: int
    aggregated: int


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkStatus:
    """A link to a peer.

    The core does not know `via` and the traffic; the node adds them.

    Attributes:
        peer_id: The peer's id.
        address: The multiaddr of this connection.
        via: "direct" or "relayed".
        addresses: The multiaddrs that the peer advertises.
        active: True if the peer is in the active view.
        since_s: Time since the link was established.
        round_trip_s: The round-trip time.
        offers: Number of model offers received from the peer.
        merges: Number of merges with the peer.
        last_merged_s: Time since the last merge with the peer.
        score: Penalty points.
        bytes_sent: Upload to the peer.
        bytes_received: Download from the peer.
    """

    peer_id: str
    address: str = ""
    via: str = "direct"
    addresses: tuple[str, ...] = ()
    active: bool = False
    since_s: float | None = None
    round_trip_s: float | None = None
    offers: int = 0
    merges: int = 0
    last_merged_s: float | None = None
    score: float = 0.0
    bytes_sent: int = 0
    bytes_received: int = 0

    @property
    def peer(self) -> PeerId:
        """`peer_id` as the peer's public key."""
        return peer_from_text(self.peer_id)


@dataclass(frozen=True, slots=True, kw_only=True)
class DownloadStatus:
    """A model download."""

    digest: str  # The model's Merkle root, in hexadecimal.
    size: int  # The model's size in bytes.
    chunks: int  # Number of chunks received so far.
    chunks_total: int  # Number of chunks in the model.
    sources: tuple[str, ...] = ()  # The ids of the peers that serve it.
    parked: bool = False  # True while no peer has the missing chunks.


@dataclass(frozen=True, slots=True, kw_only=True)
class CoreStatus:
    """Status of a core.

    Attributes:
        known: Contacts to save for a restart.
        visitors: The members outside of this node's run that it knows to be online.
        greeting_count: Links on which the peer has yet to state its run, or to prove membership.
        faults: Number of protocol violations by peers, by reason.
        digest: The local model. See `ModelState` for this, `age`, `steps` and `sequence`.
        privacy: This node's privacy budget, or None if it has none.
        fetches: Number of running fetches.
        parked: Number of partial fetches that wait for a source.
        fetching: The running fetches, followed by the parked ones.
        chunks_late: Chunks that arrived when they were no longer needed.
        chunks_asked_again: Chunks requested from a second source because the first was slow.
        bulk: True if models may currently be fetched and served.
        modes: The status of each mode. Use `of` to look one up.
    """

    peers: tuple[LinkStatus, ...]
    active_count: int
    passive_count: int
    connecting_count: int
    known: tuple[Contact, ...]
    banned: tuple[PeerId, ...]
    visitors: tuple[Visitor, ...]
    greeting_count: int
    faults: dict[str, int]
    digest: bytes
    age: int
    steps: int
    has_finished: bool = False  # See `ModelState`, also for `may_end`.
    may_end: bool = False
    sequence: int
    privacy: PrivacySpent | None
    fetches: int
    parked: int
    fetching: tuple[DownloadStatus, ...]
    blobs_held: int
    chunks_late: int
    chunks_asked_again: int
    bulk: bool
    modes: tuple[object, ...]

    def of[S](self, kind: type[S]) -> S | None:
        """Return a mode's status, as in `status.of(GossipStatus)`, or None without that mode."""
        return next((status for status in self.modes if isinstance(status, kind)), None)


def _elapsed(at: float | None, now: float) -> float | None:
    return None if at is None else now - at


def link_status(link: Link, *, active: bool, score: float, now: float) -> LinkStatus:
    """Return the status of a link at `now`."""
    return LinkStatus(
        peer_id=peer_text(link.peer),
        address=link.address,
        addresses=link.addresses,
        active=active,
        since_s=now - link.since,
        round_trip_s=link.round_trip_s,
        offers=link.models.offers,
        merges=link.models.merges,
        score=score,
        last_merged_s=_elapsed(link.models.merged_at, now),
    )


def download_status(fetch: Fetch) -> DownloadStatus:
    """Return the progress of a fetch."""
    return DownloadStatus(
        digest=fetch.digest.hex(),
        size=fetch.size,
        chunks=fetch.stored,
        chunks_total=fetch.chunks,
        sources=tuple(map(peer_text, fetch.sources)),
        parked=not fetch.sources,
    )
