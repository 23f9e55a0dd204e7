"""Limit inbound connections by address, by subnet and in total.

An inbound connection is *pending* until it has a link or a service uses it. A new connection is
refused before any byte is exchanged if one of these holds:

1. Its address has connected too often recently.
2. Its address, its subnet or the table of pending connections is at its limit, and no pending
   connection can be evicted.

The limiter evicts the oldest pending connection of the busiest subnet, but none in its first
second. So a flood from one subnet only evicts its own connections, and a distributed flood cannot
evict faster than an honest handshake completes. Addresses that have had a link take precedence: an
unknown address never evicts them, and they may evict an unknown address immediately.

Decisions never depend on the peer id, which is only known after the handshake. An IPv4 address is
grouped by itself and its /24, an IPv6 address by its /64 (one household) and its /48.

The eviction rule follows TCP SYN caches (Lemon 2002) and Bitcoin Core's `AttemptToEvictConnection`.
"""

import ipaddress
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import trio

from p2pnode.network.fault_log import peer_fault
from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.api.token_buckets import TokenBuckets

HANDSHAKE_TIMEOUT = "no handshake in time"
_EVICTED = "evicted for a newer connection before it had a link"


def multiaddr_text(remote: tuple[str, int] | None) -> str:
    """Format a TCP endpoint as a multiaddr for the fault log. None gives an empty string."""
    if remote is None:
        return ""
    host = remote[0].partition("%")[0]  # Strip the zone, as in fe80::1%eth0.
    family = "ip6" if ":" in host else "ip4"
    return f"/{family}/{host}/tcp/{remote[1]}"


def address_groups(host: str) -> tuple[str, str, bool]:
    """Return the address and the subnet that `host` counts against, and whether it is loopback."""
    try:
        ip = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host, host, False
    if isinstance(ip, ipaddress.IPv6Address):
        if ip.ipv4_mapped is None:
            bits = int(ip)
            return f"{bits >> 64:x}::/64", f"{bits >> 80:x}::/48", ip.is_loopback
        ip = ip.ipv4_mapped
    text = str(ip)
    return text, text.rpartition(".")[0] + ".0/24", ip.is_loopback


@dataclass(slots=True, eq=False, kw_only=True)
class InboundConnection:
    """An open inbound connection.

    Attributes:
        remote: The peer's IP address and port.
        address: The address that the connection counts against; see `address_groups`.
        subnet: The subnet that the connection counts against.
        linked_before: Whether the address has had a link before.
        since: When the connection was accepted.
        scope: Cancelling this closes the connection.
        pending: Whether neither a link nor a service uses the connection yet.
        received: Bytes received while pending.
    """

    remote: tuple[str, int]
    address: str
    subnet: str
    linked_before: bool
    since: float
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    pending: bool = True
    received: int = 0

    def fault(self, reason: str) -> None:
        """Log why this connection is refused or closed."""
        peer_fault("", multiaddr_text(self.remote), reason)

    def handshake_failed(self, reason: str) -> None:
        """Log a failed handshake. A client that closes without sending anything is not logged."""
        if self.received or reason == HANDSHAKE_TIMEOUT:
            self.fault(reason)


class InboundLimiter:
    """Tracks inbound connections and decides which to accept. Use it only in the trio thread."""

    def __init__(
        self, limits: TransportLimits, clock: Callable[[], float] = trio.current_time
    ) -> None:
        self.limits = limits
        self._clock = clock
        self._connections: dict[InboundConnection, None] = {}  # An ordered set, oldest first.
        self._linked_addresses: dict[str, None] = {}  # An ordered set, most recent last.
        self._accepts = TokenBuckets[str](
            limits.address_accepts_per_s,
            limits.address_accepts_burst,
            limits.addresses_remembered_max,
        )

    @property
    def pending_count(self) -> int:
        """The number of inbound connections without a link."""
        return sum(connection.pending for connection in self._connections)

    def __len__(self) -> int:
        return len(self._connections)

    def admit(self, host: str, port: int) -> InboundConnection | None:
        """Add a new connection to the table, or log why it is refused and return None."""
        now = self._clock()
        address, subnet, is_loopback = address_groups(host)
        connection = InboundConnection(
            remote=(host, port),
            address=address,
            subnet=subnet,
            linked_before=address in self._linked_addresses,
            since=now,
        )
        if reason := self._make_room(connection, is_loopback=is_loopback):
            connection.fault(reason)
            return None
        connection.scope.deadline = now + self.limits.handshake_s_max + self.limits.link_setup_s_max
        self._connections[connection] = None
        return connection

    def _count(self, group: str) -> int:
        """Return the number of connections from an address or subnet."""
        return sum(
            group in (connection.address, connection.subnet) for connection in self._connections
        )

    def _make_room(self, new: InboundConnection, *, is_loopback: bool) -> str:
        """Evict connections until `new` fits. Return why it doesn't, or an empty string."""
        limits = self.limits
        if limits.loopback_capped or not is_loopback:
            if not self._accepts.take(new.address, new.since):
                return "connects too often"
            is_full = self._count(new.address) >= limits.address_connections_max
            if is_full and not self.evict(_EVICTED, new, new.address):
                return "too many connections from its address"
            is_full = self._count(new.subnet) >= limits.subnet_connections_max
            if is_full and not self.evict(_EVICTED, new, new.subnet):
                return "too many connections from its subnet"
        is_full = (
            self.pending_count >= limits.pending_connections_max
            or len(self) >= limits.connections_max
        )
        if is_full and not self.evict(_EVICTED, new):
            return "too many connections"
        return ""

    def evict(self, reason: str, new: InboundConnection | None = None, group: str = "") -> bool:
        """Close the oldest pending connection of the busiest subnet.

        Args:
            reason: The reason to log.
            new: The connection to make room for. If None, no pending connection is protected.
            group: If not empty, only evict from this address or subnet.

        Returns:
            False if no connection may be evicted.
        """
        protected_since = self._clock() - self.limits.pending_s_min

        def is_protected(connection: InboundConnection) -> bool:
            if new is None or connection.linked_before < new.linked_before:
                return False
            return (
                connection.linked_before > new.linked_before or connection.since > protected_since
            )

        candidates = [
            connection
            for connection in self._connections
            if connection.pending
            and group in ("", connection.address, connection.subnet)
            and not is_protected(connection)
        ]
        if not candidates:
            return False
        subnet_sizes = Counter(connection.subnet for connection in self._connections)
        # On a tie, `max` returns the first candidate, which is the oldest.
        victim = max(
            candidates,
            key=lambda connection: (not connection.linked_before, subnet_sizes[connection.subnet]),
        )
        victim.fault(reason)
        victim.scope.cancel()
        self.remove(victim)
        return True

    def mark_in_use(self, remote: tuple[str, int] | None, *, linked: bool = True) -> None:
        """Mark a connection as no longer pending. `linked` is False if only a service uses it."""
        for connection in self._connections:
            if connection.pending and connection.remote == remote:
                connection.pending = False
                connection.scope.deadline = math.inf
                if linked:
                    self._linked_addresses.pop(connection.address, None)
                    self._linked_addresses[connection.address] = None
        if len(self._linked_addresses) > self.limits.addresses_remembered_max:
            del self._linked_addresses[next(iter(self._linked_addresses))]

    def remove(self, connection: InboundConnection) -> None:
        """Remove a closed connection from the table. Calling this again has no effect."""
        self._connections.pop(connection, None)
