"""TODO."""

from __future__ import annotations

import errno
import ipaddress
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import trio
from libp2p.identity.identify.identify import ID as IDENTIFY
from libp2p.identity.identify.pb.identify_pb2 import Identify
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb.circuit_pb2 import (
    HopMessage,
    PeerId,
    Status,
    StopMessage,
)
from multiaddr import Multiaddr

from p2pnode.config.addresses import CIRCUIT
from p2pnode.config.multiaddr import endpoint
from p2pnode.network.libp2p.host.host import (
    ANSWER_S_MAX,
    FAULTS,
    Circuit,
    circuit_address,
    disconnect,
    open_stream,
    read_message,
    request_response,
    shielded,
    write_message,
)
from p2pnode.network.libp2p.host.tcp import CountingStream, SafeTCP
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.services.relay_server import HOP, STOP

# Circuits from peers to us; with those we dial they fill the links that a core keeps.
INBOUND_CIRCUITS_MAX = 16
OBSERVED_MAX = 16  # relays whose observed endpoints are remembered
REFUSALS = {
    Status.NO_RESERVATION: "the relay has no way to that peer",
    Status.CONNECTION_FAILED: "the peer doesn't answer the relay",
    Status.RESOURCE_LIMIT_EXCEEDED: "the relay has no room for another circuit",
    Status.RESERVATION_REFUSED: "the relay has no room for another reservation",
    Status.PERMISSION_DENIED: "the relay doesn't serve us",
}

S = TypeVar("S", socket.socket, trio.socket.SocketType)
Endpoint = tuple[str, int]  # an IPv4 address and a port

log = logging.getLogger(__name__)


class RelayUnavailable(OSError):
    """A relay refused a request, or can't be used now."""


def check_accepted(answer: HopMessage) -> None:
    """Raise RelayUnavailable with the reason if a relay refused a request."""
    if answer.status != Status.OK:
        raise RelayUnavailable(REFUSALS.get(answer.status, f"the relay refused ({answer.status})"))


async def open_circuit(relay: SwarmConn, peer: ID, address: str) -> Circuit:
    """Have a relay open a circuit to `peer`.

    `address`: the relay's, up to /p2p-circuit. Raises FAULTS.
    """
    stream = await open_stream(relay, HOP, ANSWER_S_MAX)
    try:
        await write_message(
            stream, HopMessage(type=HopMessage.CONNECT, peer=PeerId(id=peer.to_bytes()))
        )
        check_accepted(await read_message(stream, HopMessage))
    except BaseException:
        with shielded():
            await stream.reset()
        raise
    return Circuit(stream, True, address)


@dataclass(slots=True)
class RelayConnection:
    """A connection to a relay, and the number of its users."""

    connection: SwarmConn | None = None
    users: int = 0
    lock: trio.Lock = field(default_factory=trio.Lock)


class RelayClient:
    """Dials through relays, and accepts circuits from those at which we have a reservation."""

    def __init__(self, engine: Engine) -> None:
        # By relay: our address there, up to /p2p-circuit.
        self.reserved_addresses: dict[ID, str] = {}
        # Our endpoint as each relay sees it, when we dial from `dial_port`.
        self.observed_endpoints: dict[ID, Endpoint] = {}
        self._engine = engine
        self._connections: dict[ID, RelayConnection] = {}
        self._inbound_circuits = 0
        self._nursery: trio.Nursery | None = None
        self._port_holder: socket.socket | None = None
        self._stopped = False  # a port opened after the end would never be closed

    async def run(self) -> None:
        """Accept circuits, until cancelled."""
        self._stopped = False
        self._connections.clear()
        self.reserved_addresses.clear()
        self._engine.host.serve(STOP, self._on_stop)
        try:
            async with trio.open_nursery() as self._nursery:
                await trio.sleep_forever()
        finally:
            self._nursery = None
            self._stopped = True
            if self._port_holder is not None:
                self._port_holder.close()
                self._port_holder = None

    # --- connections to relays ---

    @asynccontextmanager
    async def connect(self, relay: str) -> AsyncIterator[SwarmConn]:
        """Yield a connection to `relay` (a multiaddr that ends in /p2p/<id>), kept open while the
        block runs.

        Raises FAULTS.
        """
        address, _, name = relay.rpartition("/p2p/")
        peer = ID.from_base58(name)
        shared = self._connections.setdefault(peer, RelayConnection())
        shared.users += 1
        try:
            async with shared.lock:
                if shared.connection is None or shared.connection.is_closed:
                    shared.connection = await self._dial(address, peer)
            with self._engine.connections.hold(shared.connection):
                yield shared.connection
        finally:
            shared.users -= 1
            if not shared.users:
                self._connections.pop(peer, None)
                if shared.connection is not None:
                    await disconnect(shared.connection)

    async def _dial(self, address: str, peer: ID) -> SwarmConn:
        """Connect from `dial_port`, and note where the relay sees us; from any port if TIME_WAIT
        blocks that one.
        """
        dial = partial(dial_from, self._engine.tcp, Multiaddr(address))
        swarm = self._engine.host.swarm
        try:
            raw = await dial(self.dial_port())
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EADDRINUSE):
                raise
            return await swarm.upgrade_outbound_raw_conn(await dial(0), peer)
        connection = await swarm.upgrade_outbound_raw_conn(raw, peer)
        try:
            with self._engine.connections.hold(connection):
                seen = await observed_endpoint(connection)
        except FAULTS as error:
            log.debug("a relay doesn't say where it sees us: %s", error)
            return connection
        if len(self.observed_endpoints) >= OBSERVED_MAX:
            self.observed_endpoints.pop(next(iter(self.observed_endpoints)))
        self.observed_endpoints.pop(peer, None)
        if seen is not None:
            self.observed_endpoints[peer] = seen
        return connection

    def dial_port(self) -> int:
        """Return the local port for dialing relays and punching holes.

        An idle socket holds it. Raises RelayUnavailable.
        """
        if self._stopped:
            raise RelayUnavailable("this node is stopping")
        if self._port_holder is None:
            self._port_holder = share_port(socket.socket())
            self._port_holder.bind(("0.0.0.0", 0))  # noqa: S104 - nothing listens here
        number: int = self._port_holder.getsockname()[1]
        return number

    # --- circuits ---

    async def dial_circuit(self, address: str, peer: ID) -> SwarmConn:
        """Connect to `peer` at `address` (up to /p2p-circuit).

        Raises FAULTS; the deadline is the caller's.
        """
        if self._nursery is None:
            raise RelayUnavailable("this node is stopping")
        connection: SwarmConn = await self._nursery.start(
            self._hold_circuit, address.partition(CIRCUIT)[0], peer
        )
        return connection

    async def _hold_circuit(self, relay: str, peer: ID, task_status: Any) -> None:
        """Open a circuit and keep it, and the connection to the relay, until the connection inside
        it ends.
        """
        async with self.connect(relay) as relay_connection:
            circuit = await open_circuit(relay_connection, peer, relay + CIRCUIT)
            try:
                connection = await self._engine.host.swarm.upgrade_outbound_raw_conn(circuit, peer)
                task_status.started(connection)
                await connection.event_closed.wait()
            finally:
                with shielded():
                    await circuit.close()

    async def _on_stop(self, stream: NetStream, connection: SwarmConn) -> None:
        """Accept a peer that a relay connects to us; from then on it is an inbound connection like
        any other.
        """
        with trio.fail_after(10.0):
            request = await read_message(stream, StopMessage)
        relay = self.reserved_addresses.get(connection.muxed_conn.peer_id)
        if (
            request.type != StopMessage.CONNECT
            or relay is None
            or self._inbound_circuits >= INBOUND_CIRCUITS_MAX
            or circuit_address(connection)
        ):
            await write_message(
                stream, StopMessage(type=StopMessage.STATUS, status=Status.PERMISSION_DENIED)
            )
            return
        await write_message(stream, StopMessage(type=StopMessage.STATUS, status=Status.OK))
        self._inbound_circuits += 1
        try:
            await self._engine.host.swarm.upgrade_inbound_raw_conn(
                Circuit(stream, False, relay), Multiaddr(relay)
            )
        finally:
            self._inbound_circuits -= 1


FAMILIES = {
    "ip4": socket.AF_INET,
    "dns4": socket.AF_INET,
    "ip6": socket.AF_INET6,
    "dns6": socket.AF_INET6,
}


def share_port(one: S) -> S:
    """Let several connections leave from the port that `one` will be bound to."""
    one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    return one


async def dial_from(
    tcp: SafeTCP, address: Multiaddr, port: int, initiator: bool = True
) -> RawConnection:
    """Connect by TCP to `address` from local `port` (over IPv4; over IPv6 from any).

    Raises OSError, ValueError.
    """
    name = next(protocol.name for protocol in address.protocols())
    family = FAMILIES.get(name, socket.AF_UNSPEC)
    host = str(address.value_for_protocol(name))
    number = int(str(address.value_for_protocol("tcp")))
    found = await trio.socket.getaddrinfo(host, number, family, socket.SOCK_STREAM)
    family, _, _, _, target = found[0]
    one = trio.socket.socket(family, socket.SOCK_STREAM)
    try:
        if family == socket.AF_INET:
            await share_port(one).bind(("0.0.0.0", port))  # noqa: S104 - to dial from
        await one.connect(target)
        return RawConnection(CountingStream(trio.SocketStream(one), tcp), initiator)
    except BaseException:
        one.close()
        raise


async def observed_endpoint(connection: SwarmConn) -> Endpoint | None:
    """Ask the peer for our endpoint as it sees it (identify's observed address); None if that isn't
    IPv4.

    Raises FAULTS.
    """
    seen = endpoint((await request_response(connection, IDENTIFY, None, Identify)).observed_addr)
    return None if seen is None or ":" in seen[0] else seen


def is_global(host: str) -> bool:
    """Return True if this IP address or DNS name means the same everywhere."""
    try:
        return ipaddress.ip_address(host).is_global
    except ValueError:
        return True  # a DNS name
