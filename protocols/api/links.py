"""Per-link state of a core.

A link exists from `PeerUp` to `PeerDown`. Its mutable state is grouped by the component that
writes it; other components only read it. Times are seconds on the driver's clock.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum
from statistics import median_high

from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import (
    CIRCUIT,
    Contact,
    Hello,
    Neighbor,
    RecordKind,
    RunNotice,
    Trait,
)

PENALTY_FLOOD = 2.0  # Per frame above the rate limit, so fifty frames graylist a peer.
PENALTY_DUPLICATE = 2.0  # Low, because a duplicated frame is harmless and rarely the peer's fault.


class LinkState(Enum):
    """Stage in the life of a link."""

    GREETING = "greeting"  # The peer's hello has not arrived yet.
    OPEN = "open"  # Swarm and schema match, so messages are accepted.
    CLOSING = "closing"  # Further frames are ignored.


@dataclass(slots=True)
class HandshakeState:
    """Written by the handshake and the membership check that follows it."""

    is_member: bool = False
    early_request: Neighbor | None = None  # Arrived before the peer was known to be a member.
    traits: tuple[Trait, ...] | None = None  # Of the peer's model. Emptied once they are compared.
    visitor_hello: Hello | None = None  # Set if the peer is not in this node's run.
    run_notice: RunNotice | None = None  # The latest from such a peer.
    has_entered_run: bool = False  # True once such a peer has sent its second hello.
    name: str = ""  # What the peer has called itself, for the report of a refusal. Untrusted.
    refusal_reported: bool = False
    other_schema: bytes = b""  # The peer's schema digest, while its outline is awaited.
    other_version: int | None = None  # The peer's protocol version, while its name is awaited.
    synced_kinds: tuple[RecordKind, ...] = ()  # Kinds of records that the peer has requested.


@dataclass(slots=True)
class PingState:
    """Written by the failure detector."""

    pending: dict[int, float] = field(default_factory=dict)  # Send times, by token.
    sent_at: float | None = None  # Time of the last ping, until any frame follows it.
    lost: int = 0  # Unanswered pings in a row.
    slept_s: float = 0.0  # How long this node was suspended since the last ping.


@dataclass(slots=True)
class OverlayState:
    """Written by HyParView."""

    shuffles_pending: int = 0  # Our shuffles that await a reply.
    shuffled_at: float = -math.inf  # When the peer last prompted us to send contacts.
    neighbor_pending: bool = False  # Our `Neighbor` request awaits a reply.
    introduced: bool = False  # We have introduced this newcomer to other peers.
    has_said_bye: bool = False  # The peer has closed the link on purpose.
    has_failed: bool = False  # The link broke while it was active.


@dataclass(slots=True)
class ModelExchangeState:
    """Written by the modes that exchange whole models, and by the transfers that serve them."""

    last_offered: int = 0  # Sequence number of our newest offer to this peer.
    last_returned: int = 0  # Sequence number of the peer's own offer that we sent back to it.
    awaits_offer: bool = False  # The peer has requested our next model.
    offers: int = 0  # New offers received.
    merges: int = 0  # Models of this peer that were merged.
    # Other authors' models that the peer can serve, oldest first.
    haves: dict[Digest, None] = field(default_factory=dict)
    merged_at: float | None = None


@dataclass(slots=True, kw_only=True)
class Link:
    """An authenticated connection to a peer.

    Attributes:
        address: The remote address of the connection.
        dialed: True if this node opened the connection.
        since: When the link came up, or when its visitor became an ordinary peer.
        rate_limit: Limits incoming control frames. Chunks and wants have their own bounds.
        addresses: The addresses at which the peer can be dialed, according to the peer.
        round_trip_s: Smoothed over all links to this peer. None until a pong has arrived.
    """

    peer: PeerId
    address: str
    dialed: bool
    since: float
    last_frame_at: float
    rate_limit: TokenBucket
    state: LinkState = LinkState.GREETING
    addresses: tuple[str, ...] = ()
    round_trip_s: float | None = None
    handshake: HandshakeState = field(default_factory=HandshakeState)
    ping: PingState = field(default_factory=PingState)
    overlay: OverlayState = field(default_factory=OverlayState)
    models: ModelExchangeState = field(default_factory=ModelExchangeState)

    @property
    def contact(self) -> Contact:
        """The contact to share with other peers."""
        return Contact(self.peer, self.addresses)

    @property
    def is_relayed(self) -> bool:
        """True if the connection leads through a relay."""
        return CIRCUIT in self.address

    def charge(self, now: float, limits: Limits) -> None:
        """Count one control frame against the peer's rate limit.

        Raises:
            RemoteError: The peer exceeds the limit.
        """
        if not self.rate_limit.take(now):
            reason = f"more than {limits.frames_per_s_max:g} frames a second"
            raise RemoteError(reason, PENALTY_FLOOD, code=Violation.FLOOD)


def new_link(peer: PeerId, address: str, *, dialed: bool, now: float, limits: Limits) -> Link:
    """Create the state of a link that has just come up."""
    return Link(
        peer=peer,
        address=address,
        dialed=dialed,
        since=now,
        last_frame_at=now,
        rate_limit=TokenBucket(limits.frames_per_s_max, limits.frames_burst_max),
    )


def median_round_trip_s(links: Iterable[Link]) -> float:
    """Return the median of the measured round trips, or 0 if there are none."""
    round_trips = [link.round_trip_s for link in links if link.round_trip_s is not None]
    return median_high(round_trips) if round_trips else 0.0
