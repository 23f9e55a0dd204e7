"""Serves peers that can't be dialed: circuit relay v2 and AutoNAT dial-backs, for any peer, within
limits.

Owns reservations, circuits and dial-backs, and the limits on the cost of each. Must never dial a
peer other than the one that asks, at the IP address of its own connection, never read relayed
bytes, and never let one client take all places.

Wire format and statuses: the libp2p specifications circuit-v2 and autonat-v1; the protobuf classes
are the package's. The package's services aren't used: they accept a reservation for any peer id
that a client names, allow one circuit per client, keep reservations of peers that are gone for an
hour, answer "reachable" to every connected peer, and dial addresses that they only heard of.
"""

from __future__ import annotations

import errno
import ipaddress
import logging
import socket
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import trio
from libp2p.custom_types import TProtocol
from libp2p.host.autonat.pb.autonat_pb2 import Message as NatMessage
from libp2p.identity.identify.identify import ID as IDENTIFY
from libp2p.identity.identify.pb.identify_pb2 import Identify
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb.circuit_pb2 import (
    HopMessage,
    Limit,
    PeerId,
    Reservation,
    Status,
    StopMessage,
)
from multiaddr import Multiaddr

from p2pnode.config.addresses import CIRCUIT
from p2pnode.config.multiaddr import endpoint
from p2pnode.config.units import Rates
from p2pnode.network.libp2p.host.host import (
    ANSWER_S_MAX,
    FAULTS,
    Circuit,
    ask,
    circuit_of,
    connect,
    disconnect,
    open_stream,
    read_message,
    shielded,
    write_message,
)
from p2pnode.network.libp2p.host.listener import CountingStream, SafeTCP, address_groups
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.links.link import PIECE_BYTES
from p2pnode.network.transport import Pacer
from p2pnode.protocols.api.token_buckets import TokenBuckets

HOP = TProtocol("/libp2p/circuit/relay/0.2.0/hop")
STOP = TProtocol("/libp2p/circuit/relay/0.2.0/stop")
AUTONAT = TProtocol("/libp2p/autonat/1.0.0")

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RelayLimits:
    """Limits of a relay for non-members. Sizes are bytes, times are seconds."""

    reservations_max: int = 64  # each holds a connection: half of `TransportLimits.connections_max`
    # Nodes behind one router; an IPv6 address counts by its /64.
    reservations_per_address_max: int = 8
    reservation_s: float = 600.0  # clients renew each minute; go-libp2p: 1 h
    circuits_max: int = 32  # each has up to four windows of 1 MiB in memory, usually nothing
    circuits_per_peer_max: int = 8  # at either end: half of the streams of one connection
    # Circuits to one peer in a row: its connection allows 32 streams in a row, and 8 a second.
    circuit_opens_burst: int = 8
    # After the burst: a peer that dials without end must not cost its target the reservation.
    circuit_opens_per_s: float = 2.0
    circuit_s_max: float = 7200.0  # then the peers open a new one
    circuit_idle_s_max: float = 120.0  # p2pnode's peers ping each other every few seconds
    # Both directions: 16 models of 256 MiB; go-libp2p's 128 KiB is less than one model.
    circuit_bytes_max: int = 4 * 1024**3
    # Both directions: 32 Mbit/s of a public node's line for each circuit (guess).
    circuit_bytes_per_s: float = 4e6
    # All circuits together; at most half of the node's own rate limit (guess).
    bytes_per_s: float = 16e6
    circuit_burst_s: float = 0.5  # a circuit may exceed its rate by so many seconds' worth
    message_s_max: float = 10.0  # for a whole request, and for the target's answer to a new circuit
    dial_backs_max: int = 4  # at the same time
    # For all addresses of one request; a reachable one answers in one or two round trips.
    dial_back_s_max: float = 5.0
    dial_back_pause_s: float = 10.0  # between two requests from one address
    dial_back_addresses_max: int = 4  # tried per request
    # Client networks whose last dial-back request is remembered.
    networks_remembered_max: int = 1024

    @property
    def announced(self) -> Limit:
        """Limits of a circuit, as its peers are told."""
        return Limit(duration=int(self.circuit_s_max), data=self.circuit_bytes_max)


@dataclass(slots=True)
class HeldReservation:
    """A peer's reservation: circuits to the peer go over this connection."""

    connection: SwarmConn
    network: str
    expires_at: float


class RelayServer:
    """Relays circuits and dials back. `addresses`: ours, for the peers that reserve a place."""

    def __init__(
        self, engine: Engine, addresses: Callable[[], tuple[str, ...]], rates: Rates
    ) -> None:
        self.limits = RelayLimits()
        rate = min(
            [
                self.limits.bytes_per_s,
                *(rate / 2 for rate in (rates.upload, rates.download) if rate),
            ]
        )
        self._pacer = Pacer(rate, self.limits.circuit_burst_s)  # for all circuits together
        self.bytes_relayed = 0
        # That are open: the peer that dialed, and its target.
        self.circuits: list[tuple[ID, ID]] = []
        self._engine = engine
        self._addresses = addresses
        self._reservations: dict[ID, HeldReservation] = {}
        self._dial_back_requests = TokenBuckets[str](
            1 / self.limits.dial_back_pause_s, 1, self.limits.networks_remembered_max
        )
        self._circuit_opens = TokenBuckets[ID](
            self.limits.circuit_opens_per_s,
            self.limits.circuit_opens_burst,
            self.limits.reservations_max,
        )
        self._dial_backs = 0
        self._nursery: trio.Nursery

    def status(self) -> dict[str, object]:
        """Return the present reservations and circuits, as JSON types."""
        return {
            "reservations": len(self._reservations),
            "circuits": len(self.circuits),
            "bytes_relayed": self.bytes_relayed,
        }

    async def run(self) -> None:
        """Serve, until cancelled."""
        self._reservations.clear()
        async with trio.open_nursery() as self._nursery:
            for protocol, serve in ((HOP, self._on_hop), (AUTONAT, self._on_autonat)):
                self._engine.host.serve(protocol, serve, listed=True)
            await trio.sleep_forever()

    # --- circuits ---

    async def _on_hop(self, stream: NetStream, connection: SwarmConn) -> None:
        with trio.fail_after(self.limits.message_s_max):
            request = await read_message(stream, HopMessage)
        address = stream.get_remote_address()
        if circuit_of(connection) or address is None:
            # No relay behind a relay (the specification).
            await _refuse(stream, Status.PERMISSION_DENIED)
        elif request.type == HopMessage.RESERVE:
            await self._reserve(stream, connection, address_groups(address[0])[0])
        elif request.type == HopMessage.CONNECT:
            await self._connect(stream, connection, ID(request.peer.id))
        else:
            await _refuse(stream, Status.UNEXPECTED_MESSAGE)

    async def _reserve(self, stream: NetStream, connection: SwarmConn, network: str) -> None:
        """Reserve a place for the peer at the other end of this connection, whatever peer id it
        names.
        """
        peer = connection.muxed_conn.peer_id
        limits = self.limits
        held = self._reservations.get(peer)
        expires_at = trio.current_time() + limits.reservation_s
        if held is not None and held.connection is connection:
            held.expires_at = expires_at
        elif held is None and (
            len(self._reservations) >= limits.reservations_max
            or sum(other.network == network for other in self._reservations.values())
            >= limits.reservations_per_address_max
        ):
            await _refuse(stream, Status.RESERVATION_REFUSED)
            return
        else:
            if held is not None:  # the peer has connected again
                self._nursery.start_soon(disconnect, held.connection)
            self._reservations[peer] = held = HeldReservation(connection, network, expires_at)
            self._nursery.start_soon(self._hold_reservation, peer, held)
        expire = int(limits.reservation_s + time.time())
        ours = [Multiaddr(address).to_bytes() for address in self._addresses()]
        answer = HopMessage(
            type=HopMessage.STATUS,
            status=Status.OK,
            reservation=Reservation(expire=expire, addrs=ours),
            limit=limits.announced,
        )
        await write_message(stream, answer)

    async def _hold_reservation(self, peer: ID, held: HeldReservation) -> None:
        """Keep a reservation, and its connection, as long as it is renewed and the connection is
        open.
        """
        with self._engine.connections.hold(held.connection):
            while (
                not held.connection.is_closed
                and (left := held.expires_at - trio.current_time()) > 0
            ):
                with trio.move_on_after(left):
                    await held.connection.event_closed.wait()
        if self._reservations.get(peer) is held:
            del self._reservations[peer]
        await disconnect(held.connection)

    async def _connect(self, stream: NetStream, connection: SwarmConn, target: ID) -> None:
        """Open a circuit between the peer that asks and `target`, which has a reservation."""
        source = connection.muxed_conn.peer_id
        limits = self.limits
        held = self._reservations.get(target)
        if held is None or held.connection.is_closed:
            await _refuse(stream, Status.NO_RESERVATION)
            return
        busiest = max(
            sum(one == source for one, _ in self.circuits),
            sum(one == target for _, one in self.circuits),
        )
        often = not self._circuit_opens.take(target, trio.current_time())
        if (
            often
            or len(self.circuits) >= limits.circuits_max
            or busiest >= limits.circuits_per_peer_max
        ):
            await _refuse(stream, Status.RESOURCE_LIMIT_EXCEEDED)
            return
        self.circuits.append((source, target))
        try:
            with self._engine.connections.hold(connection):
                await self._open_circuit(stream, source, held)
        finally:
            self.circuits.remove((source, target))

    async def _open_circuit(self, stream: NetStream, source: ID, held: HeldReservation) -> None:
        limits = self.limits
        to_target: NetStream | None = None
        try:
            with trio.fail_after(limits.message_s_max):
                to_target = await open_stream(held.connection, STOP, limits.message_s_max)
                wanted = StopMessage(
                    type=StopMessage.CONNECT,
                    peer=PeerId(id=source.to_bytes()),
                    limit=limits.announced,
                )
                await write_message(to_target, wanted)
                answer = await read_message(to_target, StopMessage)
            if answer.status != Status.OK:
                await _refuse(stream, Status.CONNECTION_FAILED)
                return
            await write_message(
                stream, HopMessage(type=HopMessage.STATUS, status=Status.OK, limit=limits.announced)
            )
            await self._forward(stream, to_target)
        except FAULTS:
            with trio.move_on_after(1.0):
                await _refuse(stream, Status.CONNECTION_FAILED)
        finally:
            if to_target is not None:
                with shielded():
                    await to_target.reset()

    async def _forward(self, one: NetStream, other: NetStream) -> None:
        """Forward bytes in both directions until one end closes, or a limit is reached.

        Both count towards the same limits.
        """
        limits = self.limits
        left = limits.circuit_bytes_max
        pacer = Pacer(limits.circuit_bytes_per_s, limits.circuit_burst_s)

        async def one_way(read: NetStream, write: NetStream) -> None:
            nonlocal left
            try:
                while data := await read.read(PIECE_BYTES):
                    now = trio.current_time()
                    size = len(data)
                    idle.deadline = now + limits.circuit_idle_s_max
                    left -= size
                    if left < 0:
                        break
                    wait_s = pacer.spend(size, now)
                    await write.write(data)
                    self.bytes_relayed += size
                    await trio.sleep(max(wait_s, self._pacer.spend(size, trio.current_time())))
            except FAULTS:
                log.debug("a circuit ends", exc_info=True)
            idle.cancel()

        with (
            trio.move_on_after(limits.circuit_s_max),
            trio.move_on_after(limits.circuit_idle_s_max) as idle,
        ):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(one_way, one, other)
                nursery.start_soon(one_way, other, one)
        for stream in (one, other):
            with shielded():
                await stream.reset()

    # --- dial-backs ---

    async def _on_autonat(self, stream: NetStream, connection: SwarmConn) -> None:
        with trio.fail_after(self.limits.message_s_max):
            request = await read_message(stream, NatMessage)
        answer = NatMessage(type=NatMessage.DIAL_RESPONSE)
        remote = stream.get_remote_address()
        if request.type != NatMessage.DIAL:
            answer.dialResponse.status = NatMessage.E_BAD_REQUEST
        elif (
            remote is None
            or circuit_of(connection)
            or self._dial_backs >= self.limits.dial_backs_max
            or not self._dial_back_requests.take(address_groups(remote[0])[0], trio.current_time())
        ):
            answer.dialResponse.status = NatMessage.E_DIAL_REFUSED
        else:
            await self._dial_back(
                connection.muxed_conn.peer_id, remote[0], list(request.dial.peer.addrs), answer
            )
        await write_message(stream, answer)

    async def _dial_back(self, peer: ID, ip: str, wanted: list[bytes], answer: NatMessage) -> None:
        """Dial only addresses with the IP that the request came from, so that a peer can't make us
        dial third parties.
        """
        tried = wanted[: self.limits.dial_back_addresses_max]
        own = [Multiaddr(raw) for raw in tried if (named := endpoint(raw)) and named[0] == ip]
        answer.dialResponse.status = NatMessage.E_DIAL_ERROR if own else NatMessage.E_DIAL_REFUSED
        self._dial_backs += 1
        try:
            with trio.move_on_after(self.limits.dial_back_s_max):
                for address in own:
                    with suppress(*FAULTS):
                        await disconnect(await connect(self._engine.host, address, peer))
                        answer.dialResponse.status = NatMessage.OK
                        answer.dialResponse.addr = address.to_bytes()
                        return
        finally:
            self._dial_backs -= 1


async def _refuse(stream: NetStream, status: Status.ValueType) -> None:
    await write_message(stream, HopMessage(type=HopMessage.STATUS, status=status))


# --- relay client ---------------------------------------------------------------------------------
# Connects to relays, dials peers through them, and accepts peers that come through them.
#
# Owns the connections to relays, each shared by all its users, and the one local port that they are
# dialed from: the endpoint that relays observe is then also where a hole punch can reach us. Must
# never accept a circuit from a relay at which we have no reservation, and never trust a relay with
# anything but bytes: Noise runs from end to end inside the circuit.
#
# Source: libp2p specification circuit-v2. The port: Ford et al., "Peer-to-peer communication across
# network address translators" (2005), §4.1. It is not the port we listen on, whose socket isn't
# shared (`libp2p/host/host.py`, point 8): a TCP simultaneous open needs no listener.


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
            or circuit_of(connection)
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
    seen = endpoint((await ask(connection, IDENTIFY, None, Identify)).observed_addr)
    return None if seen is None or ":" in seen[0] else seen


def is_global(host: str) -> bool:
    """Return True if this IP address or DNS name means the same everywhere."""
    try:
        return ipaddress.ip_address(host).is_global
    except ValueError:
        return True  # a DNS name
