"""Connect to relays, and dial and accept circuits through them.

All users of a relay share one connection to it. Circuits are accepted only from relays at which
this node has a reservation. Noise runs end to end inside a circuit, so a relay sees only
ciphertext.

Relays are dialed from a single local port, so the endpoint that they observe is also where a hole
punch can reach this node. That is not the listening port, which is bound exclusively (fix 8 in
`host.py`); a TCP simultaneous open needs no listener.

See the libp2p specification circuit-v2, and Ford et al., "Peer-to-peer communication across network
address translators" (2005), §4.1.
"""

import errno
import ipaddress
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import trio

from p2pnode._bundled.libp2p.identity.identify.identify import ID as IDENTIFY
from p2pnode._bundled.libp2p.identity.identify.pb.identify_pb2 import Identify
from p2pnode._bundled.libp2p.network.connection.raw_connection import RawConnection
from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.relay.circuit_v2.pb.circuit_pb2 import (
    HopMessage,
    PeerId,
    Status,
    StopMessage,
)
from p2pnode._bundled.multiaddr import Multiaddr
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
from p2pnode.network.libp2p.host.tcp import TCP_CONNECT_S_MAX, SafeTCP, is_proxied
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.services.relay_server import HOP, STOP
from p2pnode.protocols.wire.messages import CIRCUIT

# Together with outbound circuits, these can fill all of the core's links.
INBOUND_CIRCUITS_MAX = 16
OBSERVED_MAX = 16  # Relays whose observed endpoint is remembered.
STOP_REQUEST_S_MAX = 10.0  # For a relay's request to accept a circuit.
# A circuit with lower limits can't carry a link. Public relays allow 128 KiB and 120 s.
LINK_BYTES_MIN = 1_000_000
LINK_S_MIN = 300
REFUSALS = {
    Status.NO_RESERVATION: "the relay has no route to that peer",
    Status.CONNECTION_FAILED: "the peer doesn't answer the relay",
    Status.RESOURCE_LIMIT_EXCEEDED: "the relay has no room for another circuit",
    Status.RESERVATION_REFUSED: "the relay has no room for another reservation",
    Status.PERMISSION_DENIED: "the relay refuses to serve this node",
}
_ADDRESS_FAMILIES = {
    "ip4": socket.AF_INET,
    "dns4": socket.AF_INET,
    "ip6": socket.AF_INET6,
    "dns6": socket.AF_INET6,
}

Endpoint = tuple[str, int]  # An IPv4 address and a port.

log = logging.getLogger(__name__)


class RelayUnavailable(OSError):
    """A relay refused a request, or cannot be used right now."""


class CircuitLimited(RelayUnavailable):
    """The relay's circuits suffice only for setting up a direct connection."""


def check_accepted(response: HopMessage) -> None:
    """Raise `RelayUnavailable` if the response is a refusal."""
    if response.status != Status.OK:
        raise RelayUnavailable(
            REFUSALS.get(response.status, f"the relay refused ({response.status})")
        )


async def open_circuit(relay: SwarmConn, peer: ID, address: str) -> Circuit:
    """Ask a relay to open a circuit to `peer`. Raises `FAULTS`.

    `address` is the relayed address, up to and including /p2p-circuit.
    """
    stream = await open_stream(relay, HOP, ANSWER_S_MAX)
    try:
        await write_message(
            stream, HopMessage(type=HopMessage.CONNECT, peer=PeerId(id=peer.to_bytes()))
        )
        response = await read_message(stream, HopMessage)
        check_accepted(response)
    except BaseException:
        with shielded():
            await stream.reset()
        raise
    limit = response.limit  # Zero means unlimited.
    is_limited = 0 < limit.data < LINK_BYTES_MIN or 0 < limit.duration < LINK_S_MIN
    return Circuit(stream, address, initiator=True, is_limited=is_limited)


@dataclass(slots=True)
class RelayConnection:
    """A connection to a relay, and the number of its users."""

    connection: SwarmConn | None = None
    users: int = 0
    lock: trio.Lock = field(default_factory=trio.Lock)


class RelayClient:
    """Dials peers through relays, and accepts circuits from relays with a reservation.

    Attributes:
        reserved_addresses: This node's address at each relay, up to and including /p2p-circuit.
        observed_endpoints: The endpoint that each relay sees for `dial_port`.
    """

    def __init__(self, engine: Engine) -> None:
        self.reserved_addresses: dict[ID, str] = {}
        self.observed_endpoints: dict[ID, Endpoint] = {}
        self._engine = engine
        self._connections: dict[ID, RelayConnection] = {}
        self._inbound_circuits = 0
        self._nursery: trio.Nursery | None = None
        self._port_holder: socket.socket | None = None
        self._stopped = False  # A port that was opened after stopping would leak.

    async def run(self) -> None:
        """Accept circuits until cancelled."""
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

    # Connections to relays

    @asynccontextmanager
    async def connect(self, relay: str) -> AsyncIterator[SwarmConn]:
        """Yield a shared connection to `relay`, a multiaddr with /p2p/. Raises `FAULTS`."""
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
        """Connect from `dial_port` and record the observed endpoint.

        If TIME_WAIT blocks that port, connect from any port instead. Nothing is observed then, nor
        through a proxy, because no hole punch could reach this node at that endpoint.
        """
        location = Multiaddr(address)
        is_from_dial_port = True

        async def dial_directly() -> trio.SocketStream:
            nonlocal is_from_dial_port
            # If a firewall drops the packets, the kernel would give up only after two minutes.
            with trio.fail_after(TCP_CONNECT_S_MAX):
                try:
                    return await _open_from(location, self.dial_port())
                except OSError as error:
                    if error.errno not in (errno.EADDRNOTAVAIL, errno.EADDRINUSE):
                        raise
                is_from_dial_port = False
                return await _open_from(location, 0)

        _, _, host, _, port, *_ = address.split("/")
        raw = await self._engine.tcp.connect(host, int(port), dial_directly)
        connection = await self._engine.host.swarm.upgrade_outbound_raw_conn(raw, peer)
        if is_proxied(raw) or not is_from_dial_port:
            return connection
        try:
            with self._engine.connections.hold(connection):
                observed = await observed_endpoint(connection)
        except FAULTS as error:
            log.debug("a relay did not report the observed address: %r", error)
            return connection
        if len(self.observed_endpoints) >= OBSERVED_MAX:
            self.observed_endpoints.pop(next(iter(self.observed_endpoints)))
        self.observed_endpoints.pop(peer, None)
        if observed is not None:
            self.observed_endpoints[peer] = observed
        return connection

    def dial_port(self) -> int:
        """Return the local port for dialing relays and punching holes. An idle socket holds it.

        Raises:
            RelayUnavailable: The node is stopping.
        """
        if self._stopped:
            raise RelayUnavailable("this node is stopping")
        if self._port_holder is None:
            self._port_holder = share_port(socket.socket())
            self._port_holder.bind(("0.0.0.0", 0))  # noqa: S104 - nothing listens here
        port: int = self._port_holder.getsockname()[1]
        return port

    # Circuits

    async def dial_circuit(self, address: str, peer: ID) -> SwarmConn:
        """Connect to `peer` at a relayed address. The caller sets the deadline. Raises `FAULTS`."""
        if self._nursery is None:
            raise RelayUnavailable("this node is stopping")
        connection: SwarmConn = await self._nursery.start(
            self._hold_circuit, address.partition(CIRCUIT)[0], peer
        )
        return connection

    async def _hold_circuit(self, relay: str, peer: ID, task_status: Any) -> None:
        """Open a circuit, and keep it and the relay's connection open until the peer's ends."""
        async with self.connect(relay) as relay_connection:
            circuit = await open_circuit(relay_connection, peer, relay + CIRCUIT)
            try:
                if circuit.is_limited:
                    raise CircuitLimited("the relay's limits are too low for a link")
                connection = await self._engine.host.swarm.upgrade_outbound_raw_conn(circuit, peer)
                task_status.started(connection)
                await connection.event_closed.wait()
            finally:
                with shielded():
                    await circuit.close()

    async def _on_stop(self, stream: NetStream, connection: SwarmConn) -> None:
        """Accept a circuit from a relay, and serve it like any inbound connection."""
        with trio.fail_after(STOP_REQUEST_S_MAX):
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
        self._inbound_circuits += 1
        try:
            await write_message(stream, StopMessage(type=StopMessage.STATUS, status=Status.OK))
            await self._engine.host.swarm.upgrade_inbound_raw_conn(
                Circuit(stream, relay, initiator=False), Multiaddr(relay)
            )
        finally:
            self._inbound_circuits -= 1


def share_port[S: (socket.socket, trio.socket.SocketType)](sock: S) -> S:
    """Allow several sockets to bind the port that `sock` will be bound to."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    return sock


async def dial_from(
    tcp: SafeTCP, address: Multiaddr, *, port: int, initiator: bool = True
) -> RawConnection:
    """Open a TCP connection from the local `port`. Over IPv6, any port is used.

    This never uses a proxy. Raises `OSError` or `ValueError`.
    """
    return tcp.adopt(await _open_from(address, port), initiator=initiator)


async def _open_from(address: Multiaddr, port: int) -> trio.SocketStream:
    host_protocol = next(protocol.name for protocol in address.protocols())
    family = _ADDRESS_FAMILIES.get(host_protocol, socket.AF_UNSPEC)
    host = str(address.value_for_protocol(host_protocol))
    remote_port = int(str(address.value_for_protocol("tcp")))
    candidates = await trio.socket.getaddrinfo(host, remote_port, family, socket.SOCK_STREAM)
    family, _, _, _, target = candidates[0]
    sock = trio.socket.socket(family, socket.SOCK_STREAM)
    try:
        if family == socket.AF_INET:
            await share_port(sock).bind(("0.0.0.0", port))  # noqa: S104 - to dial from
        await sock.connect(target)
        return trio.SocketStream(sock)
    except BaseException:
        sock.close()
        raise


async def observed_endpoint(connection: SwarmConn) -> Endpoint | None:
    """Return this node's IPv4 endpoint as the peer sees it, if any. Raises `FAULTS`."""
    identify = await request_response(connection, IDENTIFY, None, Identify)
    observed = endpoint(identify.observed_addr)
    return None if observed is None or ":" in observed[0] else observed


def is_global(host: str) -> bool:
    """Return True if `host` is a public IP address or a DNS name."""
    try:
        return ipaddress.ip_address(host).is_global
    except ValueError:
        return True  # A DNS name.
