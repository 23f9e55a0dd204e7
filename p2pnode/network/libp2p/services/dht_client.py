"""TODO."""

from __future__ import annotations

import logging
import random
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from hashlib import sha256

import trio
from libp2p.kad_dht.pb.kademlia_pb2 import Message
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.peer.id import ID
from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from p2pnode.network.libp2p.host.host import (
    FAULTS,
    connect,
    disconnect,
    open_stream,
    read_message,
    shielded,
    write_message,
)
from p2pnode.network.libp2p.links.dial_errors import describe_dial_error
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.services.dht_server import (
    KAD,
    DhtServer,
    KadLimits,
    ProviderRecord,
    decode_multiaddr,
    valid_peers,
)
from p2pnode.protocols.wire.identity import peer_text

PARALLEL_MAX = 3  # servers asked at the same time (Kademlia's alpha)
# Servers asked in one lookup: enough to get to the closest of some ten thousand, three at a time.
SERVERS_MAX = 12
# Servers named to us and not asked yet, in one lookup; the farthest are dropped.
CANDIDATES_MAX = 64
SERVER_S_MAX = 10.0  # for one server, dial included
LOOKUP_S_MAX = 30.0  # for the whole lookup
FOUND_MAX = 64  # addresses that one lookup returns; discovery uses no more
DIALS_MAX = 3  # addresses of one server that are tried

log = logging.getLogger(__name__)


def dht_key(rendezvous: bytes) -> bytes:
    """Return the DHT key of a swarm: a SHA-256 multihash made from its 20-byte rendezvous."""
    return b"\x12\x20" + sha256(b"p2pnode dht" + rendezvous).digest()


def distance(key: bytes, peer: ID) -> int:
    """Return Kademlia's distance between a server and a key: the XOR of their hashes, as a
    number.
    """
    return int.from_bytes(sha256(key).digest(), "big") ^ int.from_bytes(
        sha256(peer.to_bytes()).digest(), "big"
    )


class DhtClient:
    """Looks up members, and serves the DHT if `serves`.

    `relays`: multiaddrs with /p2p/; `addresses`: returns ours.
    """

    def __init__(
        self,
        engine: Engine,
        relays: Sequence[str],
        addresses: Callable[[], Sequence[str]],
        *,
        serves: bool,
    ) -> None:
        self.limits = KadLimits()
        self._engine = engine
        self._addresses = addresses
        self._id = ID.from_base58(peer_text(engine.peer))
        self._relays = _group_by_peer(relays)
        self.server = DhtServer(self.limits, self._relays, random.Random()) if serves else None

    async def run(self) -> None:
        """Have the host answer requests, if this node serves."""
        if self.server is not None:
            self._engine.host.serve(KAD, self.server.serve, listed=True)

    async def meet(self, rendezvous: bytes) -> tuple[str, ...]:
        """Announce us under `rendezvous`, and return the others' multiaddrs, with /p2p/.

        Raises OSError if no relay answers.
        """
        lookup = Lookup(dht_key(rendezvous), self._relays, self._id)
        with trio.move_on_after(LOOKUP_S_MAX):
            while servers := lookup.next():
                async with trio.open_nursery() as nursery:
                    for server in servers:
                        nursery.start_soon(self._ask_server, lookup, server)
        if self.server is not None:
            lookup.add_providers(self.server.providers.get(lookup.key, trio.current_time()))
            self.server.providers.add(
                lookup.key, self._ourselves(), "ourselves", trio.current_time()
            )
        elif not lookup.answered:
            raise OSError(f"no relay answers ({'; '.join(lookup.failures[:3]) or 'none is named'})")
        return tuple(lookup.addresses)[:FOUND_MAX]

    async def _ask_server(self, lookup: Lookup, server: ProviderRecord) -> None:
        """Announce us and ask for providers at one server, at the first of its addresses that
        answers.
        """
        where = [address for address in map(decode_multiaddr, server.addresses) if address][
            :DIALS_MAX
        ]
        for address in where:
            try:
                with trio.fail_after(SERVER_S_MAX / len(where)):
                    async with self._connect(Multiaddr(address), server.peer) as connection:
                        lookup.add_answer(await self._ask(connection, lookup.key), self.limits)
                return
            except FAULTS as error:
                lookup.failures.append(f"{str(server.peer)[-8:]}: {describe_dial_error(error)}")
            except Exception:
                log.exception("a question to a relay failed")
                lookup.failures.append(f"{str(server.peer)[-8:]}: internal error")

    async def _ask(self, connection: SwarmConn, key: bytes) -> Message:
        stream = await open_stream(connection, KAD, SERVER_S_MAX)
        try:
            ours = self._ourselves()
            if ours.addresses:
                announcement = Message(type=Message.ADD_PROVIDER, key=key)
                announcement.providerPeers.add(id=ours.peer.to_bytes(), addrs=ours.addresses)
                await write_message(stream, announcement)
            await write_message(stream, Message(type=Message.GET_PROVIDERS, key=key))
            for _ in range(2):  # some servers echo the announcement first
                answer = await read_message(stream, Message, self.limits.answer_bytes_max)
                if answer.type == Message.GET_PROVIDERS:
                    return answer
            raise ValueError("an answer to another question")
        finally:
            with shielded(), suppress(*FAULTS):
                await stream.reset()

    def _ourselves(self) -> ProviderRecord:
        raws = [
            raw
            for address in self._addresses()
            if 0 < len(raw := _encode_address(address)) <= self.limits.address_bytes_max
        ]
        return ProviderRecord(self._id, tuple(raws[: self.limits.addresses_max]))

    @asynccontextmanager
    async def _connect(self, address: Multiaddr, peer: ID) -> AsyncIterator[SwarmConn]:
        """Yield a connection to the peer: an existing one, whatever its purpose, or else a new one
        for this request only.
        """
        connections = self._engine.host.swarm.get_connections(peer)
        existing = [one for one in connections if isinstance(one, SwarmConn) and not one.is_closed]
        connection = existing[0] if existing else await connect(self._engine.host, address, peer)
        try:
            with self._engine.connections.hold(connection):
                yield connection
        finally:
            if not existing:
                await disconnect(connection)


class Lookup:
    """The state of one lookup: which servers to ask next, and the providers found.

    `us` is neither asked nor returned.
    """

    def __init__(self, key: bytes, relays: Iterable[ProviderRecord], us: ID) -> None:
        self.key = key
        self._us = us
        self.answered = 0
        self.failures: list[str] = []
        self.addresses: dict[str, None] = {}
        self._relays = [relay for relay in relays if relay.peer != us][:SERVERS_MAX]
        self._candidates: dict[ID, ProviderRecord] = {}
        self._asked: set[ID] = set()

    def next(self) -> list[ProviderRecord]:
        """Return the servers to ask now: first the relays, then the closest candidates; none when
        the lookup is over.
        """
        batch = self._relays[:PARALLEL_MAX]
        self._relays = self._relays[PARALLEL_MAX:]
        if not batch and len(self._asked) < SERVERS_MAX:
            closest = sorted(self._candidates, key=lambda peer: distance(self.key, peer))
            batch = [self._candidates.pop(peer) for peer in closest[:PARALLEL_MAX]]
        self._asked.update(server.peer for server in batch)
        return batch

    def add_answer(self, answer: Message, limits: KadLimits) -> None:
        """Take providers and closer servers from a server's answer."""
        self.answered += 1
        self.add_providers(valid_peers(answer.providerPeers, limits))
        for server in valid_peers(answer.closerPeers, limits):
            if server.peer != self._us and server.peer not in self._asked and server.addresses:
                self._candidates.setdefault(server.peer, server)
        while len(self._candidates) > CANDIDATES_MAX:
            del self._candidates[max(self._candidates, key=lambda peer: distance(self.key, peer))]

    def add_providers(self, providers: Iterable[ProviderRecord]) -> None:
        """Add the addresses of providers to the result."""
        named = [
            (provider.peer, raw)
            for provider in providers
            if provider.peer != self._us
            for raw in provider.addresses
        ]
        for peer, raw in named[: FOUND_MAX - len(self.addresses)]:
            if address := decode_multiaddr(raw):
                self.addresses[f"{address.removesuffix(f'/p2p/{peer}')}/p2p/{peer}"] = None


def _group_by_peer(addresses: Sequence[str]) -> list[ProviderRecord]:
    """Return multiaddrs with /p2p/ as one record for each peer."""
    found: dict[str, list[bytes]] = {}
    for address in addresses:
        where, _, name = address.rpartition("/p2p/")
        if raw := _encode_address(where):
            found.setdefault(name, []).append(raw)
    return [ProviderRecord(ID.from_base58(name), tuple(raws)) for name, raws in found.items()]


def _encode_address(address: str) -> bytes:
    """Return a multiaddr in binary, without the /p2p/ part at its end; b'' when it is invalid."""
    where, mark, _ = address.rpartition("/p2p/")
    try:
        raw: bytes = Multiaddr(
            where if mark and not address.endswith("/p2p-circuit") else address
        ).to_bytes()
    except (MultiaddrError, ValueError):
        return b""
    return raw
