"""Finds out whether peers can reach this node, and reserves a place at a relay when they can't.

Owns the helpers (public nodes that relay and dial back: those of `via`, or suitable members), their
answers, and our reservations. Must never trust a helper more than necessary: an address counts as
reachable only when a helper says that it has dialed it and found us. Sends requests to helpers only
(`libp2p/host/host.py`, point 9).

Source: libp2p specifications autonat-v1 and circuit-v2; go-libp2p's autorelay also uses a relay
only while no peer can dial us.
"""

from __future__ import annotations

import logging
import random
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import trio
from libp2p.custom_types import TProtocol
from libp2p.host.autonat.pb.autonat_pb2 import Message as NatMessage
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from libp2p.protocol_muxer.exceptions import MultiselectClientError
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage
from libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch
from multiaddr import Multiaddr

from p2pnode.config.addresses import CIRCUIT
from p2pnode.config.multiaddr import endpoint
from p2pnode.network.libp2p.host.host import (
    ANSWER_S_MAX,
    FAULTS,
    ask,
    circuit_of,
    open_stream,
    read_message,
    write_message,
)
from p2pnode.network.libp2p.links.dialer import Event, explain
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.links.link import Link
from p2pnode.network.libp2p.services.relay import (
    AUTONAT,
    HOP,
    RelayClient,
    check_accepted,
    dial_from,
    is_global,
)
from p2pnode.protocols.api.events import Reachable
from p2pnode.protocols.wire.identity import peer_from_text, peer_text

HELPERS_MAX = 4  # of `via` that are used
RELAYS_MAX = 2  # reservations at the same time: one relay may fail
MEMBER_HELPERS_MAX = 2  # found among the members
# A reservation is renewed this often; it also keeps routers from forgetting the connection.
RENEW_S = 60.0
# Between two dial-back requests to a helper: a verdict on our reachability is never older.
DIAL_BACK_S = 300.0
# between two attempts to connect to a helper
RETRY_S_MIN = 1.0
RETRY_S_MAX = 60.0
SEARCH_S = 20.0  # between two searches for helpers among the members
HELPER_KEYS = ("address", "configured", "connected", "reserved")  # in the status
# In a row; then a helper found among the members is dropped, one of `via` never is.
FAILURES_MAX = 3


log = logging.getLogger(__name__)


@dataclass(slots=True)
class Helper:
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
        """Peer id of the helper."""
        return ID.from_base58(self.address.rpartition("/p2p/")[2])


class AutoNat:
    """Keeps this node reachable.

    `direct`: returns the addresses that we listen on or announce at present, without /p2p/.
    """

    def __init__(
        self,
        engine: Engine,
        relays: RelayClient,
        direct: Callable[[], tuple[str, ...]],
        via: tuple[str, ...],
        serves: bool,
    ) -> None:
        self._direct = direct
        # The external address that the router maps to us (UPnP), without /p2p/.
        self._mapped: tuple[str, ...] = ()
        self.helpers_tried = trio.Event()  # set when every helper of `via` was tried once
        self._engine = engine
        self._relay_client = relays
        self._serves = serves
        self._helpers = [Helper(address, configured=True) for address in via[:HELPERS_MAX]]
        # One helper at a time checks whether we need another reservation.
        self._reserving = trio.Lock()
        # Links to members that were asked whether they relay.
        self._asked_members: weakref.WeakSet[Link] = weakref.WeakSet()
        # None: the transport knows the first addresses itself.
        self._announced: tuple[str, ...] | None = None
        self.status: dict[str, object] = {}

    async def run(self) -> None:
        """Request dial-backs, reserve places at relays and renew them, until cancelled."""
        self._announce()
        async with trio.open_nursery() as nursery:
            for helper in self._helpers:
                nursery.start_soon(self._maintain, helper)
            while True:
                await trio.sleep(SEARCH_S * random.uniform(0.7, 1.3))
                self._announce()  # network interfaces come and go
                if not self._serves:
                    await self._search_members(nursery)

    @property
    def public(self) -> bool:
        """True if a helper could dial us."""
        return any(helper.verdict for helper in self._helpers)

    def reachable(self) -> list[str]:
        """Return addresses where any peer can dial us: dialed by a helper, mapped by the router, or
        public listen addresses.
        """
        listened = [address for address in self._direct() if is_public(address)]
        return list(dict.fromkeys([*self._verified(), *self._mapped, *listened]))

    def _verified(self) -> list[str]:
        """Return the addresses at which helpers have dialed us."""
        return [helper.reachable for helper in self._helpers if helper.reachable]

    def set_mapped_address(self, address: str) -> None:
        """Set the external address that the router maps to us; '' when there is none any more."""
        self._mapped = (address,) if address else ()
        for helper in self._helpers:
            helper.next_dial_back_at = 0.0
        self._announce()

    # --- helpers ---

    async def _maintain(self, helper: Helper) -> None:
        """Stay connected to a helper and use it.

        Drop it after some failures, if it was found among the members.
        """
        pause_s = RETRY_S_MIN
        while helper.configured or helper.failures < FAILURES_MAX:
            began = trio.current_time()
            try:
                async with self._relay_client.connect(helper.address) as connection:
                    helper.connected = True
                    helper.error = ""
                    if not await self._use(helper, connection):
                        helper.error = "connection lost"
            except FAULTS as error:
                helper.error = explain(error)
            finally:
                helper.connected = helper.reserved = False
                self._relay_client.reserved_addresses.pop(helper.peer, None)
                helper.failures = (
                    0 if trio.current_time() > began + RENEW_S else helper.failures + 1
                )
                self._mark_tried(helper)
            pause_s = RETRY_S_MIN if helper.failures <= 1 else min(2 * pause_s, RETRY_S_MAX)
            if not helper.error:
                next_dial_back_s = helper.next_dial_back_at - trio.current_time()
                helper.failures = 0
                pause_s = max(RETRY_S_MAX, next_dial_back_s) if self.public else RETRY_S_MAX
            await trio.sleep(pause_s * random.uniform(0.7, 1.3))
        self._helpers.remove(helper)

    async def _use(self, helper: Helper, connection: SwarmConn) -> bool:
        """Reserve and request dial-backs until the connection ends (False), or until we don't need
        it now (True).
        """
        while not connection.is_closed:
            async with self._reserving:
                others = sum(other.reserved for other in self._helpers if other is not helper)
                wanted = not self.public and not self._serves and others < RELAYS_MAX
                if wanted:
                    await self._reserve(helper, connection)
                    self._announce()
            if trio.current_time() >= helper.next_dial_back_at:
                try:
                    await self._request_dial_back(helper, connection)
                except FAULTS as error:
                    log.debug("a helper doesn't say whether we can be reached: %s", explain(error))
            if not wanted or self.public:
                return True
            self._mark_tried(helper)
            with trio.move_on_after(RENEW_S * random.uniform(0.8, 1.0)):
                await connection.event_closed.wait()
        return False

    async def _request_dial_back(self, helper: Helper, connection: SwarmConn) -> None:
        """Have the helper dial us, and note whether it could."""
        request = NatMessage(type=NatMessage.DIAL)
        request.dial.peer.id = self._engine.host.get_id().to_bytes()
        request.dial.peer.addrs.extend(
            Multiaddr(address).to_bytes() for address in self._candidates()
        )
        helper.next_dial_back_at = trio.current_time() + RENEW_S / 2
        try:
            answer = (await ask(connection, AUTONAT, request, NatMessage)).dialResponse
        except MultiselectClientError:
            return  # it may relay, but doesn't dial back
        if answer.status in (NatMessage.OK, NatMessage.E_DIAL_ERROR):
            helper.verdict = answer.status == NatMessage.OK
            helper.reachable = (
                str(Multiaddr(answer.addr))
                if helper.verdict and answer.addr in request.dial.peer.addrs
                else ""
            )
            helper.next_dial_back_at = trio.current_time() + DIAL_BACK_S

    def _candidates(self) -> list[str]:
        """Return addresses for the helper to dial: announced ones, the router's mapping, and our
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

    async def _reserve(self, helper: Helper, connection: SwarmConn) -> None:
        """Reserve a place at this relay. Raises FAULTS."""
        # A circuit may come before the answer.
        self._relay_client.reserved_addresses[helper.peer] = helper.address + CIRCUIT
        check_accepted(await ask(connection, HOP, HopMessage(type=HopMessage.RESERVE), HopMessage))
        helper.reserved = True

    async def _search_members(self, nursery: trio.Nursery) -> None:
        """Find a helper among members that we dialed at public addresses, unless we are reachable
        or have enough.
        """
        found = [helper for helper in self._helpers if not helper.configured]
        if (
            self.public
            or len(found) >= MEMBER_HELPERS_MAX
            or any(helper.reserved for helper in self._helpers)
        ):
            return
        for link in self._engine.links():
            if link in self._asked_members or not link.dialed or not is_public(link.address):
                continue
            self._asked_members.add(link)  # each member is asked once
            if all(
                helper.address != link.address for helper in self._helpers
            ) and await self._relays(link):
                helper = Helper(link.address, configured=False)
                self._helpers.append(helper)
                nursery.start_soon(self._maintain, helper)
                return

    async def _relays(self, link: Link) -> bool:
        try:
            with trio.fail_after(ANSWER_S_MAX):
                await (await open_stream(link.connection, HOP, ANSWER_S_MAX)).reset()
        except FAULTS:
            return False
        return True

    # --- announced addresses ---

    def _mark_tried(self, helper: Helper) -> None:
        helper.tried = True
        if all(one.tried for one in self._helpers):
            self.helpers_tried.set()
        self._announce()

    def _announce(self) -> None:
        """Emit the addresses where peers can reach us now: verified ones, the router's mapping,
        relays, and where we listen.
        """
        us = peer_text(self._engine.peer)
        verified = self._verified()
        relayed = [helper.address + CIRCUIT for helper in self._helpers if helper.reserved]
        addresses = dict.fromkeys([*verified, *self._mapped, *relayed, *self._direct()])
        announced = tuple(f"{address}/p2p/{us}" for address in addresses)
        self.status = self._status(verified, relayed)
        if self._announced is not None and announced != self._announced:
            self._engine.emit(Event(Reachable(announced)))
        self._announced = announced

    def _status(self, verified: list[str], relayed: list[str]) -> dict[str, object]:
        """Return the state as JSON types."""
        verdicts = {helper.verdict for helper in self._helpers}
        reachability = (
            "public"
            if True in verdicts or self._serves
            else "private"
            if False in verdicts
            else "unknown"
        )
        seen = set(self._relay_client.observed_endpoints.values())
        mapping = (
            "unknown"
            if len(self._relay_client.observed_endpoints) < 2
            else "same"
            if len(seen) == 1
            else "differs"
        )
        return {
            "reachability": reachability,
            "reachable": verified,
            "seen_as": sorted(f"{ip}:{port}" for ip, port in seen),
            "mapping": mapping,
            "relays": relayed,
            "helpers": [
                {**{key: getattr(one, key) for key in HELPER_KEYS}, "error": one.error or None}
                for one in self._helpers
            ],
        }


def is_public(address: str) -> bool:
    """Return True if a distant node could dial this address: a DNS name or a global IP."""
    return CIRCUIT not in address and is_global(address.split("/")[2])


# --- hole punching --------------------------------------------------------------------------------
# Replaces relayed links by direct ones, by hole punching (DCUtR).
#
# Owns the attempts, three for each relayed link, and only with peers that the gate has admitted.
# Must never leave two peers without a link: the relayed one closes when the direct one is open.
# Must never dial addresses that a peer names, except a few plain TCP addresses, and private ones
# only when the relay is at a private address itself.
#
# The peer that accepted the relayed link asks. Both tell each other the endpoint that relays
# observe, since they dial relays and punch holes from the same port. Behind a router with
# endpoint-independent mapping (RFC 4787), a SYN from that port comes from the same endpoint, and a
# router that has let a SYN out lets one in. The asking peer first dials directly, in case the other
# is reachable after all. Then both dial at the same time, to half a round trip. The peer that
# dialed the relayed link then sends its hello over the new connection.
#
# Some routers map each destination to another port, which two relays then see. No hole can be
# punched there, and the relay stays.
#
# Source: libp2p specification "Direct Connection Upgrade through Relay"; TCP simultaneous open, RFC
# 9293 §3.5.


DCUTR = TProtocol("/libp2p/dcutr")
PUNCH_SEARCH_S = 0.5  # between two searches for relayed links without an attempt
MESSAGE_S_MAX = 10.0  # for each message, which goes through a relay
# For a TCP connection to a reachable peer: it takes one round trip; the handshake takes five more.
DIRECT_S_MAX = 1.5
PUNCH_S_MAX = 6.0  # a lost SYN is sent again after 1 s and 3 s
RETRY_S = 0.2  # after a refused connection: some routers answer an early SYN with RST
# After each attempt on one link: clocks and load vary; go-libp2p tries three times too.
RETRY_PAUSES_S = (10.0, 60.0, 0.0)
# Attempts of other peers that we join at a time: each address they name gets 120 SYNs at most.
JOINED_ATTEMPTS_MAX = 4
ADDRESSES_MAX = 4  # dialed, of those that a peer names


class HolePuncher:
    """Replaces relayed links by direct ones.

    `reachable`: returns addresses where any peer can dial us, without /p2p/.
    """

    def __init__(
        self, engine: Engine, relays: RelayClient, reachable: Callable[[], list[str]]
    ) -> None:
        self.upgraded = 0  # links that became direct
        self.failed = 0
        self._engine = engine
        self._relay_client = relays
        self._reachable = reachable
        self._tried: weakref.WeakSet[Link] = weakref.WeakSet()
        # So far.
        self._requests: weakref.WeakKeyDictionary[SwarmConn, int] = weakref.WeakKeyDictionary()
        self._joined_attempts = 0

    async def run(self) -> None:
        """Try to upgrade each relayed link that a peer dialed, and join the attempts of others."""
        self._engine.host.serve(DCUTR, self._on_request)
        async with trio.open_nursery() as nursery:
            while True:
                for link in self._engine.links():
                    if not link.dialed and link not in self._tried and circuit_of(link.connection):
                        self._tried.add(link)
                        nursery.start_soon(self._upgrade, link)
                await trio.sleep(PUNCH_SEARCH_S)

    def _punchable_addresses(self) -> list[str]:
        """Return our observed endpoint, where a hole can be punched; nothing when relays see
        different endpoints.
        """
        seen = set(self._relay_client.observed_endpoints.values())
        return [f"/ip4/{ip}/tcp/{port}" for ip, port in seen] if len(seen) == 1 else []

    def _own_addresses(self) -> list[bytes]:
        """Return the addresses that we name to the other peer."""
        return [
            Multiaddr(address).to_bytes()
            for address in (self._reachable() + self._punchable_addresses())[-ADDRESSES_MAX:]
        ]

    # --- the peer that asks ---

    async def _upgrade(self, link: Link) -> None:
        for pause_s in RETRY_PAUSES_S:
            upgraded = False
            try:
                upgraded = await self._request_upgrade(link)
            except FAULTS as error:
                log.debug("no direct link: %r", error)
            except Exception:
                log.exception("a hole punch failed")
            self.failed += not upgraded
            with trio.move_on_after(0 if upgraded else pause_s):
                await link.done.wait()
            if upgraded or link.done.is_set():
                return

    async def _request_upgrade(self, link: Link) -> bool:
        """Try once to get a direct connection.

        The other peer then decides whether it becomes the link.
        """
        peer = link.connection.muxed_conn.peer_id
        with trio.fail_after(MESSAGE_S_MAX):
            stream = await open_stream(link.connection, DCUTR, MESSAGE_S_MAX)
            began = trio.current_time()
            await write_message(
                stream, HolePunch(type=HolePunch.CONNECT, ObsAddrs=self._own_addresses())
            )
            theirs = _dialable(
                list((await read_message(stream, HolePunch)).ObsAddrs), circuit_of(link.connection)
            )
            half_s = (trio.current_time() - began) / 2
        if await self._dial_directly(link, theirs):
            return True
        if not self._punchable_addresses():
            return False
        with trio.fail_after(MESSAGE_S_MAX):
            await write_message(stream, HolePunch(type=HolePunch.SYNC))
        await trio.sleep(min(half_s, 2.0))
        raw = await self._open_simultaneously(theirs, initiator=False)
        await stream.close()
        if raw is None:
            return False
        log.debug("a hole to %s is open", peer)
        self.upgraded += 1
        with suppress(*FAULTS):
            # as if the peer had dialed us; returns when the connection ends
            await self._engine.host.swarm.upgrade_inbound_raw_conn(raw, theirs[0])
        return True

    async def _dial_directly(self, link: Link, theirs: list[Multiaddr]) -> bool:
        """Dial the peer's addresses, in case it is reachable without a hole."""
        for address in theirs:
            try:
                with trio.fail_after(DIRECT_S_MAX):
                    raw = await dial_from(self._engine.tcp, address, 0)
                connection = await self._engine.host.swarm.upgrade_outbound_raw_conn(
                    raw, link.connection.muxed_conn.peer_id
                )
            except FAULTS:
                continue
            upgraded = not await self._engine.upgrade_link(link.peer, str(address), connection)
            self.upgraded += upgraded
            return upgraded
        return False

    # --- the peer that is asked ---

    async def _on_request(self, stream: NetStream, connection: SwarmConn) -> None:
        relay = circuit_of(connection)
        linked = any(link.connection is connection for link in self._engine.links())
        before = self._requests.get(connection, 0)
        if (
            not relay
            or not linked
            or before >= len(RETRY_PAUSES_S)
            or self._joined_attempts >= JOINED_ATTEMPTS_MAX
        ):
            return
        self._requests[connection] = before + 1
        with trio.fail_after(MESSAGE_S_MAX):
            theirs = _dialable(list((await read_message(stream, HolePunch)).ObsAddrs), relay)
            await write_message(
                stream, HolePunch(type=HolePunch.CONNECT, ObsAddrs=self._own_addresses())
            )
        with trio.fail_after(MESSAGE_S_MAX + ADDRESSES_MAX * DIRECT_S_MAX):
            answer = await read_message(stream, HolePunch)
        if answer.type != HolePunch.SYNC:
            return
        self._joined_attempts += 1
        try:
            upgraded = await self._punch(theirs, connection.muxed_conn.peer_id)
        finally:
            self._joined_attempts -= 1
        self.upgraded += upgraded
        self.failed += not upgraded

    async def _punch(self, theirs: list[Multiaddr], peer: ID) -> bool:
        raw = await self._open_simultaneously(theirs, initiator=True)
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

    # --- both ---

    async def _open_simultaneously(
        self, theirs: list[Multiaddr], *, initiator: bool
    ) -> RawConnection | None:
        """Dial the peer's addresses while it dials ours (TCP simultaneous open); None when no SYN
        got through.
        """
        found: list[RawConnection] = []

        async def dial(address: Multiaddr, others: trio.CancelScope) -> None:
            while True:
                try:
                    raw = await dial_from(
                        self._engine.tcp, address, self._relay_client.dial_port(), initiator
                    )
                except (OSError, ValueError):
                    await trio.sleep(RETRY_S)
                else:
                    found.append(raw)
                    others.cancel()
                    return

        with trio.move_on_after(PUNCH_S_MAX):
            async with trio.open_nursery() as nursery:
                for address in theirs:
                    nursery.start_soon(dial, address, nursery.cancel_scope)
        for raw in found[1:]:
            await raw.close()
        return found[0] if found else None


def _dialable(raw: list[bytes], relay: str) -> list[Multiaddr]:
    """Return the addresses that we may dial, of those that a peer names."""
    near = not is_global(relay.split("/")[2]) if relay else False
    named = [(one, endpoint(one)) for one in raw[:ADDRESSES_MAX]]
    return [
        Multiaddr(one)
        for one, where in named
        if where and ":" not in where[0] and (near or is_global(where[0]))
    ]
