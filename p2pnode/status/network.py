"""Records that describe a node's connectivity. They are part of `NodeStatus`."""

from dataclasses import dataclass
from enum import StrEnum


class AccessState(StrEnum):
    """A node's membership state."""

    OPEN = "open"  # The swarm admits any node.
    INVITED = "invited"  # A member of an invitation-only swarm.
    JOINING = "joining"  # It has an invitation, but no member has admitted it yet.
    WAITING = "waiting"  # It has lost the swarm's keys, and needs an invitation.
    BANNED = "banned"  # It has no active peer, and a member reports that it is banned.

    @property
    def is_admitted(self) -> bool:
        """False until a member has admitted the node for the first time."""
        return self not in (AccessState.JOINING, AccessState.WAITING)


class Reach(StrEnum):
    """From where an invitation or an address can be used, narrowest first."""

    NOWHERE = "nowhere"  # There is no address.
    MACHINE = "machine"  # Only this machine.
    LOCAL = "local"  # The local network.
    VPN = "vpn"  # An overlay VPN, and possibly the local network.
    PUBLIC_NETWORK = "public-network"  # Anywhere, if the dialing node sets `public_network`.
    INTERNET = "internet"  # Anywhere, through a public address or a relay.

    @property
    def width(self) -> int:
        """A number that is higher for a wider reach."""
        return list(Reach).index(self)

    @property
    def is_private_network(self) -> bool:
        """True for a local network or a VPN, where an invitation's limit is no cause to warn."""
        return self in (Reach.LOCAL, Reach.VPN)


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinStatus:
    """The attempts of a node that no member has admitted yet.

    Attributes:
        reach: From where the invitation's addresses can be dialed.
        failed: The addresses that the node was given and has failed to reach.
        pending: The other addresses that it was given.
        error: Why the last dial failed. While any node chooses its run, what it is waiting for.
        dialing_s: How long the node has been dialing, which excludes its startup.
    """

    reach: Reach = Reach.NOWHERE
    failed: tuple[str, ...] = ()
    pending: tuple[str, ...] = ()
    error: str | None = None
    dialing_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class FailedDial:
    """The last dial to one address of a peer that has had no link since."""

    address: str  # The multiaddr, with /p2p/. A peer may have chosen it.
    reason: str  # A `LinkFailure`, or the error of the operating system, a proxy or a relay.
    seconds_ago: float  # Time since the failure.


class ReachabilityState(StrEnum):
    """Whether relays could dial this node directly (AutoNAT)."""

    PUBLIC = "public"  # A direct dial succeeded.
    PRIVATE = "private"  # Direct dials failed.
    UNKNOWN = "unknown"  # There is no result yet.


class NatMapping(StrEnum):
    """Whether different relays observe the same external endpoint."""

    SAME = "same"  # Endpoint-independent mapping, which allows hole punching.
    DIFFERS = "differs"  # Symmetric NAT: hole punching rarely succeeds.
    UNKNOWN = "unknown"  # Too few relays have reported an endpoint.


class UpnpState(StrEnum):
    """Progress of the request for a port mapping."""

    ASKING = "asking"  # The router has not responded yet.
    MAPPED = "mapped"  # The router forwards a port to this node.
    FAILED = "failed"  # `UpnpStatus.error` has the reason.
    NOT_INSTALLED = "not-installed"  # miniupnpc is missing, so the router was not asked.


@dataclass(frozen=True, slots=True, kw_only=True)
class UpnpStatus:
    """The router's port mapping."""

    state: UpnpState  # Progress of the request.
    address: str | None = None  # The external address of the mapping.
    error: str | None = None  # Why there is no mapping.


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayStatus:
    """A relay that this node uses or tries to use.

    Attributes:
        address: The relay's multiaddr.
        configured: True if the `via` setting names it, False if it was found among the members.
        connected: True while this node has a connection to it.
        reserved: True while peers can dial this node through it.
        error: Why the last attempt failed. None after a success and before the first attempt.
    """

    address: str
    configured: bool = False
    connected: bool = False
    reserved: bool = False
    error: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayServiceStatus:
    """The load on a node that relays for others."""

    reservations: int  # Number of peers that can be dialed through this node.
    circuits: int  # Number of open relayed connections.
    bytes_relayed: int  # Total traffic that was forwarded.


@dataclass(frozen=True, slots=True, kw_only=True)
class PublicNetworkStatus:
    """This node's presence in the public libp2p network.

    Attributes:
        servers: The number of DHT servers that responded to the last lookup.
        announced: The addresses that members can look up. Empty until a relay serves this node.
        error: Why the last lookup failed. None after a success and before the first lookup.
    """

    servers: int = 0
    announced: tuple[str, ...] = ()
    error: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class NatStatus:
    """How peers can reach this node.

    Attributes:
        reachability: Whether relays could dial this node directly.
        reachable: Addresses at which a relay has dialed this node.
        seen_as: External endpoints (`ip:port`) that relays have observed.
        mapping: Whether all relays observe the same external endpoint.
        relays: Circuit addresses at which this node holds a reservation.
        relay_nodes: Every known relay, with or without a reservation.
        direct_upgrades_failed: Relayed links for which hole punching failed.
        hole_punch_failed: Peers that responded through a relay, but could not be dialed directly.
            The relay's time or data limit is too low for training, so there is no link.
        public_network: None unless the `public_network` setting is on.
        serves: None unless this node is itself a relay.
        upnp: The router's port mapping, or None if none was requested.
    """

    reachability: ReachabilityState = ReachabilityState.UNKNOWN
    reachable: tuple[str, ...] = ()
    seen_as: tuple[str, ...] = ()
    mapping: NatMapping = NatMapping.UNKNOWN
    relays: tuple[str, ...] = ()
    relay_nodes: tuple[RelayStatus, ...] = ()
    direct_upgrades_failed: int = 0
    hole_punch_failed: tuple[str, ...] = ()
    public_network: PublicNetworkStatus | None = None
    serves: RelayServiceStatus | None = None
    upnp: UpnpStatus | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DiscoveryStatus:
    """One discovery source.

    Attributes:
        source: Its name, such as "mdns" or "dht".
        found: Number of addresses from its last poll. If it pushes addresses, the number retained.
            None until it has answered or failed.
        error: The current failure, which the next success clears.
    """

    source: str
    found: int | None = None
    error: str | None = None
