"""Stores provider records of the Kademlia DHT, so that members of a swarm find each other; for any
peer, within limits.

Owns the records, the answers to requests, and the encoding of both. Must never accept a record for
another peer than the one that the connection has proved, never dial, never keep or read more than
its limits allow.

Wire format: the libp2p specification kad-dht, protocol `/ipfs/kad/1.0.0`; the protobuf class is the
package's. The package's `KadDHT` isn't used: it reads messages of 4 MiB and waits for them without
a deadline, keeps records for any number of keys, fills the peer store with every address it hears,
and dials addresses that non-members name while it refreshes its table. This server stores no values
and builds no routing table: it names the servers that its own config names.
"""

from __future__ import annotations

import logging
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from hashlib import sha256
from itertools import islice

import trio
from libp2p.custom_types import TProtocol
from libp2p.exceptions import BaseLibp2pError
from libp2p.kad_dht.pb.kademlia_pb2 import Message
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError
from multiaddr.transforms import bytes_iter

from p2pnode.network.libp2p.host.host import (
    FAULTS,
    connect,
    disconnect,
    open_stream,
    read_message,
    shielded,
    write_message,
)
from p2pnode.network.libp2p.host.listener import address_groups
from p2pnode.network.libp2p.links.dialer import explain
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.wire.identity import peer_text

log = logging.getLogger(__name__)

KAD = TProtocol("/ipfs/kad/1.0.0")
PARTS_MAX = 8  # of an address; one through a relay has four
LABELS_MAX = 8  # of a DNS name
PEER_ID_BYTES_MAX = 64  # an Ed25519 key's id has 38, a hash of any other key 34


@dataclass(frozen=True, slots=True)
class KadLimits:
    """Limits of a server for each client, and of a client for each server's answers.

    Sizes are bytes, times are seconds.
    """

    # An announcement of eight addresses has 1 KiB; signed records, which we skip, a few.
    request_bytes_max: int = 16 * 1024
    # Twenty providers and twenty servers, each with addresses and a signed record.
    answer_bytes_max: int = 256 * 1024
    stream_s_max: float = 20.0  # one client's stream; ours sends two requests
    stream_messages_max: int = 16  # requests in one stream
    streams_max: int = 32  # at the same time; more are reset, as the specification says
    messages_per_s_max: float = 200.0  # all clients together: 3 % of a core at 0.13 ms each
    messages_burst: float = 200.0
    key_bytes_max: int = 80  # as the specification says
    records_max: int = 4096  # with eight addresses of 128 bytes each: 8 MB, measured
    # Providers under one key; a node that finds twenty of them hears of the others by gossip.
    key_records_max: int = 64
    # From one IPv4 address or IPv6 /64; a new record replaces its oldest.
    network_records_max: int = 64
    # p2pnode renews every five minutes; older records mostly name dead peers (IPFS: 48 h).
    record_s: float = 3600.0
    addresses_max: int = 8  # of one provider
    address_bytes_max: int = 128
    answer_providers_max: int = 20  # as the specification says (k)


@dataclass(frozen=True, slots=True)
class ProviderRecord:
    """Peer with its own addresses (binary multiaddrs)."""

    peer: ID
    addresses: tuple[bytes, ...]


@dataclass(slots=True)
class StoredRecord:
    """A provider record, the client network that it came from, and when it expires."""

    provider: ProviderRecord
    network: str
    expires_at: float


class Providers:
    """The stored records by key, bounded by `KadLimits`. Times come from the caller."""

    def __init__(self, limits: KadLimits, rng: random.Random) -> None:
        self._limits = limits
        self._rng = rng
        self._records: dict[tuple[bytes, ID], StoredRecord] = {}  # the oldest first
        self._peers_by_key: dict[bytes, set[ID]] = {}
        self._network_counts = Counter[str]()

    def add(self, key: bytes, provider: ProviderRecord, network: str, now: float) -> bool:
        """Store or renew a record. Returns False when there is no room."""
        self._forget_old(now)
        self._remove((key, provider.peer))
        if self._network_counts[network] >= self._limits.network_records_max:
            self._remove(
                next(where for where, record in self._records.items() if record.network == network)
            )
        elif len(self._records) >= self._limits.records_max:
            return False
        if len(self._peers_by_key.get(key, ())) >= self._limits.key_records_max:
            return False
        self._records[key, provider.peer] = StoredRecord(
            provider, network, now + self._limits.record_s
        )
        self._peers_by_key.setdefault(key, set()).add(provider.peer)
        self._network_counts[network] += 1
        return True

    def get(self, key: bytes, now: float) -> list[ProviderRecord]:
        """Return some providers under `key`, in random order, so that clients together find all of
        them.
        """
        self._forget_old(now)
        there = sorted(self._peers_by_key.get(key, ()), key=ID.to_bytes)
        some = self._rng.sample(there, min(len(there), self._limits.answer_providers_max))
        return [self._records[key, peer].provider for peer in some]

    def _forget_old(self, now: float) -> None:
        """Remove expired records. All live equally long, so the first in the table expire first."""
        while self._records and next(iter(self._records.values())).expires_at <= now:
            self._remove(next(iter(self._records)))

    def _remove(self, where: tuple[bytes, ID]) -> None:
        record = self._records.pop(where, None)
        if record is None:
            return
        key, peer = where
        self._peers_by_key[key].discard(peer)
        if not self._peers_by_key[key]:
            del self._peers_by_key[key]
        self._network_counts[record.network] -= 1
        if not self._network_counts[record.network]:
            del self._network_counts[record.network]


class DhtServer:
    """Answers DHT requests. `servers`: other servers, named to every client."""

    def __init__(
        self, limits: KadLimits, servers: Sequence[ProviderRecord], rng: random.Random
    ) -> None:
        self.limits = limits
        self.providers = Providers(limits, rng)
        self.refused = 0  # streams and messages above the limits
        self._servers = tuple(servers)
        self._streams = 0
        self._messages = TokenBucket(limits.messages_per_s_max, limits.messages_burst)

    async def serve(self, stream: NetStream, connection: SwarmConn) -> None:
        """Answer the requests of one stream until it ends.

        Raises FAULTS; the stream must then be reset.
        """
        if self._streams >= self.limits.streams_max:
            self.refused += 1
            raise ValueError("too many streams")
        self._streams += 1
        try:
            with trio.fail_after(self.limits.stream_s_max):
                await self._answer_all(stream, connection.muxed_conn.peer_id)
        finally:
            self._streams -= 1

    async def _answer_all(self, stream: NetStream, client: ID) -> None:
        remote = stream.get_remote_address()
        network = address_groups(remote[0])[0] if remote else "relayed"
        for _ in range(self.limits.stream_messages_max):
            try:
                request = await read_message(stream, Message, self.limits.request_bytes_max)
            except BaseLibp2pError:
                # The client is done, or sent no valid message: the stream is closed either way.
                return
            if not self._messages.take(trio.current_time()):
                self.refused += 1
                raise ValueError("too many messages")
            answer = self.answer(request, client, network, trio.current_time())
            if answer is not None:
                await write_message(stream, answer)

    def answer(self, request: Message, client: ID, network: str, now: float) -> Message | None:
        """Return the answer to a request; None if it gets none.

        Raises ValueError when the request is invalid.
        """
        key = bytes(request.key)
        match request.type:
            case Message.PING:
                return Message(type=Message.PING)
            case Message.FIND_NODE:
                return self._with_peers(Message(type=Message.FIND_NODE), ())
            case Message.GET_PROVIDERS if 0 < len(key) <= self.limits.key_bytes_max:
                return self._with_peers(
                    Message(type=Message.GET_PROVIDERS, key=key), self.providers.get(key, now)
                )
            case Message.ADD_PROVIDER if 0 < len(key) <= self.limits.key_bytes_max:
                ourselves = [
                    peer for peer in request.providerPeers if peer.id == client.to_bytes()
                ]  # it may announce only itself
                for provider in valid_peers(ourselves[:1], self.limits):
                    if any(map(multiaddr_text, provider.addresses)):
                        self.refused += not self.providers.add(key, provider, network, now)
                return None
        raise ValueError("a message that this helper doesn't serve")

    def _with_peers(self, answer: Message, providers: Sequence[ProviderRecord]) -> Message:
        for field, named in (
            (answer.providerPeers, providers),
            (answer.closerPeers, self._servers),
        ):
            for one in named:
                field.add(
                    id=one.peer.to_bytes(), addrs=one.addresses, connection=Message.CAN_CONNECT
                )
        return answer


def valid_peers(peers: Sequence[Message.Peer], limits: KadLimits) -> list[ProviderRecord]:
    """Return the valid peers of a message: a limited number, each with a limited number of
    addresses, which aren't read yet.
    """
    found = []
    for peer in peers[: limits.answer_providers_max]:
        addresses = [
            bytes(raw)
            for raw in peer.addrs[: limits.addresses_max]
            if 0 < len(raw) <= limits.address_bytes_max
        ]
        if 0 < len(peer.id) <= PEER_ID_BYTES_MAX:
            found.append(ProviderRecord(ID(bytes(peer.id)), tuple(addresses)))
    return found


def multiaddr_text(raw: bytes) -> str:
    """Return a binary multiaddr as text; '' when it is invalid, or longer to read than any address
    of our peers.
    """
    try:
        parts = list(islice(bytes_iter(raw), PARTS_MAX + 1))
        names = b".".join(
            value for _, protocol, _, value in parts if protocol.name.startswith("dns")
        )
        simple = len(parts) <= PARTS_MAX and names.isascii() and names.count(b".") < LABELS_MAX
        return str(Multiaddr(raw)) if simple else ""
    except Exception:  # py-multiaddr raises many kinds
        return ""


# --- dht client -----------------------------------------------------------------------------------
# Finds distant members through public helpers: announces this node in the Kademlia DHT, and looks
# up the others.
#
# Owns the lookup: the servers it asks, their order, the deadlines, and the checks of their answers.
# Must never ask servers other than the configured helpers and a limited number of servers that
# those name; never keep their answers; never reveal the swarm's name or its rendezvous except as a
# hash.
#
# A node announces itself as provider of a key and asks for the other providers, both in one stream.
# Helpers are p2pnode's own (`relay = true`, `dht.py`) or any server of libp2p's DHT. Source: the
# libp2p specification kad-dht; Maymounkov and Mazières 2002.


PARALLEL_MAX = 3  # servers asked at the same time (Kademlia's alpha)
# Servers asked in one lookup: enough to get to the closest of some ten thousand, three at a time.
SERVERS_MAX = 12
# Servers named to us and not asked yet, in one lookup; the farthest are dropped.
CANDIDATES_MAX = 64
SERVER_S_MAX = 10.0  # for one server, dial included
LOOKUP_S_MAX = 30.0  # for the whole lookup
FOUND_MAX = 64  # addresses that one lookup returns; discovery uses no more
DIALS_MAX = 3  # addresses of one server that are tried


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


class Dht:
    """Looks up members, and serves the DHT if `serves`.

    `helpers`: multiaddrs with /p2p/; `addresses`: returns ours.
    """

    def __init__(
        self,
        engine: Engine,
        helpers: Sequence[str],
        addresses: Callable[[], Sequence[str]],
        *,
        serves: bool,
    ) -> None:
        self.limits = KadLimits()
        self._engine = engine
        self._addresses = addresses
        self._id = ID.from_base58(peer_text(engine.peer))
        self._helpers = _group_by_peer(helpers)
        self.server = DhtServer(self.limits, self._helpers, random.Random()) if serves else None

    async def run(self) -> None:
        """Have the host answer requests, if this node serves."""
        if self.server is not None:
            self._engine.host.serve(KAD, self.server.serve, listed=True)

    async def meet(self, rendezvous: bytes) -> tuple[str, ...]:
        """Announce us under `rendezvous`, and return the others' multiaddrs, with /p2p/.

        Raises OSError if no helper answers.
        """
        lookup = Lookup(dht_key(rendezvous), self._helpers, self._id)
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
            raise OSError(
                f"no helper answers ({'; '.join(lookup.failures[:3]) or 'none is named'})"
            )
        return tuple(lookup.addresses)[:FOUND_MAX]

    async def _ask_server(self, lookup: Lookup, server: ProviderRecord) -> None:
        """Announce us and ask for providers at one server, at the first of its addresses that
        answers.
        """
        where = [address for address in map(multiaddr_text, server.addresses) if address][
            :DIALS_MAX
        ]
        for address in where:
            try:
                with trio.fail_after(SERVER_S_MAX / len(where)):
                    async with self._connect(Multiaddr(address), server.peer) as connection:
                        lookup.add_answer(await self._ask(connection, lookup.key), self.limits)
                return
            except FAULTS as error:
                lookup.failures.append(f"{str(server.peer)[-8:]}: {explain(error)}")
            except Exception:
                log.exception("a question to a helper failed")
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

    def __init__(self, key: bytes, helpers: Iterable[ProviderRecord], us: ID) -> None:
        self.key = key
        self._us = us
        self.answered = 0
        self.failures: list[str] = []
        self.addresses: dict[str, None] = {}
        self._helpers = [helper for helper in helpers if helper.peer != us][:SERVERS_MAX]
        self._candidates: dict[ID, ProviderRecord] = {}
        self._asked: set[ID] = set()

    def next(self) -> list[ProviderRecord]:
        """Return the servers to ask now: first the helpers, then the closest candidates; none when
        the lookup is over.
        """
        batch = self._helpers[:PARALLEL_MAX]
        self._helpers = self._helpers[PARALLEL_MAX:]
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
            if address := multiaddr_text(raw):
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
