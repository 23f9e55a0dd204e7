"""Finds out whether peers can reach this node, and reserves a place at a relay when they can't.

Owns the relays (public nodes that relay and dial back: those of `via`, or suitable members), their
answers, and our reservations. Must never trust a relay more than necessary: an address counts as
reachable only when a relay says that it has dialed it and found us. Sends requests to relays only
(`libp2p/host/host.py`, point 9).

Source: libp2p specifications autonat-v1 and circuit-v2; go-libp2p's autorelay also uses a relay
only while no peer can dial us.
"""

from __future__ import annotations

import logging
import random
import weakref
from collections.abc import Callable
from dataclasses import dataclass

import trio
from libp2p.host.autonat.pb.autonat_pb2 import Message as NatMessage
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.peer.id import ID
from libp2p.protocol_muxer.exceptions import MultiselectClientError
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage
from multiaddr import Multiaddr

from p2pnode.config.addresses import CIRCUIT
from p2pnode.network.libp2p.host.host import (
    ANSWER_S_MAX,
    FAULTS,
    open_stream,
    request_response,
)
from p2pnode.network.libp2p.links.dial_errors import describe_dial_error
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.links.link import PeerLink
from p2pnode.network.libp2p.links.state import EngineEvent
from p2pnode.network.libp2p.services.relay_client import (
    RelayClient,
    check_accepted,
    is_global,
)
from p2pnode.network.libp2p.services.relay_server import AUTONAT, HOP
from p2pnode.network.status import NatMapping, NatStatus, ReachabilityState, RelayStatus
from p2pnode.protocols.api.events import Reachable
from p2pnode.protocols.wire.identity import peer_text

RELAYS_MAX = 4  # of `via` that are used
RESERVATIONS_MAX = 2  # reservations at the same time: one relay may fail
MEMBER_RELAYS_MAX = 2  # found among the members
# A reservation is renewed this often; it also keeps routers from forgetting the connection.
RENEW_S = 60.0
# Between two dial-back requests to a relay: a verdict on our reachability is never older.
DIAL_BACK_S = 300.0
# between two attempts to connect to a relay
RETRY_S_MIN = 1.0
RETRY_S_MAX = 60.0
SEARCH_S = 20.0  # between two searches for relays among the members
# In a row; then a relay found among the members is dropped, one of `via` never is.
FAILURES_MAX = 3

log = logging.getLogger(__name__)


@dataclass(slots=True)
class RelayNode:
    """A public node that relays and dials back, or is expected to."""

    address: str
    configured: bool  # named in `via`; else found among the members
    connected: bool = False
    reachable: str = ""  # the address at which it has dialed us
    verdict: bool | None = None  # whether it could dial us; None: not tried yet
    reserved: bool = False
    tried: bool = False
    failures: int = 0
    error: str = "not tried yet"
    next_dial_back_at: float = 0.0

    @property
    def peer(self) -> ID:
        """Peer id of the relay."""
        return ID.from_base58(self.address.rpartition("/p2p/")[2])


class AutoNat:
    """Keeps this node reachable.

    `direct`: returns the addresses that we listen on or announce at present, without /p2p/.
    """

    def __init__(
        self,
        engine: Engine,
        relay_client: RelayClient,
        direct: Callable[[], tuple[str, ...]],
        via: tuple[str, ...],
        serves: bool,
    ) -> None:
        self._direct = direct
        # The external address that the router maps to us (UPnP), without /p2p/.
        self._mapped: tuple[str, ...] = ()
        self.relays_tried = trio.Event()  # set when every relay of `via` was tried once
        self._engine = engine
        self._relay_client = relay_client
        self._serves = serves
        self._relays = [RelayNode(address, configured=True) for address in via[:RELAYS_MAX]]
        # One relay at a time checks whether we need another reservation.
        self._reserving = trio.Lock()
        # Links to members that were asked whether they relay.
        self._asked_members: weakref.WeakSet[PeerLink] = weakref.WeakSet()
        # None: the transport knows the first addresses itself.
        self._announced: tuple[str, ...] | None = None
        self.status = NatStatus()

    async def run(self) -> None:
        """Request dial-backs, reserve places at relays and renew them, until cancelled."""
        self._announce()
        async with trio.open_nursery() as nursery:
            for relay in self._relays:
                nursery.start_soon(self._maintain, relay)
            while True:
                await trio.sleep(SEARCH_S * random.uniform(0.7, 1.3))
                self._announce()  # network interfaces come and go
                if not self._serves:
                    await self._search_members(nursery)

    @property
    def public(self) -> bool:
        """True if a relay could dial us."""
        return any(relay.verdict for relay in self._relays)

    def reachable(self) -> list[str]:
        """Return addresses where any peer can dial us: dialed by a relay, mapped by the router, or
        public listen addresses.
        """
        listened = [address for address in self._direct() if is_public(address)]
        return list(dict.fromkeys([*self._verified(), *self._mapped, *listened]))

    def _verified(self) -> list[str]:
        """Return the addresses at which relays have dialed us."""
        return [relay.reachable for relay in self._relays if relay.reachable]

    def set_mapped_address(self, address: str) -> None:
        """Set the external address that the router maps to us; '' when there is none any more."""
        self._mapped = (address,) if address else ()
        for relay in self._relays:
            relay.next_dial_back_at = 0.0
        self._announce()

    # --- relays ---

    async def _maintain(self, relay: RelayNode) -> None:
        """Stay connected to a relay and use it.

        Drop it after some failures, if it was found among the members.
        """
        pause_s = RETRY_S_MIN
        while relay.configured or relay.failures < FAILURES_MAX:
            began = trio.current_time()
            try:
                async with self._relay_client.connect(relay.address) as connection:
                    relay.connected = True
                    relay.error = ""
                    if not await self._use(relay, connection):
                        relay.error = "connection lost"
            except FAULTS as error:
                relay.error = describe_dial_error(error)
            finally:
                relay.connected = relay.reserved = False
                self._relay_client.reserved_addresses.pop(relay.peer, None)
                relay.failures = 0 if trio.current_time() > began + RENEW_S else relay.failures + 1
                self._mark_tried(relay)
            pause_s = RETRY_S_MIN if relay.failures <= 1 else min(2 * pause_s, RETRY_S_MAX)
            if not relay.error:
                next_dial_back_s = relay.next_dial_back_at - trio.current_time()
                relay.failures = 0
                pause_s = max(RETRY_S_MAX, next_dial_back_s) if self.public else RETRY_S_MAX
            await trio.sleep(pause_s * random.uniform(0.7, 1.3))
        self._relays.remove(relay)

    async def _use(self, relay: RelayNode, connection: SwarmConn) -> bool:
        """Reserve and request dial-backs until the connection ends (False), or until we don't need
        it now (True).
        """
        while not connection.is_closed:
            async with self._reserving:
                others = sum(other.reserved for other in self._relays if other is not relay)
                wanted = not self.public and not self._serves and others < RESERVATIONS_MAX
                if wanted:
                    await self._reserve(relay, connection)
                    self._announce()
            if trio.current_time() >= relay.next_dial_back_at:
                try:
                    await self._request_dial_back(relay, connection)
                except FAULTS as error:
                    log.debug(
                        "a relay doesn't say whether we can be reached: %s",
                        describe_dial_error(error),
                    )
            if not wanted or self.public:
                return True
            self._mark_tried(relay)
            with trio.move_on_after(RENEW_S * random.uniform(0.8, 1.0)):
                await connection.event_closed.wait()
        return False

    async def _request_dial_back(self, relay: RelayNode, connection: SwarmConn) -> None:
        """Have the relay dial us, and note whether it could."""
        request = NatMessage(type=NatMessage.DIAL)
        request.dial.peer.id = self._engine.host.get_id().to_bytes()
        request.dial.peer.addrs.extend(
            Multiaddr(address).to_bytes() for address in self._candidates()
        )
        relay.next_dial_back_at = trio.current_time() + RENEW_S / 2
        try:
            answer = (await request_response(connection, AUTONAT, request, NatMessage)).dialResponse
        except MultiselectClientError:
            return  # it may relay, but doesn't dial back
        if answer.status in (NatMessage.OK, NatMessage.E_DIAL_ERROR):
            relay.verdict = answer.status == NatMessage.OK
            relay.reachable = (
                str(Multiaddr(answer.addr))
                if relay.verdict and answer.addr in request.dial.peer.addrs
                else ""
            )
            relay.next_dial_back_at = trio.current_time() + DIAL_BACK_S

    def _candidates(self) -> list[str]:
        """Return addresses for the relay to dial: announced ones, the router's mapping, and our
        port at our observed IP.
        """
        ports = dict.fromkeys(
            address.partition("/tcp/")[2]
            for address in self._direct()
            if address.startswith("/ip4/")
        )
        seen = dict.fromkeys(ip for ip, _ in self._relay_client.observed_endpoints.values())
        guesses = [f"/ip4/{ip}/tcp/{port}" for ip in seen for port in ports]
        return list(dict.fromkeys([*self._mapped, *guesses, *self._direct()]))[:8]

    async def _reserve(self, relay: RelayNode, connection: SwarmConn) -> None:
        """Reserve a place at this relay. Raises FAULTS."""
        # A circuit may come before the answer.
        self._relay_client.reserved_addresses[relay.peer] = relay.address + CIRCUIT
        check_accepted(
            await request_response(connection, HOP, HopMessage(type=HopMessage.RESERVE), HopMessage)
        )
        relay.reserved = True

    async def _search_members(self, nursery: trio.Nursery) -> None:
        """Find a relay among members that we dialed at public addresses, unless we are reachable
        or have enough.
        """
        found = [relay for relay in self._relays if not relay.configured]
        if (
            self.public
            or len(found) >= MEMBER_RELAYS_MAX
            or any(relay.reserved for relay in self._relays)
        ):
            return
        for link in self._engine.links():
            if link in self._asked_members or not link.dialed or not is_public(link.address):
                continue
            self._asked_members.add(link)  # each member is asked once
            if all(
                relay.address != link.address for relay in self._relays
            ) and await self._offers_relay(link):
                relay = RelayNode(link.address, configured=False)
                self._relays.append(relay)
                nursery.start_soon(self._maintain, relay)
                return

    async def _offers_relay(self, link: PeerLink) -> bool:
        try:
            with trio.fail_after(ANSWER_S_MAX):
                await (await open_stream(link.connection, HOP, ANSWER_S_MAX)).reset()
        except FAULTS:
            return False
        return True

    # --- announced addresses ---

    def _mark_tried(self, relay: RelayNode) -> None:
        relay.tried = True
        if all(one.tried for one in self._relays):
            self.relays_tried.set()
        self._announce()

    def _announce(self) -> None:
        """Emit the addresses where peers can reach us now: verified ones, the router's mapping,
        relays, and where we listen.
        """
        us = peer_text(self._engine.peer)
        verified = self._verified()
        relayed = [relay.address + CIRCUIT for relay in self._relays if relay.reserved]
        addresses = dict.fromkeys([*verified, *self._mapped, *relayed, *self._direct()])
        announced = tuple(f"{address}/p2p/{us}" for address in addresses)
        self.status = self._status(verified, relayed)
        if self._announced is not None and announced != self._announced:
            self._engine.emit(EngineEvent(Reachable(announced)))
        self._announced = announced

    def _status(self, verified: list[str], relayed: list[str]) -> NatStatus:
        verdicts = {relay.verdict for relay in self._relays}
        reachability = ReachabilityState.UNKNOWN
        if True in verdicts or self._serves:
            reachability = ReachabilityState.PUBLIC
        elif False in verdicts:
            reachability = ReachabilityState.PRIVATE

        endpoints = set(self._relay_client.observed_endpoints.values())
        mapping = NatMapping.UNKNOWN
        if len(self._relay_client.observed_endpoints) >= 2:
            mapping = NatMapping.SAME if len(endpoints) == 1 else NatMapping.DIFFERS

        return NatStatus(
            reachability=reachability,
            reachable=tuple(verified),
            seen_as=tuple(sorted(f"{ip}:{port}" for ip, port in endpoints)),
            mapping=mapping,
            relays=tuple(relayed),
            relay_nodes=tuple(
                RelayStatus(
                    address=relay.address,
                    configured=relay.configured,
                    connected=relay.connected,
                    reserved=relay.reserved,
                    error=relay.error if relay.tried and relay.error else None,
                )
                for relay in self._relays
            ),
        )


def is_public(address: str) -> bool:
    """Return True if a distant node could dial this address: a DNS name or a global IP."""
    return CIRCUIT not in address and is_global(address.split("/")[2])
