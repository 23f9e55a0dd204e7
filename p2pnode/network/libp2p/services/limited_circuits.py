"""Use a relay only to set up a direct connection.

Public relays close a circuit after about two minutes or 128 kB. Such a circuit never carries a
link: both peers exchange their observed endpoints over it, punch a hole, and close it. If no hole
opens, the dial fails.

The messages and their timing are those of DCUtR (see `hole_punching.py`), with two differences:

* The protocol's name is specific to the swarm, and the dialer starts it. Anybody can open a circuit
  through a public relay, but only peers that know the swarm can make this node send SYNs.
* The dialer uses a new port for each attempt, so two peers can dial each other at the same time.
"""

import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass

import trio

from p2pnode._bundled.libp2p.network.connection.raw_connection import RawConnection
from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.network.libp2p.host.host import (
    FAULTS,
    SafeHost,
    circuit_address,
    disconnect,
    open_stream,
    read_message,
    write_message,
)
from p2pnode.network.libp2p.host.tcp import SafeTCP
from p2pnode.network.libp2p.links.dial_errors import describe_dial_error
from p2pnode.network.libp2p.links.dialer import happy_eyeballs
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.links.handshake import SideProtocol, side_protocol
from p2pnode.network.libp2p.services.hole_punching import (
    JOINED_ATTEMPTS_MAX,
    MESSAGE_S_MAX,
    SYNC_DELAY_S_MAX,
    connect_message,
    dialable,
    open_simultaneously,
)
from p2pnode.network.libp2p.services.relay_client import (
    Endpoint,
    RelayClient,
    RelayUnavailable,
    dial_from,
    observed_endpoint,
    open_circuit,
    share_port,
)
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.status.link_failures import LinkFailure

RELAY_STAGGER_S = 0.5  # Between attempts at two relays, which may both be outdated.
CIRCUIT_S_MAX = 10.0  # To connect to a relay, and to the peer through it.
FAILURE_S = 900.0  # How long a failed hole punch is reported.
FAILURES_MAX = 32  # Peers whose failed hole punch is remembered.


class HolePunchFailed(OSError):
    """The peer responded through a relay, but no direct connection could be opened."""

    def __init__(self) -> None:
        super().__init__(LinkFailure.HOLE_PUNCH_FAILED)


@dataclass(frozen=True, slots=True)
class _Meeting:
    """A relayed connection, the local port that it uses, and that port's external endpoint."""

    connection: SwarmConn
    port: int
    observed: Endpoint


@dataclass(frozen=True, slots=True)
class PunchingDialer:
    """Opens direct connections to peers that have a reservation at a relay."""

    host: SafeHost
    tcp: SafeTCP
    tag: str

    async def dial(self, addresses: Sequence[str], peer: ID) -> SwarmConn:
        """Return a direct connection to `peer`. Raises `FAULTS`.

        Args:
            addresses: The peer's relayed addresses, up to and including /p2p-circuit.
            peer: The peer to connect to.

        Raises:
            RelayUnavailable: No relay leads to the peer.
            HolePunchFailed: The routers let no direct connection through.
        """
        meetings: list[_Meeting] = []
        async with AsyncExitStack() as stack:

            async def attempt(relay: str, seconds: float) -> str:
                try:
                    with trio.fail_after(seconds):
                        meetings.append(await stack.enter_async_context(self._meet(relay, peer)))
                except FAULTS as error:
                    return describe_dial_error(error)
                return ""

            relays = [(address.removesuffix(CIRCUIT), CIRCUIT_S_MAX) for address in addresses]
            if not relays:
                raise RelayUnavailable(LinkFailure.NOT_ANNOUNCED)
            if reason := await happy_eyeballs(attempt, relays, RELAY_STAGGER_S):
                raise RelayUnavailable(reason)
            raw = await self._punch(meetings[0])
            return await self.host.swarm.upgrade_outbound_raw_conn(raw, peer)

    @asynccontextmanager
    async def _meet(self, relay: str, peer: ID) -> AsyncIterator[_Meeting]:
        location, _, relay_id = relay.rpartition("/p2p/")
        secure = self.host.swarm.upgrade_outbound_raw_conn
        async with AsyncExitStack() as stack:
            port_holder = stack.enter_context(share_port(socket.socket()))
            port_holder.bind(("0.0.0.0", 0))  # noqa: S104 - nothing listens here
            port = port_holder.getsockname()[1]
            raw = await dial_from(self.tcp, Multiaddr(location), port=port)
            to_relay = await secure(raw, ID.from_base58(relay_id))
            stack.push_async_callback(disconnect, to_relay)
            observed = await observed_endpoint(to_relay)
            if observed is None:
                raise RelayUnavailable("the relay doesn't report this node's IPv4 address")
            relayed = await secure(await open_circuit(to_relay, peer, relay + CIRCUIT), peer)
            stack.push_async_callback(disconnect, relayed)
            yield _Meeting(relayed, port, observed)

    async def _punch(self, meeting: _Meeting) -> RawConnection:
        protocol = side_protocol(self.tag, SideProtocol.HOLE_PUNCHING)
        with trio.fail_after(MESSAGE_S_MAX):
            stream = await open_stream(meeting.connection, protocol, MESSAGE_S_MAX)
            started_at = trio.current_time()
            await write_message(stream, _connect_message([meeting.observed]))
            response = await read_message(stream, HolePunch)
            half_round_trip_s = (trio.current_time() - started_at) / 2
            await write_message(stream, HolePunch(type=HolePunch.SYNC))
        await trio.sleep(min(half_round_trip_s, SYNC_DELAY_S_MAX))
        addresses = dialable(list(response.ObsAddrs), circuit_address(meeting.connection))
        raw = await open_simultaneously(self.tcp, addresses, port=meeting.port, initiator=True)
        if raw is None:
            raise HolePunchFailed
        return raw


class LimitedCircuits:
    """Punches holes for a node, in both directions, and remembers where that failed."""

    def __init__(self, engine: Engine, relay_client: RelayClient, tag: str) -> None:
        self._engine = engine
        self._relay_client = relay_client
        self._tag = tag
        self._answering = trio.CapacityLimiter(JOINED_ATTEMPTS_MAX)
        self._failed_at: dict[str, float] = {}
        self.unreachable_peers: tuple[str, ...] = ()

    async def run(self) -> None:
        """Answer peers' attempts and keep `unreachable_peers` current, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            self._engine.host.serve(
                side_protocol(self._tag, SideProtocol.HOLE_PUNCHING), self._on_request
            )
            while True:
                linked = {peer_text(link.peer) for link in self._engine.links()}
                self._failed_at = {
                    peer: failed_at
                    for peer, failed_at in list(self._failed_at.items())[-FAILURES_MAX:]
                    if peer not in linked and trio.current_time() < failed_at + FAILURE_S
                }
                self.unreachable_peers = tuple(sorted(self._failed_at))
                await trio.sleep(1.0)

    async def dial(self, addresses: Sequence[str], peer: ID) -> SwarmConn:
        """See `PunchingDialer.dial`."""
        dialer = PunchingDialer(self._engine.host, self._engine.tcp, self._tag)
        try:
            return await dialer.dial(addresses, peer)
        except HolePunchFailed:
            self._failed_at[str(peer)] = trio.current_time()
            raise

    async def _on_request(self, stream: NetStream, connection: SwarmConn) -> None:
        relay = circuit_address(connection)
        if not relay or not self._answering.available_tokens:
            return
        peer = str(connection.muxed_conn.peer_id)
        async with self._answering:
            with self._engine.connections.hold(connection), trio.fail_after(MESSAGE_S_MAX):
                addresses = dialable(list((await read_message(stream, HolePunch)).ObsAddrs), relay)
                observed = dict.fromkeys(self._relay_client.observed_endpoints.values())
                await write_message(stream, _connect_message(list(observed)))
                if (await read_message(stream, HolePunch)).type != HolePunch.SYNC:
                    return
            raw = await open_simultaneously(
                self._engine.tcp, addresses, port=self._relay_client.dial_port(), initiator=False
            )
        if raw is None:
            self._failed_at[peer] = trio.current_time()
        else:
            self._failed_at.pop(peer, None)
            self._nursery.start_soon(self._serve, raw, addresses[0])

    async def _serve(self, raw: RawConnection, address: Multiaddr) -> None:
        """Treat a punched connection as inbound, until it ends."""
        with suppress(*FAULTS):
            await self._engine.host.swarm.upgrade_inbound_raw_conn(raw, address)


def _connect_message(endpoints: Sequence[Endpoint]) -> HolePunch:
    return connect_message([f"/ip4/{ip}/tcp/{port}" for ip, port in endpoints])
