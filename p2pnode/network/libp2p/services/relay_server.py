"""TODO."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import trio
from libp2p.custom_types import TProtocol
from libp2p.host.autonat.pb.autonat_pb2 import Message as NatMessage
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

from p2pnode.config.multiaddr import endpoint
from p2pnode.config.rates import Rates
from p2pnode.network.libp2p.host.host import (
    FAULTS,
    circuit_address,
    connect,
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
from p2pnode.network.status import RelayServiceStatus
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
        # For all circuits together.
        self._rate_limiter = RateLimiter(rate, self.limits.circuit_burst_s)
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

    def status(self) -> RelayServiceStatus:
        """Return the current load."""
        return RelayServiceStatus(
            reservations=len(self._reservations),
            circuits=len(self.circuits),
            bytes_relayed=self.bytes_relayed,
        )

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
        if circuit_address(connection) or address is None:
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
        limiter = RateLimiter(limits.circuit_bytes_per_s, limits.circuit_burst_s)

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
                    wait_s = limiter.spend(size, now)
                    await write.write(data)
                    self.bytes_relayed += size
                    await trio.sleep(
                        max(wait_s, self._rate_limiter.spend(size, trio.current_time()))
                    )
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
            or circuit_address(connection)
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
