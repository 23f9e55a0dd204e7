"""TODO."""

from __future__ import annotations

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


def multiaddr_text(remote: tuple[str, int] | None) -> str:
    """Return a TCP endpoint as a multiaddr, the form of our log lines and of fail2ban's filter; ''
    for None.
    """
    if remote is None:
        return ""
    host = remote[0].partition("%")[0]  # fe80::1%eth0
    return f"/{'ip6' if ':' in host else 'ip4'}/{host}/tcp/{remote[1]}"


def address_groups(host: str) -> tuple[str, str, bool]:
    """Return the address and the subnet whose caps apply to `host`, and whether it is this
    machine.
    """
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


@dataclass(slots=True, eq=False)
class InboundConnection:
    """One inbound connection, until its socket is closed."""

    remote: tuple[str, int]  # IP address and port
    address: str
    subnet: str
    linked_before: bool  # whether its address had a link before
    since: float
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    pending: bool = True
    received: int = 0

    def fault(self, reason: str) -> None:
        """Log why this connection is refused or closed."""
        peer_fault("", multiaddr_text(self.remote), reason)

    def handshake_failed(self, reason: str) -> None:
        """Log a failed handshake, unless the other side sent nothing: that is a port check, and no
        fault.
        """
        if self.received or reason == HANDSHAKE_TIMEOUT:
            self.fault(reason)


class InboundLimiter:
    """Keeps the table of inbound connections, and decides which new ones to accept.

    Call all methods in the trio thread.
    """

    def __init__(
        self, limits: TransportLimits, clock: Callable[[], float] = trio.current_time
    ) -> None:
        self.limits = limits
        self._clock = clock
        self._connections: dict[InboundConnection, None] = {}  # oldest first
        self._linked_addresses: dict[str, None] = {}  # the latest last
        self._accepts = TokenBuckets[str](
            limits.address_accepts_per_s,
            limits.address_accepts_burst,
            limits.addresses_remembered_max,
        )

    @property
    def pending_count(self) -> int:
        """The number of inbound connections without a link."""
        return sum(one.pending for one in self._connections)

    def __len__(self) -> int:
        return len(self._connections)

    def admit(self, host: str, port: int) -> InboundConnection | None:
        """Accept a new connection into the table.

        Returns None, and logs the reason, when the caller must close it.
        """
        now = self._clock()
        limits = self.limits
        address, subnet, ours = address_groups(host)
        new = InboundConnection(
            (host, port), address, subnet, address in self._linked_addresses, now
        )
        capped = limits.loopback_capped or not ours
        if capped and not self._accepts.take(address, now):
            new.fault("connects too often")
        elif capped and not self._make_room(
            new, self._count(address) < limits.address_connections_max, address
        ):
            new.fault("too many connections from its address")
        elif capped and not self._make_room(
            new, self._count(subnet) < limits.subnet_connections_max, subnet
        ):
            new.fault("too many connections from its subnet")
        elif not self._make_room(
            new,
            self.pending_count < limits.pending_connections_max
            and len(self) < limits.connections_max,
        ):
            new.fault("too many connections")
        else:
            new.scope.deadline = now + limits.handshake_s_max + limits.link_setup_s_max
            self._connections[new] = None
            return new
        return None

    def _count(self, group: str) -> int:
        """Return the number of connections from an address or subnet."""
        return sum(group in (one.address, one.subnet) for one in self._connections)

    def _make_room(self, new: InboundConnection, free: bool, group: str = "") -> bool:
        """Return True if there is room, if need be after evicting a pending connection (of `group`,
        an address or subnet).
        """
        return free or self.evict("others wait, and it has no link", new, group)

    def evict(self, reason: str, new: InboundConnection | None = None, group: str = "") -> bool:
        """Close the oldest pending connection of the busiest subnet, in favour of `new`.

        Returns False if none may be closed.
        """
        old = self._clock() - self.limits.pending_s_min

        def protected(one: InboundConnection) -> bool:
            if new is None or one.linked_before < new.linked_before:
                return False
            return one.linked_before > new.linked_before or one.since > old

        candidates = [
            one
            for one in self._connections
            if one.pending and group in ("", one.address, one.subnet) and not protected(one)
        ]
        if not candidates:
            return False
        crowds = Counter(one.subnet for one in self._connections)
        # max() returns the first of equals, which is the oldest
        victim = max(candidates, key=lambda one: (not one.linked_before, crowds[one.subnet]))
        victim.fault(reason)
        victim.scope.cancel()
        self.remove(victim)
        return True

    def mark_in_use(self, remote: tuple[str, int] | None, *, linked: bool = True) -> None:
        """Note that the connection from `remote` isn't pending: it has a link, or (not `linked`)
        one of our services uses it.
        """
        for one in self._connections:
            if one.pending and one.remote == remote:
                one.pending = False
                one.scope.deadline = math.inf
                if linked:
                    self._linked_addresses.pop(one.address, None)
                    self._linked_addresses[one.address] = None
        if len(self._linked_addresses) > self.limits.addresses_remembered_max:
            del self._linked_addresses[next(iter(self._linked_addresses))]

    def remove(self, connection: InboundConnection) -> None:
        """Take a connection out of the table when its socket is closed, or about to be.

        May be called again.
        """
        self._connections.pop(connection, None)
