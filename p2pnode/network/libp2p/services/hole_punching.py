"""TODO."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable
from contextlib import suppress

import trio
from libp2p.custom_types import TProtocol
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch
from multiaddr import Multiaddr

from p2pnode.config.multiaddr import endpoint
from p2pnode.network.libp2p.host.host import (
    FAULTS,
    circuit_address,
    open_stream,
    read_message,
    write_message,
)
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.links.link import PeerLink
from p2pnode.network.libp2p.services.relay_client import (
    RelayClient,
    dial_from,
    is_global,
)
from p2pnode.protocols.wire.identity import peer_from_text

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

log = logging.getLogger(__name__)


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
        self._tried: weakref.WeakSet[PeerLink] = weakref.WeakSet()
        # So far.
        self._requests: weakref.WeakKeyDictionary[SwarmConn, int] = weakref.WeakKeyDictionary()
        self._joined_attempts = 0

    async def run(self) -> None:
        """Try to upgrade each relayed link that a peer dialed, and join the attempts of others."""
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

    async def _upgrade(self, link: PeerLink) -> None:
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

    async def _request_upgrade(self, link: PeerLink) -> bool:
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
                list((await read_message(stream, HolePunch)).ObsAddrs),
                circuit_address(link.connection),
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

    async def _dial_directly(self, link: PeerLink, theirs: list[Multiaddr]) -> bool:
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
        relay = circuit_address(connection)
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
