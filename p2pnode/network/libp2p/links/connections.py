"""TODO."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager

import trio
from libp2p.abc import INetConn
from libp2p.network.connection.swarm_connection import SwarmConn

from p2pnode.network.fault_log import peer_fault
from p2pnode.network.libp2p.host.host import (
    SafeHost,
    circuit_address,
    disconnect,
    get_yamux,
)
from p2pnode.network.libp2p.host.inbound import InboundLimiter, multiaddr_text
from p2pnode.network.limits import TransportLimits


def remote_address(connection: SwarmConn) -> str:
    """Return the address that a peer dialed us from, without its /p2p/ part."""
    return circuit_address(connection) or multiaddr_text(get_yamux(connection).get_remote_address())


def log_fault(connection: SwarmConn, reason: str) -> None:
    """Log a fault of a peer that dialed us."""
    peer_fault(str(connection.muxed_conn.peer_id), remote_address(connection), reason)


class IdleConnections:
    """Closes idle connections. Call all methods in the trio thread, and `begin` first."""

    def __init__(self, limits: TransportLimits, limiter: InboundLimiter) -> None:
        self._limits = limits
        self._limiter = limiter
        self._nursery: trio.Nursery
        # Used by a link, or by a dial of ours.
        self._linked: weakref.WeakSet[SwarmConn] = weakref.WeakSet()
        # Used by services; how many of them.
        self._held: weakref.WeakKeyDictionary[SwarmConn, int] = weakref.WeakKeyDictionary()

    def begin(self, host: SafeHost, nursery: trio.Nursery) -> None:
        """Watch the connections of `host`, with tasks in `nursery`."""
        self._nursery = nursery
        host.swarm.on_connection = self._watch_soon

    def mark_linked(self, connection: SwarmConn) -> None:
        """Keep `connection`, which has a link or may have one soon."""
        self._linked.add(connection)

    async def close(self, connection: SwarmConn) -> None:
        """Close `connection`, whose link or dial has ended."""
        self._linked.discard(connection)
        await disconnect(connection)

    def close_soon(self, connection: SwarmConn) -> None:
        """Close `connection` in a task of its own."""
        self._nursery.start_soon(self.close, connection)

    @contextmanager
    def hold(self, connection: SwarmConn) -> Iterator[None]:
        """Keep `connection` open while the block runs, though it has no link."""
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
        if (
            connection not in self._linked
            and not self._held.get(connection)
            and not connection.is_closed
        ):
            if connection not in self._held and not connection.muxed_conn.is_initiator:
                log_fault(connection, "no link in time")
            await disconnect(connection)
