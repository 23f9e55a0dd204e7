"""Links that are up: the peer, the state of the handshake, and the peer's rate limits.

A link is created at `PeerUp` and removed at `PeerDown`. Between the two it is `GREETING` (no hello
yet), `OPEN` (same swarm, same schema: messages are accepted) or `CLOSING` (we hung up; further
frames are ignored).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum
from statistics import median_high

from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Contact, Neighbor

PENALTY_FLOOD = 2.0  # for each frame over the rate: fifty of them are a flood
# For frames that may have been duplicated: mostly the network's fault, and harmless.
PENALTY_TWICE = 2.0


class LinkState(Enum):
    """State of a link's handshake."""

    GREETING = "greeting"
    OPEN = "open"
    CLOSING = "closing"


@dataclass(slots=True)
class Link:
    """State of one link. Times are seconds of the driver's clock."""

    peer: PeerId
    address: str
    dialed: bool
    since: float
    heard: float  # time of the last frame
    # Control frames that may arrive; chunks and wants have bounds of their own.
    rate_limit: TokenBucket
    state: LinkState = LinkState.GREETING
    addresses: tuple[str, ...] = ()
    # Tokens of pings whose pongs are awaited, and when they were sent; few.
    pings: dict[int, float] = field(default_factory=dict)
    ping_sent_at: float | None = None  # time of the last ping, while no frame has followed
    pings_lost: int = 0
    slept_s: float = 0.0  # how long we slept while that ping was on its way
    # Smoothed, over all links with this peer; None until a pong has come.
    round_trip_s: float | None = None
    shuffles_asked: int = 0  # shuffles of ours that await their answers
    # When a shuffle of theirs, or their wish to be an active peer, last brought them contacts.
    shuffled: float = float("-inf")
    welcome: bool = False  # its peer is known to be a member
    early: Neighbor | None = None  # its request from before that was known
    neighbor_asked: bool = False
    introduced: bool = False  # we have forwarded this newcomer's introduction
    offered: int = 0  # sequence number of our newest offer that this peer has been sent
    # Sequence number of its own offer that it was reminded of, since it offered older ones.
    handed_back: int = 0
    awaits_offer: bool = False  # it has requested our model, and gets the next one
    offers: int = 0  # offers that were new
    merges: int = 0  # of its models that were merged
    # Models of other authors that it has whole, oldest first.
    haves: dict[Digest, None] = field(default_factory=dict)
    fetched: float | None = None  # when a chunk from it was kept
    served: float | None = None  # when it last requested chunks that we have
    merged: float | None = None  # when a model of its was merged
    distance: float | None = None  # of that model from ours, as in `merging.validation.MergeResult`
    refusal_told: bool = False
    other_schema: bytes = b""  # its digest, while we wait for the peer to send more about it
    # Kinds of records that it was sent because it asked.
    compared: dict[int, None] = field(default_factory=dict)

    @property
    def contact(self) -> Contact:
        """Contact that other peers may be sent."""
        return Contact(self.peer, self.addresses)

    def charge(self, now: float, limits: Limits) -> None:
        """Count a control frame that arrived.

        Raises RemoteError when the peer exceeds its rate limit.
        """
        if not self.rate_limit.take(now):
            raise RemoteError(
                f"more than {limits.frames_per_s_max:g} frames a second", PENALTY_FLOOD
            )


def new_link(peer: PeerId, address: str, dialed: bool, now: float, limits: Limits) -> Link:
    """Create the state of a link that has just come up."""
    rate_limit = TokenBucket(limits.frames_per_s_max, limits.frames_burst_max)
    return Link(peer, address, dialed, since=now, heard=now, rate_limit=rate_limit)


def usual_trip_s(links: Iterable[Link]) -> float:
    """Return the median of the measured round trips; 0 without any."""
    return median_high(
        [link.round_trip_s for link in links if link.round_trip_s is not None] or [0.0]
    )
