"""Close connections that nothing uses, because each takes a slot that another peer may need."""

import weakref
from collections.abc import Iterator
from contextlib import contextmanager

import trio

from p2pnode._bundled.libp2p.abc import INetConn
from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode.network.fault_log import peer_fault
from p2pnode.network.libp2p.host.host import SafeHost, circuit_address, disconnect, get_yamux
from p2pnode.network.libp2p.host.inbound import InboundLimiter, multiaddr_text
from p2pnode.network.limits import TransportLimits


def remote_address(connection: SwarmConn) -> str:
    """Return the address that a peer dialed from, without its /p2p/ part."""
    return circuit_address(connection) or multiaddr_text(get_yamux(connection).get_remote_address())


def log_fault(connection: SwarmConn, reason: str) -> None:
    """Log a fault of the peer on an inbound connection."""
    peer_fault(str(connection.muxed_conn.peer_id), remote_address(connection), reason)


class IdleConnections:
    """Tracks which connections a link, a dial or a service uses, and closes the others.

    Call `begin` first. Use this class only in the trio thread.
    """

    def __init__(self, limits: TransportLimits, limiter: InboundLimiter) -> None:
        self._limits = limits
        self._limiter = limiter
        self._nursery: trio.Nursery
        # Connections that a link or a dial uses.
        self._linked: weakref.WeakSet[SwarmConn] = weakref.WeakSet()
        # The number of services that use each connection.
        self._held: weakref.WeakKeyDictionary[SwarmConn, int] = weakref.WeakKeyDictionary()

    def begin(self, host: SafeHost, nursery: trio.Nursery) -> None:
        """Watch the connections of `host`, with tasks in `nursery`."""
        self._nursery = nursery
        host.swarm.on_connection = self._watch_soon

    def mark_linked(self, connection: SwarmConn) -> None:
        """Keep `connection` open, because it has a link or is about to."""
        self._linked.add(connection)

    async def close(self, connection: SwarmConn) -> None:
        """Close `connection`, whose link or dial has ended."""
        self._linked.discard(connection)
        await disconnect(connection)

    def close_soon(self, connection: SwarmConn) -> None:
        """Close `connection` in a background task."""
        self._nursery.start_soon(self.close, connection)

    @contextmanager
    def hold(self, connection: SwarmConn) -> Iterator[None]:
        """Keep `connection` open for the duration of the context, even without a link."""
        self._held[connection] = self._held.get(connection, 0) + 1
        self._limiter.mark_in_use(get_yamux(connection).get_remote_address(), linked=False)
        try:
            yield
        finally:
            self._held[connection] -= 1
            self._watch_soon(connection)

    def _watch_soon(self, connection: INetConn) -> None:
        assert isinstance(connection, SwarmConn)
        self._nursery.start_soon(self._watch, connection)

    async def _watch(self, connection: SwarmConn) -> None:
        """Close a connection that is still unused after `link_setup_s_max`."""
        with trio.move_on_after(self._limits.link_setup_s_max):
            await connection.event_closed.wait()
        if connection in self._linked or self._held.get(connection) or connection.is_closed:
            return
        if connection not in self._held and not connection.muxed_conn.is_initiator:
            log_fault(connection, "no link in time")
        await disconnect(connection)
