"""Find distant members through the Kademlia DHT.

A node announces itself as a provider of the swarm's key and requests the other providers, both on
one stream. The key is a hash, so it reveals neither the swarm's name nor its rendezvous key.

A lookup queries the configured relays, and a bounded number of servers that they refer to. These
can be p2pnode relays (`dht_server.py`) or any libp2p DHT server. No state is kept between lookups.

See the libp2p specification kad-dht, and Maymounkov and Mazières (2002).
"""

import logging
import random
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from hashlib import sha256

import trio

from p2pnode._bundled.libp2p.kad_dht.pb.kademlia_pb2 import Message
from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode._bundled.multiaddr.exceptions import Error as MultiaddrError
from p2pnode.network.libp2p.host.host import (
    FAULTS,
    connect,
    disconnect,
    read_message,
    temporary_stream,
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
from p2pnode.protocols.wire.limits import ADDRESSES_MAX

PARALLEL_MAX = 3  # Concurrent queries (Kademlia's alpha).
# Servers per lookup: enough to reach the closest of about 10,000, three at a time.
SERVERS_MAX = 12
# Servers that are known but not queried yet. The farthest are dropped.
CANDIDATES_MAX = 64
SERVER_S_MAX = 10.0  # Per server, including the dial.
LOOKUP_S_MAX = 30.0
FOUND_MAX = 64  # Addresses per lookup. Discovery uses no more.
DIALS_MAX = 3  # Addresses that are tried per server.

log = logging.getLogger(__name__)


def dht_key(rendezvous: bytes) -> bytes:
    """Return a swarm's DHT key: a SHA-256 multihash of its rendezvous key."""
    return b"\x12\x20" + sha256(b"p2pnode dht" + rendezvous).digest()


def distance(key: bytes, peer: ID) -> int:
    """Return the Kademlia distance between a key and a server: the XOR of their hashes."""
    key_hash = int.from_bytes(sha256(key).digest(), "big")
    peer_hash = int.from_bytes(sha256(peer.to_bytes()).digest(), "big")
    return key_hash ^ peer_hash


class DhtClient:
    """Announces this node in the DHT and looks up other members.

    Args:
        engine: The engine whose host is used.
        relays: Multiaddrs, with /p2p/, of the servers to start from.
        addresses: Returns this node's current addresses.
        serves: Whether to run a `DhtServer` too.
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
        """Register the server's stream handler, if this node has a server."""
        if self.server is not None:
            self._engine.host.serve(KAD, self.server.serve, listed=True)

    async def meet(self, rendezvous: bytes) -> tuple[str, ...]:
        """See `Transport.meet`."""
        lookup = Lookup(dht_key(rendezvous), self._relays, self._id)
        with trio.move_on_after(LOOKUP_S_MAX):
            while servers := lookup.next():
                async with trio.open_nursery() as nursery:
                    for server in servers:
                        nursery.start_soon(self._query_server, lookup, server)
        if self.server is not None:
            lookup.add_providers(self.server.providers.get(lookup.key, trio.current_time()))
            self.server.providers.add(
                lookup.key, self._own_record(), "ourselves", trio.current_time()
            )
        elif not lookup.answered:
            failures = "; ".join(lookup.failures[:3]) or "none is configured"
            raise OSError(f"no relay answers ({failures})")
        return tuple(lookup.addresses)[:FOUND_MAX]

    async def _query_server(self, lookup: Lookup, server: ProviderRecord) -> None:
        """Query one server at the first of its addresses that responds."""
        decoded = map(decode_multiaddr, server.addresses)
        addresses = [address for address in decoded if address][:DIALS_MAX]
        for address in addresses:
            try:
                with trio.fail_after(SERVER_S_MAX / len(addresses)):
                    async with self._connect(Multiaddr(address), server.peer) as connection:
                        lookup.add_answer(await self._query(connection, lookup.key), self.limits)
                return
            except FAULTS as error:
                lookup.failures.append(f"{str(server.peer)[-8:]}: {describe_dial_error(error)}")
            except Exception:
                log.exception("a DHT query failed")
                lookup.failures.append(f"{str(server.peer)[-8:]}: internal error")

    async def _query(self, connection: SwarmConn, key: bytes) -> Message:
        async with temporary_stream(connection, KAD, SERVER_S_MAX) as stream:
            own_record = self._own_record()
            if own_record.addresses:
                announcement = Message(type=Message.ADD_PROVIDER, key=key)
                announcement.providerPeers.add(
                    id=own_record.peer.to_bytes(), addrs=own_record.addresses
                )
                await write_message(stream, announcement)
            await write_message(stream, Message(type=Message.GET_PROVIDERS, key=key))
            for _ in range(2):  # Some servers echo the announcement first.
                answer = await read_message(stream, Message, self.limits.answer_bytes_max)
                if answer.type == Message.GET_PROVIDERS:
                    return answer
            raise ValueError("unexpected response type")

    def _own_record(self) -> ProviderRecord:
        encoded = map(_encode_address, self._addresses())
        valid = [
            address for address in encoded if 0 < len(address) <= self.limits.address_bytes_max
        ]
        return ProviderRecord(self._id, tuple(valid[:ADDRESSES_MAX]))

    @asynccontextmanager
    async def _connect(self, address: Multiaddr, peer: ID) -> AsyncIterator[SwarmConn]:
        """Yield any open connection to `peer`, or else a temporary one."""
        existing = self._engine.host.open_connection(peer)
        connection = existing or await connect(self._engine.host, address, peer)
        try:
            with self._engine.connections.hold(connection):
                yield connection
        finally:
            if not existing:
                await disconnect(connection)


class Lookup:
    """The state of one lookup: the servers to query, and the providers found so far.

    `local_peer` is neither queried nor returned.
    """

    def __init__(self, key: bytes, relays: Iterable[ProviderRecord], local_peer: ID) -> None:
        self.key = key
        self._local_peer = local_peer
        self.answered = 0
        self.failures: list[str] = []
        self.addresses: dict[str, None] = {}
        self._relays = [relay for relay in relays if relay.peer != local_peer][:SERVERS_MAX]
        self._candidates: dict[ID, ProviderRecord] = {}
        self._asked: set[ID] = set()

    def next(self) -> list[ProviderRecord]:
        """Return the next servers to query: first the relays, then the closest candidates.

        An empty list ends the lookup.
        """
        batch = self._relays[:PARALLEL_MAX]
        self._relays = self._relays[PARALLEL_MAX:]
        if not batch and len(self._asked) < SERVERS_MAX:
            closest = sorted(self._candidates, key=lambda peer: distance(self.key, peer))
            batch = [self._candidates.pop(peer) for peer in closest[:PARALLEL_MAX]]
        self._asked.update(server.peer for server in batch)
        return batch

    def add_answer(self, answer: Message, limits: KadLimits) -> None:
        """Add the providers and the closer servers from a response."""
        self.answered += 1
        self.add_providers(valid_peers(answer.providerPeers, limits))
        for server in valid_peers(answer.closerPeers, limits):
            if (
                server.peer != self._local_peer
                and server.peer not in self._asked
                and server.addresses
            ):
                self._candidates.setdefault(server.peer, server)
        while len(self._candidates) > CANDIDATES_MAX:
            del self._candidates[max(self._candidates, key=lambda peer: distance(self.key, peer))]

    def add_providers(self, providers: Iterable[ProviderRecord]) -> None:
        """Add the addresses of providers to the result."""
        entries = [
            (provider.peer, raw)
            for provider in providers
            if provider.peer != self._local_peer
            for raw in provider.addresses
        ]
        for peer, raw in entries[: FOUND_MAX - len(self.addresses)]:
            if address := decode_multiaddr(raw):
                suffix = f"/p2p/{peer}"
                self.addresses[address.removesuffix(suffix) + suffix] = None


def _group_by_peer(addresses: Sequence[str]) -> list[ProviderRecord]:
    """Group multiaddrs with /p2p/ into one record per peer."""
    grouped: dict[str, list[bytes]] = {}
    for address in addresses:
        location, _, name = address.rpartition("/p2p/")
        if raw := _encode_address(location):
            grouped.setdefault(name, []).append(raw)
    return [
        ProviderRecord(ID.from_base58(name), tuple(encoded)) for name, encoded in grouped.items()
    ]


def _encode_address(address: str) -> bytes:
    """Encode a multiaddr without its trailing /p2p/ part. Return no bytes if it is invalid."""
    location, separator, _ = address.rpartition("/p2p/")
    if separator and not address.endswith("/p2p-circuit"):
        address = location
    try:
        encoded: bytes = Multiaddr(address).to_bytes()
    except MultiaddrError, ValueError:
        return b""
    return encoded
