"""Find out whether peers can reach this node, and reserve a slot at a relay if they cannot.

Relays come from the `via` setting, or are found among the members. Requests go only to these
relays. An address counts as verified only if a relay reports that it dialed this node there.

See the libp2p specifications autonat-v1 and circuit-v2. Like go-libp2p's autorelay, this uses a
relay only while no peer can dial this node.
"""

import logging
import random
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass

import trio

from p2pnode._bundled.libp2p.host.autonat.pb.autonat_pb2 import Message as NatMessage
from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.protocol_muxer.exceptions import MultiselectClientError
from p2pnode._bundled.libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.config.addresses import PUBLIC_NETWORK
from p2pnode.network.libp2p.host.host import (
    ANSWER_S_MAX,
    FAULTS,
    get_yamux,
    open_stream,
    request_response,
)
from p2pnode.network.libp2p.host.tcp import is_proxied
from p2pnode.network.libp2p.links.dial_errors import describe_dial_error
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.links.link import PeerLink
from p2pnode.network.libp2p.links.state import EngineEvent
from p2pnode.network.libp2p.services.relay_client import RelayClient, check_accepted, is_global
from p2pnode.network.libp2p.services.relay_server import AUTONAT, HOP
from p2pnode.protocols.api.events import Reachable
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.status.link_failures import LinkFailure
from p2pnode.status.network import NatMapping, NatStatus, ReachabilityState, RelayStatus

RELAYS_MAX = 4  # Relays in `via` that are used.
RESERVATIONS_MAX = 2  # Concurrent reservations, so that one relay may fail.
MEMBER_RELAYS_MAX = 2  # Relays that are found among the members.
# Interval between checks that a relay answers. Yamux's pings keep NAT mappings alive.
CHECK_S = 60.0
# A reservation is renewed at half of its remaining time, which follows from the relay's clock.
# These bounds limit the harm of a wrong clock. By default, rust-libp2p allows a renewal in 120 s,
# old versions of go-libp2p allow one in 450 s, and our relays require one in 600 s.
RENEW_S_MIN = 60.0
RENEW_S_MAX = 500.0
# Interval between dial-back requests to one relay.
DIAL_BACK_S = 300.0
# Backoff between attempts to connect to a relay.
RETRY_S_MIN = 1.0
RETRY_S_MAX = 60.0
SEARCH_S = 20.0  # Interval between searches for relays among the members.

# Consecutive failures before a relay is dropped. Relays in `via` are never dropped.
FAILURES_MAX = 3
CANDIDATES_MAX = 8  # Addresses in one dial-back request.

log = logging.getLogger(__name__)


@dataclass(slots=True)
class RelayNode:
    """The state of a public node that this node uses for relaying and dial-backs.

    Attributes:
        address: The relay's multiaddr, with /p2p/.
        configured: True if the relay is in `via`, and False if it was found among the members.
        in_public_network: Whether the relay is run by a third party. Only the public DHT learns of
            it.
        connected: Whether a connection to the relay is open.
        reachable: The address at which the relay dialed this node, if any.
        verdict: Whether the relay could dial this node, or None if it has not tried yet.
        reserved: Whether this node has a reservation at the relay.
        tried: Whether the first attempt to use the relay is over.
        failures: The number of consecutive failed connections.
        error: Why the last connection failed, or an empty string.
        next_dial_back_at: When to request the next dial-back.
    """

    address: str
    configured: bool
    in_public_network: bool = False
    connected: bool = False
    reachable: str = ""
    verdict: bool | None = None
    reserved: bool = False
    tried: bool = False
    failures: int = 0
    error: str = "not tried yet"
    next_dial_back_at: float = 0.0

    @property
    def peer(self) -> ID:
        return ID.from_base58(self.address.rpartition("/p2p/")[2])

    def status(self) -> RelayStatus:
        return RelayStatus(
            address=self.address,
            configured=self.configured,
            connected=self.connected,
            reserved=self.reserved,
            error=self.error if self.tried and self.error else None,
        )


class AutoNat:
    """Keeps this node reachable, and tracks the addresses to announce.

    Args:
        engine: The engine whose host is used.
        relay_client: Provides connections to relays.
        direct: Returns the current listen or announce addresses, without /p2p/.
        via: Multiaddrs of the configured relays.
        is_relay: Whether this node is a relay itself. If so, it makes no reservations.
        uses_public_network: Whether members can look this node up in the public DHT.

    Attributes:
        lookup_addresses: The address that refers peers to the public DHT, if this node uses it.
        relays_tried: Set once every configured relay has been tried.
        status: The reachability and the state of each relay.
    """

    def __init__(
        self,
        engine: Engine,
        relay_client: RelayClient,
        *,
        direct: Callable[[], tuple[str, ...]],
        via: tuple[str, ...],
        is_relay: bool,
        uses_public_network: bool = False,
    ) -> None:
        self.lookup_addresses = (PUBLIC_NETWORK,) if uses_public_network else ()
        self._direct = direct
        # The external address from UPnP, without /p2p/.
        self._mapped: tuple[str, ...] = ()
        self.relays_tried = trio.Event()
        self._engine = engine
        self._relay_client = relay_client
        self._is_relay = is_relay
        self._relays = [RelayNode(address, configured=True) for address in via[:RELAYS_MAX]]
        # Serializes the decision to make another reservation.
        self._reserving = trio.Lock()
        # Links to members that were already checked for relay support.
        self._asked_members: weakref.WeakSet[PeerLink] = weakref.WeakSet()
        # None at first, because the transport computes the initial addresses itself.
        self._announced: tuple[str, ...] | None = None
        self.status = NatStatus()

    async def run(self) -> None:
        """Request dial-backs and maintain reservations until cancelled."""
        self._announce()
        async with trio.open_nursery() as nursery:
            for relay in self._relays:
                nursery.start_soon(self._maintain, relay)
            while True:
                await trio.sleep(SEARCH_S * random.uniform(0.7, 1.3))
                self._announce()  # Network interfaces may have changed.
                if not self._is_relay:
                    await self._search_members(nursery)

    @property
    def public(self) -> bool:
        """True if a relay could dial this node."""
        return any(relay.verdict for relay in self._relays)

    def reachable(self) -> list[str]:
        """Return the addresses that any peer can dial: verified, mapped by UPnP, or public."""
        listened = [address for address in self._direct() if is_public(address)]
        return list(dict.fromkeys([*self._verified(), *self._mapped, *listened]))

    def global_addresses(self) -> list[str]:
        """Return the reachable and the relayed addresses that are routable on the internet."""
        relayed = [relay.address + CIRCUIT for relay in self._relays if relay.reserved]
        addresses = [*self.reachable(), *relayed]
        return [address for address in addresses if is_global(address.split("/")[2])]

    def _verified(self) -> list[str]:
        """Return the addresses at which relays have dialed this node."""
        return [relay.reachable for relay in self._relays if relay.reachable]

    def set_mapped_address(self, address: str) -> None:
        """Set the external address from UPnP. An empty string removes it."""
        self._mapped = (address,) if address else ()
        for relay in self._relays:
            relay.next_dial_back_at = 0.0
        self._announce()

    # Relays

    async def use_public_relay(self, address: str) -> None:
        """Use a server of the public network as a relay, and return once it fails or refuses."""
        relay = RelayNode(address, configured=False, in_public_network=True)
        if any(other.peer == relay.peer for other in self._relays):
            return
        self._relays.append(relay)
        try:
            await self._maintain(relay)
        finally:
            self._relays.remove(relay)
            self._relay_client.observed_endpoints.pop(relay.peer, None)
            self._announce()

    async def _maintain_member_relay(self, relay: RelayNode) -> None:
        await self._maintain(relay)
        self._relays.remove(relay)

    async def _maintain(self, relay: RelayNode) -> None:
        """Use a relay and reconnect to it.

        Returns if one that is not configured keeps failing, or a public one fails once.
        """
        delay_s = RETRY_S_MIN
        while relay.configured or relay.failures < FAILURES_MAX:
            started_at = trio.current_time()
            try:
                async with self._relay_client.connect(relay.address) as connection:
                    relay.connected = True
                    relay.error = ""
                    if not await self._use(relay, connection):
                        relay.error = LinkFailure.CONNECTION_LOST
            except FAULTS as error:
                relay.error = describe_dial_error(error)
            finally:
                relay.connected = relay.reserved = False
                self._relay_client.reserved_addresses.pop(relay.peer, None)
                was_stable = trio.current_time() > started_at + CHECK_S
                relay.failures = 0 if was_stable else relay.failures + 1
                self._mark_tried(relay)
            if relay.in_public_network and relay.error:
                return
            delay_s = RETRY_S_MIN if relay.failures <= 1 else min(2 * delay_s, RETRY_S_MAX)
            if not relay.error:
                next_dial_back_s = relay.next_dial_back_at - trio.current_time()
                relay.failures = 0
                delay_s = max(RETRY_S_MAX, next_dial_back_s) if self.public else RETRY_S_MAX
            await trio.sleep(delay_s * random.uniform(0.7, 1.3))

    async def _use(self, relay: RelayNode, connection: SwarmConn) -> bool:
        """Renew the reservation and request dial-backs for as long as the relay is needed.

        Returns:
            True if the relay is no longer needed, and False if the connection ended.
        """
        renew_at = 0.0
        while not connection.is_closed:
            async with self._reserving:
                if self._needs(relay) and trio.current_time() >= renew_at:
                    renew_at = await self._reserve(relay, connection)
                    self._announce()
            # Through a proxy, the relay would dial back the proxy's address.
            is_direct = not is_proxied(get_yamux(connection).session.raw)
            is_due = is_direct and trio.current_time() >= relay.next_dial_back_at
            # An untrusted relay's result must not make this node drop its reservations.
            if is_due and not relay.in_public_network:
                try:
                    await self._request_dial_back(relay, connection)
                except FAULTS as error:
                    log.debug(
                        "a dial-back request failed: %s",
                        describe_dial_error(error),
                    )
            if not (relay.reserved and self._needs(relay)):
                return True
            self._mark_tried(relay)
            check_at = trio.current_time() + CHECK_S * random.uniform(0.8, 1.0)
            with trio.move_on_at(min(check_at, renew_at)):
                await connection.event_closed.wait()
                return False
            await _probe_relay(connection)  # A relay that hangs keeps its connection open.
        return False

    def _needs(self, relay: RelayNode) -> bool:
        """Return True if this node should hold a reservation at `relay`."""
        if relay.in_public_network:
            return True  # Invitations may name no other way to this node.
        others = sum(
            other.reserved and not other.in_public_network
            for other in self._relays
            if other is not relay
        )
        return not self.public and not self._is_relay and others < RESERVATIONS_MAX

    async def _request_dial_back(self, relay: RelayNode, connection: SwarmConn) -> None:
        """Ask the relay to dial this node, and record the result."""
        request = NatMessage(type=NatMessage.DIAL)
        request.dial.peer.id = self._engine.host.get_id().to_bytes()
        request.dial.peer.addrs.extend(
            Multiaddr(address).to_bytes() for address in self._candidates()
        )
        relay.next_dial_back_at = trio.current_time() + CHECK_S / 2
        try:
            response = (
                await request_response(connection, AUTONAT, request, NatMessage)
            ).dialResponse
        except MultiselectClientError:
            return  # This relay does not support AutoNAT.
        if response.status in (NatMessage.OK, NatMessage.E_DIAL_ERROR):
            relay.verdict = response.status == NatMessage.OK
            is_verified = relay.verdict and response.addr in request.dial.peer.addrs
            relay.reachable = str(Multiaddr(response.addr)) if is_verified else ""
            relay.next_dial_back_at = trio.current_time() + DIAL_BACK_S

    def _candidates(self) -> list[str]:
        """Return the addresses for a dial-back, including the listen ports at observed IPs."""
        ports = dict.fromkeys(
            address.partition("/tcp/")[2]
            for address in self._direct()
            if address.startswith("/ip4/")
        )
        seen = dict.fromkeys(ip for ip, _ in self._relay_client.observed_endpoints.values())
        guesses = [f"/ip4/{ip}/tcp/{port}" for ip in seen for port in ports]
        return list(dict.fromkeys([*self._mapped, *guesses, *self._direct()]))[:CANDIDATES_MAX]

    async def _reserve(self, relay: RelayNode, connection: SwarmConn) -> float:
        """Reserve a slot at a relay, and return when to renew it. Raises `FAULTS`."""
        # A circuit may arrive before the response.
        self._relay_client.reserved_addresses[relay.peer] = relay.address + CIRCUIT
        request = HopMessage(type=HopMessage.RESERVE)
        response = await request_response(connection, HOP, request, HopMessage)
        check_accepted(response)
        relay.reserved = True
        remaining_s = response.reservation.expire - time.time()
        return trio.current_time() + min(max(RENEW_S_MIN, remaining_s / 2), RENEW_S_MAX)

    async def _search_members(self, nursery: trio.Nursery) -> None:
        """Look for a relay among the members that were dialed at public addresses."""
        relays = [relay for relay in self._relays if not relay.in_public_network]
        member_relays = [relay for relay in relays if not relay.configured]
        if (
            self.public
            or len(member_relays) >= MEMBER_RELAYS_MAX
            or any(relay.reserved for relay in relays)
        ):
            return
        for link in self._engine.links():
            if link in self._asked_members or not link.dialed or not is_public(link.address):
                continue
            self._asked_members.add(link)  # Check each member only once.
            is_known = any(relay.address == link.address for relay in self._relays)
            if not is_known and await self._offers_relay(link):
                relay = RelayNode(link.address, configured=False)
                self._relays.append(relay)
                nursery.start_soon(self._maintain_member_relay, relay)
                return

    async def _offers_relay(self, link: PeerLink) -> bool:
        try:
            await _probe_relay(link.connection)
        except FAULTS:
            return False
        return True

    # Announced addresses

    def _mark_tried(self, relay: RelayNode) -> None:
        relay.tried = True
        if all(other.tried for other in self._relays):
            self.relays_tried.set()
        self._announce()

    def _announce(self) -> None:
        """Update the status, and emit `Reachable` if this node's addresses have changed."""
        peer_id = peer_text(self._engine.peer)
        verified = self._verified()
        relayed = [relay.address + CIRCUIT for relay in self._relays if relay.reserved]
        # A member that has not opted in must never dial a third-party relay.
        public = {relay.address + CIRCUIT for relay in self._relays if relay.in_public_network}
        indirect = [address for address in relayed if address not in public]
        indirect += self.lookup_addresses
        addresses = dict.fromkeys([*verified, *self._mapped, *indirect, *self._direct()])
        announced = tuple(f"{address}/p2p/{peer_id}" for address in addresses)
        self.status = self._status(verified, relayed)
        if self._announced is not None and announced != self._announced:
            self._engine.emit(EngineEvent(Reachable(announced)))
        self._announced = announced

    def _status(self, verified: list[str], relayed: list[str]) -> NatStatus:
        observed = set(self._relay_client.observed_endpoints.values())
        return NatStatus(
            reachability=self._reachability(),
            reachable=tuple(verified),
            seen_as=tuple(sorted(f"{ip}:{port}" for ip, port in observed)),
            mapping=self._mapping_behavior(),
            relays=tuple(relayed),
            relay_nodes=tuple(relay.status() for relay in self._relays),
        )

    def _reachability(self) -> ReachabilityState:
        if self.public or self._is_relay:
            return ReachabilityState.PUBLIC
        if any(relay.verdict is False for relay in self._relays):
            return ReachabilityState.PRIVATE
        return ReachabilityState.UNKNOWN

    def _mapping_behavior(self) -> NatMapping:
        endpoints = list(self._relay_client.observed_endpoints.values())
        if len(endpoints) < 2:
            return NatMapping.UNKNOWN
        return NatMapping.SAME if len(set(endpoints)) == 1 else NatMapping.DIFFERS


async def _probe_relay(connection: SwarmConn) -> None:
    """Raise `FAULTS` unless the peer answers as a relay. This requests nothing."""
    with trio.fail_after(ANSWER_S_MAX):
        stream = await open_stream(connection, HOP, ANSWER_S_MAX)
        await stream.reset()


def is_public(address: str) -> bool:
    """Return True if a distant node could dial this address: a DNS name or a global IP."""
    return CIRCUIT not in address and is_global(address.split("/")[2])
