"""Replace relayed links with direct ones by hole punching (DCUtR).

Each relayed link gets three attempts, and it closes only once the direct link is open. Only a few
plain TCP addresses from the peer are dialed, and private ones only if the relay is private too.

The peer that accepted the relayed link starts the attempt:

1. Both peers exchange the endpoint that relays observe for them. They dial relays and punch holes
   from the same port, so a router with endpoint-independent mapping (RFC 4787) reuses that
   endpoint.
2. The starting peer tries a direct dial, in case the other is reachable after all.
3. Both dial at the same time, within half a round trip. A router that let a SYN out lets one in.
4. The peer that dialed the relayed link sends its hello over the new connection.

Some routers use another port for each destination, which shows when two relays observe different
endpoints. Hole punching is then impossible, and the link stays relayed.

See the libp2p specification "Direct Connection Upgrade through Relay", and RFC 9293 §3.5 for TCP
simultaneous open.
"""

import logging
import weakref
from collections.abc import Callable
from contextlib import suppress

import trio

from p2pnode._bundled.libp2p.custom_types import TProtocol
from p2pnode._bundled.libp2p.network.connection.raw_connection import RawConnection
from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.config.multiaddr import endpoint
from p2pnode.network.libp2p.host.host import (
    FAULTS,
    circuit_address,
    open_stream,
    read_message,
    write_message,
)
from p2pnode.network.libp2p.host.tcp import SafeTCP
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.links.link import PeerLink
from p2pnode.network.libp2p.services.relay_client import RelayClient, dial_from, is_global
from p2pnode.protocols.wire.identity import peer_from_text

DCUTR = TProtocol("/libp2p/dcutr")
PUNCH_SEARCH_S = 0.5  # Interval between checks for new relayed links.
MESSAGE_S_MAX = 10.0  # Per message through the relay.
# For a TCP connection to a reachable peer. This excludes the five round trips of the handshake.
DIRECT_S_MAX = 1.5
PUNCH_S_MAX = 6.0  # A lost SYN is retransmitted after 1 s and 3 s.
RETRY_S = 0.2  # Some routers answer an early SYN with RST.
# Delay after each attempt on one link. go-libp2p also tries three times.
RETRY_PAUSES_S = (10.0, 60.0, 0.0)
# Concurrent attempts that other peers started. Each of their addresses gets at most 120 SYNs.
JOINED_ATTEMPTS_MAX = 4
ADDRESSES_MAX = 4  # Addresses from the peer that are dialed.
SYNC_DELAY_S_MAX = 2.0  # Limit on the wait of half a round trip.

log = logging.getLogger(__name__)


class HolePuncher:
    """Replaces relayed links with direct ones.

    Args:
        engine: The engine whose links are upgraded.
        relay_client: Provides the dial port and the observed endpoints.
        reachable: Returns the addresses that any peer can dial, without /p2p/.

    Attributes:
        failed: The number of failed attempts.
    """

    def __init__(
        self, engine: Engine, relay_client: RelayClient, reachable: Callable[[], list[str]]
    ) -> None:
        self.failed = 0
        self._engine = engine
        self._relay_client = relay_client
        self._reachable = reachable
        self._tried: weakref.WeakSet[PeerLink] = weakref.WeakSet()
        # The number of requests on each connection.
        self._requests: weakref.WeakKeyDictionary[SwarmConn, int] = weakref.WeakKeyDictionary()
        self._joined_attempts = 0

    async def run(self) -> None:
        """Upgrade inbound relayed links and answer peers' attempts, until cancelled."""
        self._engine.host.serve(DCUTR, self._on_request)
        async with trio.open_nursery() as nursery:
            while True:
                for link in self._engine.links():
                    if (
                        not link.dialed
                        and link not in self._tried
                        and circuit_address(link.connection)
                    ):
                        self._tried.add(link)
                        nursery.start_soon(self._upgrade, link)
                await trio.sleep(PUNCH_SEARCH_S)

    def _punchable_addresses(self) -> list[str]:
        """Return this node's observed endpoint, or nothing if relays observe different ones."""
        observed = set(self._relay_client.observed_endpoints.values())
        return [f"/ip4/{ip}/tcp/{port}" for ip, port in observed] if len(observed) == 1 else []

    def _connect_message(self) -> HolePunch:
        return connect_message(self._reachable() + self._punchable_addresses())

    # Starting an attempt

    async def _upgrade(self, link: PeerLink) -> None:
        for pause_s in RETRY_PAUSES_S:
            upgraded = False
            try:
                upgraded = await self._request_upgrade(link)
            except FAULTS as error:
                log.debug("no direct link: %r", error)
            except Exception:
                log.exception("a hole punch failed")
            if not upgraded:
                self.failed += 1
            with trio.move_on_after(0 if upgraded else pause_s):
                await link.done.wait()
            if upgraded or link.done.is_set():
                return

    async def _request_upgrade(self, link: PeerLink) -> bool:
        """Make one attempt at a direct connection, and return True if it succeeded."""
        peer = link.connection.muxed_conn.peer_id
        with trio.fail_after(MESSAGE_S_MAX):
            stream = await open_stream(link.connection, DCUTR, MESSAGE_S_MAX)
            started_at = trio.current_time()
            await write_message(stream, self._connect_message())
            addresses = dialable(
                list((await read_message(stream, HolePunch)).ObsAddrs),
                circuit_address(link.connection),
            )
            half_round_trip_s = (trio.current_time() - started_at) / 2
        if await self._dial_directly(link, addresses):
            return True
        if not self._punchable_addresses():
            return False
        with trio.fail_after(MESSAGE_S_MAX):
            await write_message(stream, HolePunch(type=HolePunch.SYNC))
        await trio.sleep(min(half_round_trip_s, SYNC_DELAY_S_MAX))
        raw = await self._open_simultaneously(addresses, initiator=False)
        await stream.close()
        if raw is None:
            return False
        log.debug("hole punch to %s succeeded", peer)
        with suppress(*FAULTS):
            # Treat the connection as inbound. This returns when the connection ends.
            await self._engine.host.swarm.upgrade_inbound_raw_conn(raw, addresses[0])
        return True

    async def _dial_directly(self, link: PeerLink, addresses: list[Multiaddr]) -> bool:
        """Dial the peer's addresses, in case it is reachable without a hole."""
        for address in addresses:
            try:
                with trio.fail_after(DIRECT_S_MAX):
                    raw = await dial_from(self._engine.tcp, address, port=0)
                connection = await self._engine.host.swarm.upgrade_outbound_raw_conn(
                    raw, link.connection.muxed_conn.peer_id
                )
            except FAULTS:
                continue
            return not await self._engine.upgrade_link(link.peer, str(address), connection)
        return False

    # Answering an attempt

    async def _on_request(self, stream: NetStream, connection: SwarmConn) -> None:
        relay = circuit_address(connection)
        linked = any(link.connection is connection for link in self._engine.links())
        num_requests = self._requests.get(connection, 0)
        if (
            not relay
            or not linked
            or num_requests >= len(RETRY_PAUSES_S)
            or self._joined_attempts >= JOINED_ATTEMPTS_MAX
        ):
            return
        self._requests[connection] = num_requests + 1
        with trio.fail_after(MESSAGE_S_MAX):
            connect = await read_message(stream, HolePunch)
            addresses = dialable(list(connect.ObsAddrs), relay)
            await write_message(stream, self._connect_message())
        with trio.fail_after(MESSAGE_S_MAX + ADDRESSES_MAX * DIRECT_S_MAX):
            sync = await read_message(stream, HolePunch)
        # Without an observed endpoint, as behind a proxy, the peer has nothing to dial.
        if sync.type != HolePunch.SYNC or not self._relay_client.observed_endpoints:
            return
        if self._joined_attempts >= JOINED_ATTEMPTS_MAX:  # Others may have begun meanwhile.
            return
        self._joined_attempts += 1
        try:
            upgraded = await self._punch(addresses, connection.muxed_conn.peer_id)
        finally:
            self._joined_attempts -= 1
        if not upgraded:
            self.failed += 1

    async def _punch(self, addresses: list[Multiaddr], peer: ID) -> bool:
        raw = await self._open_simultaneously(addresses, initiator=True)
        if raw is None:
            return False
        try:
            direct = await self._engine.host.swarm.upgrade_outbound_raw_conn(raw, peer)
        except FAULTS as error:
            log.debug("another peer answered a hole punch: %r", error)
            return False
        ip, port = raw.get_remote_address() or ("", 0)
        return not await self._engine.upgrade_link(
            peer_from_text(str(peer)), f"/ip4/{ip}/tcp/{port}", direct
        )

    async def _open_simultaneously(
        self, addresses: list[Multiaddr], *, initiator: bool
    ) -> RawConnection | None:
        port = self._relay_client.dial_port()
        return await open_simultaneously(
            self._engine.tcp, addresses, port=port, initiator=initiator
        )


async def open_simultaneously(
    tcp: SafeTCP, addresses: list[Multiaddr], *, port: int, initiator: bool
) -> RawConnection | None:
    """Dial the peer from `port` while it dials this node. Return None if no SYN gets through."""
    connections: list[RawConnection] = []

    async def dial(address: Multiaddr, all_dials: trio.CancelScope) -> None:
        while True:
            try:
                raw = await dial_from(tcp, address, port=port, initiator=initiator)
            except OSError, ValueError:
                await trio.sleep(RETRY_S)
            else:
                connections.append(raw)
                all_dials.cancel()
                return

    with trio.move_on_after(PUNCH_S_MAX):
        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(dial, address, nursery.cancel_scope)
    for raw in connections[1:]:
        await raw.close()
    return connections[0] if connections else None


def connect_message(addresses: list[str]) -> HolePunch:
    """Return the message that offers this node's last `ADDRESSES_MAX` addresses to the peer."""
    encoded = [Multiaddr(address).to_bytes() for address in addresses[-ADDRESSES_MAX:]]
    return HolePunch(type=HolePunch.CONNECT, ObsAddrs=encoded)


def dialable(encoded: list[bytes], relay: str) -> list[Multiaddr]:
    """Return the peer's IPv4 addresses that may be dialed, given the relay's address."""
    is_relay_private = bool(relay) and not is_global(relay.split("/")[2])
    addresses = []
    for address in encoded[:ADDRESSES_MAX]:
        target = endpoint(address)
        if target is None or ":" in target[0]:
            continue
        if is_relay_private or is_global(target[0]):
            addresses.append(Multiaddr(address))
    return addresses
