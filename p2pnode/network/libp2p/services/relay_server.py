"""A circuit relay (v2) and an AutoNAT server for any peer, within limits.

The server never inspects relayed bytes, and no client can take all of its slots. It dials back only
the requesting peer, and only at the IP address of that peer's connection.

The wire format follows the libp2p specifications circuit-v2 and autonat-v1. py-libp2p's services
are not used, because they accept reservations for any peer id that a client names, allow one
circuit per client, keep departed peers' reservations for an hour, report every connected peer as
reachable, and dial unverified addresses.
"""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import trio

from p2pnode._bundled.libp2p.custom_types import TProtocol
from p2pnode._bundled.libp2p.host.autonat.pb.autonat_pb2 import Message as NatMessage
from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.relay.circuit_v2.pb.circuit_pb2 import (
    HopMessage,
    Limit,
    PeerId,
    Reservation,
    Status,
    StopMessage,
)
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.config.multiaddr import endpoint
from p2pnode.network.libp2p.host.host import (
    FAULTS,
    circuit_address,
    disconnect,
    open_stream,
    read_message,
    shielded,
    write_message,
)
from p2pnode.network.libp2p.host.inbound import address_groups
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.links.link import PIECE_BYTES
from p2pnode.network.rate_limit import RateLimiter
from p2pnode.protocols.api.token_buckets import TokenBuckets
from p2pnode.status.network import RelayServiceStatus

HOP = TProtocol("/libp2p/circuit/relay/0.2.0/hop")
STOP = TProtocol("/libp2p/circuit/relay/0.2.0/stop")
AUTONAT = TProtocol("/libp2p/autonat/1.0.0")

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayLimits:
    """Limits of a relay. Sizes are in bytes and times in seconds."""

    # Each holds a connection: half of `TransportLimits.connections_max`.
    reservations_max: int = 64
    # For nodes behind one router. An IPv6 address counts by its /64.
    reservations_per_address_max: int = 8
    reservation_s: float = 600.0  # Clients renew at half time. go-libp2p uses 1 h.
    circuits_max: int = 32  # Each may buffer four windows of 1 MiB.
    circuits_per_peer_max: int = 8  # At either end: half of a connection's streams.
    # Burst of circuits to one peer. Its connection allows a burst of 32 streams, then 8 per second.
    circuit_opens_burst: int = 8
    # A peer that keeps dialing must not make its target exceed that limit and lose its reservation.
    circuit_opens_per_s: float = 2.0
    circuit_s_max: float = 7200.0  # Then the peers open a new circuit.
    circuit_idle_s_max: float = 120.0  # p2pnode peers ping each other every few seconds.
    # In each direction: 16 models of 256 MiB. go-libp2p's 128 KiB is less than one model.
    circuit_bytes_max: int = 4 * 1024**3
    # Both directions combined: 32 Mbit/s per circuit.
    circuit_bytes_per_s: float = 4e6
    # All circuits combined, but at most half of the node's rate limit.
    bytes_per_s: float = 16e6
    circuit_burst_s: float = 0.5  # Idle time that a circuit may catch up on.
    message_s_max: float = 10.0  # For a request, and for the target to accept a circuit.
    dial_backs_max: int = 4  # Concurrent dial-backs.
    # For all addresses of a request. A reachable address responds within two round trips.
    dial_back_s_max: float = 5.0
    dial_back_pause_s: float = 10.0  # Between requests from one address.
    dial_back_addresses_max: int = 4  # Addresses that are tried per request.
    # Client networks whose last dial-back request is remembered.
    networks_remembered_max: int = 1024

    @property
    def announced(self) -> Limit:
        """The limits of a circuit, as they are sent to its peers."""
        return Limit(duration=int(self.circuit_s_max), data=self.circuit_bytes_max)


@dataclass(slots=True)
class HeldReservation:
    """A peer's reservation. Circuits to that peer use this connection."""

    connection: SwarmConn
    network: str
    expires_at: float


class RelayServer:
    """Relays circuits and answers dial-back requests.

    Args:
        engine: The engine whose host is used. Circuits may use half of its lower rate limit.
        addresses: Returns this node's addresses, which are sent with each reservation.
        limits: How much each client, and all together, may use.

    Attributes:
        circuits: The source and the target of each open circuit.
    """

    def __init__(
        self,
        engine: Engine,
        addresses: Callable[[], tuple[str, ...]],
        limits: RelayLimits,
    ) -> None:
        self.limits = limits
        rates = engine.meter.rates
        node_rates = [rate for rate in (rates.upload, rates.download) if rate]
        total_rate = min([self.limits.bytes_per_s] + [rate / 2 for rate in node_rates])
        self._rate_limiter = RateLimiter(total_rate, self.limits.circuit_burst_s)
        self.bytes_relayed = 0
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

    def status(self) -> RelayServiceStatus:
        """Return the current load."""
        return RelayServiceStatus(
            reservations=len(self._reservations),
            circuits=len(self.circuits),
            bytes_relayed=self.bytes_relayed,
        )

    async def run(self) -> None:
        """Serve until cancelled."""
        self._reservations.clear()
        async with trio.open_nursery() as self._nursery:
            for protocol, serve in ((HOP, self._on_hop), (AUTONAT, self._on_autonat)):
                self._engine.host.serve(protocol, serve, listed=True)
            await trio.sleep_forever()

    # Circuits

    async def _on_hop(self, stream: NetStream, connection: SwarmConn) -> None:
        with trio.fail_after(self.limits.message_s_max):
            request = await read_message(stream, HopMessage)
        address = stream.get_remote_address()
        if circuit_address(connection) or address is None:
            # The specification forbids chained relays.
            await _refuse(stream, Status.PERMISSION_DENIED)
        elif request.type == HopMessage.RESERVE:
            await self._reserve(stream, connection, address_groups(address[0])[0])
        elif request.type == HopMessage.CONNECT:
            await self._connect(stream, connection, ID(request.peer.id))
        else:
            await _refuse(stream, Status.UNEXPECTED_MESSAGE)

    async def _reserve(self, stream: NetStream, connection: SwarmConn, network: str) -> None:
        """Reserve a slot for the connected peer, ignoring any peer id in the request."""
        peer = connection.muxed_conn.peer_id
        limits = self.limits
        held = self._reservations.get(peer)
        expires_at = trio.current_time() + limits.reservation_s
        if held is not None and held.connection is connection:
            held.expires_at = expires_at
        elif not self._has_free_slot(peer, network):
            await _refuse(stream, Status.RESERVATION_REFUSED)
            return
        else:
            if held is not None:  # The peer has reconnected.
                self._nursery.start_soon(disconnect, held.connection)
            self._reservations[peer] = held = HeldReservation(connection, network, expires_at)
            self._nursery.start_soon(self._hold_reservation, peer, held)
        expire = int(limits.reservation_s + time.time())
        addresses = [Multiaddr(address).to_bytes() for address in self._addresses()]
        response = HopMessage(
            type=HopMessage.STATUS,
            status=Status.OK,
            reservation=Reservation(expire=expire, addrs=addresses),
            limit=limits.announced,
        )
        await write_message(stream, response)

    def _has_free_slot(self, peer: ID, network: str) -> bool:
        """A peer that reconnects gives up its slot, but may come from another network."""
        networks = [held.network for other, held in self._reservations.items() if other != peer]
        return (
            len(networks) < self.limits.reservations_max
            and networks.count(network) < self.limits.reservations_per_address_max
        )

    async def _hold_reservation(self, peer: ID, held: HeldReservation) -> None:
        """Keep a reservation and its connection until it expires or the connection closes."""
        with self._engine.connections.hold(held.connection):
            while not held.connection.is_closed and trio.current_time() < held.expires_at:
                with trio.move_on_at(held.expires_at):
                    await held.connection.event_closed.wait()
        if self._reservations.get(peer) is held:
            del self._reservations[peer]
        await disconnect(held.connection)

    async def _connect(self, stream: NetStream, connection: SwarmConn, target: ID) -> None:
        """Open a circuit from the requesting peer to `target`, if the limits allow it."""
        source = connection.muxed_conn.peer_id
        limits = self.limits
        held = self._reservations.get(target)
        if held is None or held.connection.is_closed:
            await _refuse(stream, Status.NO_RESERVATION)
            return
        busiest = max(
            sum(peer == source for peer, _ in self.circuits),
            sum(peer == target for _, peer in self.circuits),
        )
        is_too_frequent = not self._circuit_opens.take(target, trio.current_time())
        if (
            is_too_frequent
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
                request = StopMessage(
                    type=StopMessage.CONNECT,
                    peer=PeerId(id=source.to_bytes()),
                    limit=limits.announced,
                )
                await write_message(to_target, request)
                response = await read_message(to_target, StopMessage)
            if response.status != Status.OK:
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

    async def _forward(self, source: NetStream, target: NetStream) -> None:
        """Forward bytes both ways until one end closes or the circuit reaches a limit."""
        limits = self.limits
        limiter = RateLimiter(limits.circuit_bytes_per_s, limits.circuit_burst_s)

        async def pump(read: NetStream, write: NetStream) -> None:
            bytes_left = limits.circuit_bytes_max
            try:
                while data := await read.read(PIECE_BYTES):
                    now = trio.current_time()
                    size = len(data)
                    idle.deadline = now + limits.circuit_idle_s_max
                    bytes_left -= size
                    if bytes_left < 0:
                        break
                    wait_s = limiter.spend(size, now)
                    await write.write(data)
                    del data  # Otherwise every waiting circuit would hold a piece.
                    self.bytes_relayed += size
                    await trio.sleep(
                        max(wait_s, self._rate_limiter.spend(size, trio.current_time()))
                    )
            except FAULTS:
                log.debug("a circuit closed", exc_info=True)
            idle.cancel()

        with (
            trio.move_on_after(limits.circuit_s_max),
            trio.move_on_after(limits.circuit_idle_s_max) as idle,
        ):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pump, source, target)
                nursery.start_soon(pump, target, source)
        for stream in (source, target):
            with shielded():
                await stream.reset()

    # Dial-backs

    async def _on_autonat(self, stream: NetStream, connection: SwarmConn) -> None:
        with trio.fail_after(self.limits.message_s_max):
            request = await read_message(stream, NatMessage)
        response = NatMessage(type=NatMessage.DIAL_RESPONSE)
        remote = stream.get_remote_address()
        if request.type != NatMessage.DIAL:
            response.dialResponse.status = NatMessage.E_BAD_REQUEST
        elif (
            remote is None
            or circuit_address(connection)
            or self._dial_backs >= self.limits.dial_backs_max
            or not self._dial_back_requests.take(address_groups(remote[0])[0], trio.current_time())
        ):
            response.dialResponse.status = NatMessage.E_DIAL_REFUSED
        else:
            await self._dial_back(
                connection.muxed_conn.peer_id, remote[0], list(request.dial.peer.addrs), response
            )
        await write_message(stream, response)

    async def _dial_back(
        self, peer: ID, ip: str, requested: list[bytes], response: NatMessage
    ) -> None:
        """Dial only addresses with the requester's IP, so that it cannot target third parties."""
        addresses = []
        for encoded in requested[: self.limits.dial_back_addresses_max]:
            target = endpoint(encoded)
            if target is not None and target[0] == ip:
                addresses.append(Multiaddr(encoded))
        response.dialResponse.status = (
            NatMessage.E_DIAL_ERROR if addresses else NatMessage.E_DIAL_REFUSED
        )
        self._dial_backs += 1
        try:
            with trio.move_on_after(self.limits.dial_back_s_max):
                for address in addresses:
                    with suppress(*FAULTS):
                        # What a proxy can reach says nothing about other peers.
                        raw = await self._engine.tcp.dial(address, use_proxy=False)
                        swarm = self._engine.host.swarm
                        await disconnect(await swarm.upgrade_outbound_raw_conn(raw, peer))
                        response.dialResponse.status = NatMessage.OK
                        response.dialResponse.addr = address.to_bytes()
                        return
        finally:
            self._dial_backs -= 1


async def _refuse(stream: NetStream, status: Status.ValueType) -> None:
    await write_message(stream, HopMessage(type=HopMessage.STATUS, status=status))
