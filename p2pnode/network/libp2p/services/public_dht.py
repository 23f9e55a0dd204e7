"""A client of the public IPFS (Amino) DHT, in which members publish their current relays.

A lookup is iterative: it queries the closest servers that it knows, several at a time, until the
`CLOSEST` nearest ones that respond have all been queried. An unresponsive server delays no other
query. The next lookup starts from those servers, so bootstrap peers are rarely contacted.

All servers are untrusted. Lookups are bounded in queries, time and memory, and only TCP addresses
with a global IPv4 address are dialed, so that no server can direct this node into its own network.

See the libp2p specifications kad-dht and dnsaddr, and Maymounkov and Mazières (2002).
"""

import logging
import re
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from hashlib import sha256

import dns.exception
import trio

from p2pnode._bundled.libp2p.kad_dht.pb.kademlia_pb2 import Message
from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.config.multiaddr import endpoint, packed
from p2pnode.config.public_network import DNSADDR, SERVER_ADDRESS
from p2pnode.network.libp2p.host.host import (
    FAULTS,
    SafeHost,
    connect,
    disconnect,
    read_message,
    temporary_stream,
    write_message,
)
from p2pnode.network.libp2p.links.dial_errors import describe_dial_error
from p2pnode.network.libp2p.services.dht_client import distance
from p2pnode.network.libp2p.services.dht_server import (
    KAD,
    PEER_ID_BYTES_MAX,
    KadLimits,
    decode_multiaddr,
)
from p2pnode.network.libp2p.services.relay_client import is_global
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.protocols.wire.quoting import quote

CLOSEST = 10  # Servers that store a record. IPFS uses 20, but renews only once a day.
PARALLEL_MAX = 6  # Concurrent queries (Kademlia's alpha).
QUERIES_MAX = 150  # Per lookup.
CANDIDATES_MAX = 200  # Servers that are known but not queried yet. The farthest are dropped.
REFERRALS_MAX = 20  # Servers that are read from one response (Kademlia's k).
SERVER_S_MAX = 5.0  # Per query, including the dial.
LOOKUP_S_MAX = 25.0
PROVIDERS_MAX = 64  # Members that are read from one response, and kept per lookup.
# Per peer. Servers list every transport, and keep a member's former relays for a day.
ADDRESSES_MAX = 32
PARSED_MAX = 512  # Distinct addresses of members per lookup. Parsing blocks the network thread.
DNS_S_MAX = 5.0
DNS_DEPTH_MAX = 3  # bootstrap.libp2p.io needs two levels.
DNS_RECORDS_MAX = 16  # Per name.

_MEMBER_ADDRESS = re.compile(rf"/ip4/(?P<ip>[\d.]+)/tcp/\d+(?:/p2p/\w+{CIRCUIT})?")
_LIMITS = KadLimits()

log = logging.getLogger(__name__)


def public_key_of(tag: str) -> bytes:
    """Return the swarm's key in the public DHT, as a SHA-256 multihash.

    `tag` depends on the swarm's random id, so the key can't be matched with a guessed name.
    """
    return b"\x12\x20" + sha256(b"p2pnode public dht" + tag.encode()).digest()


@dataclass(frozen=True, slots=True)
class Server:
    """A DHT server and one of its multiaddrs, without /p2p/."""

    peer: ID
    location: str

    @classmethod
    def parse(cls, address: str) -> Server:
        location, _, name = address.rpartition("/p2p/")
        return cls(ID.from_base58(name), location)

    @property
    def address(self) -> str:
        return f"{self.location}/p2p/{self.peer}"


@dataclass(slots=True)
class IterativeLookup:
    """The state of one lookup, without any I/O.

    Attributes:
        key: The key that is looked up.
        responded: The servers that have responded, closest first.
        members: The multiaddrs, without /p2p/, of each provider of the key.
        failure: Why the last failed query failed.
    """

    key: bytes
    responded: list[Server] = field(default_factory=list)
    members: dict[ID, list[str]] = field(default_factory=dict)
    failure: str = "no bootstrap peer has a TCP address"
    _candidates: list[Server] = field(default_factory=list)
    _queried: set[Server] = field(default_factory=set)
    _parsed: dict[bytes, str] = field(default_factory=dict)

    def add_servers(self, servers: Iterable[Server]) -> None:
        """Add servers that may be queried. A wrong address for a peer doesn't hide a right one."""
        candidates = {*self._candidates, *servers} - self._queried
        self._candidates = sorted(candidates, key=self._distance)[:CANDIDATES_MAX]

    def next_server(self) -> Server | None:
        """Return the server to query next, or None if no candidate can improve the result."""
        while self._candidates and len(self._queried) < QUERIES_MAX:
            if not self.is_among_closest(self._candidates[0]):
                break
            server = self._candidates.pop(0)
            if not self._has_responded(server.peer):
                self._queried.add(server)
                return server
        return None

    def is_among_closest(self, server: Server) -> bool:
        """Return True if fewer than `CLOSEST` closer servers have responded."""
        if len(self.responded) < CLOSEST:
            return True
        return self._distance(server) < self._distance(self.responded[CLOSEST - 1])

    def add_response(self, server: Server, response: Message) -> None:
        """Record the providers and the closer servers in a response."""
        if not self._has_responded(server.peer):
            self.responded = sorted([*self.responded, server], key=self._distance)
        self.add_servers(filter(None, map(_read_server, response.closerPeers[:REFERRALS_MAX])))
        for provider in response.providerPeers[:PROVIDERS_MAX]:
            peer = ID(bytes(provider.id[:PEER_ID_BYTES_MAX]))
            if peer in self.members or len(self.members) < PROVIDERS_MAX:
                usable = filter(None, map(self._parse, provider.addrs[:ADDRESSES_MAX]))
                addresses = [*self.members.get(peer, ()), *usable]
                self.members[peer] = list(dict.fromkeys(addresses))[:ADDRESSES_MAX]

    def _parse(self, raw: bytes) -> str:
        """Return a member's address as text, or an empty string if it must not be dialed."""
        has_room = len(self._parsed) < PARSED_MAX and len(raw) <= _LIMITS.address_bytes_max
        if raw not in self._parsed and has_room:
            match = _MEMBER_ADDRESS.fullmatch(decode_multiaddr(raw))
            self._parsed[raw] = match[0] if match and is_global(match["ip"]) else ""
        return self._parsed.get(raw, "")

    def _has_responded(self, peer: ID) -> bool:
        return any(server.peer == peer for server in self.responded)

    def _distance(self, server: Server) -> int:
        return distance(self.key, server.peer)


def _read_server(entry: Message.Peer) -> Server | None:
    peer = ID(bytes(entry.id[:PEER_ID_BYTES_MAX]))
    for target in map(endpoint, entry.addrs[:ADDRESSES_MAX]):
        if target is not None and ":" not in target[0] and is_global(target[0]):
            return Server(peer, f"/ip4/{target[0]}/tcp/{target[1]}")
    return None


class PublicDht:
    """Looks up a swarm's members, and announces this node.

    Args:
        bootstrap: Multiaddrs of the servers to start from. They may use /dnsaddr.
        tag: The swarm's tag.

    Attributes:
        servers: The servers that responded to the last lookup, closest first.
    """

    def __init__(self, bootstrap: Sequence[str], tag: str) -> None:
        self.servers: list[Server] = []
        self._bootstrap = bootstrap
        self._key = public_key_of(tag)

    async def find_members(self, host: SafeHost) -> dict[ID, list[str]]:
        """Return the addresses of all announced members. Raises `OSError` if no server responds."""
        lookup = IterativeLookup(self._key)
        with trio.move_on_after(LOOKUP_S_MAX):
            lookup.add_servers(self.servers[:CLOSEST])
            await self._iterate(host, lookup)
            if len(lookup.responded) < CLOSEST:
                async with trio.open_nursery() as nursery:
                    for address in self._bootstrap:
                        nursery.start_soon(_add_bootstrap_servers, lookup, address)
                await self._iterate(host, lookup)
        self.servers = lookup.responded
        if not self.servers:
            raise OSError(f"no server of the public network responds ({lookup.failure})")
        return lookup.members

    async def announce(self, host: SafeHost, addresses: Sequence[str]) -> int:
        """Publish this node's addresses at the closest servers. Return how many received them."""
        announcement = Message(type=Message.ADD_PROVIDER, key=self._key)
        announcement.providerPeers.add(id=host.get_id().to_bytes(), addrs=map(packed, addresses))
        received: list[Server] = []

        async def announce_at(server: Server) -> None:
            with suppress(*FAULTS):
                async with _kad_stream(host, server) as stream:
                    await write_message(stream, announcement)
                    await self._get_providers(stream)  # An announcement has no response.
                received.append(server)

        async with trio.open_nursery() as nursery:
            for server in self.servers[:CLOSEST]:
                nursery.start_soon(announce_at, server)
        return len(received)

    async def _iterate(self, host: SafeHost, lookup: IterativeLookup) -> None:
        pending: set[Server] = set()
        finished, completions = trio.open_memory_channel[Server](PARALLEL_MAX)

        async def query(server: Server) -> None:
            try:
                async with _kad_stream(host, server) as stream:
                    lookup.add_response(server, await self._get_providers(stream))
            except FAULTS as error:
                lookup.failure = f"{quote(server.location)}: {describe_dial_error(error)}"
            except Exception:
                log.exception("a DHT query failed")
            finished.send_nowait(server)

        async with trio.open_nursery() as nursery:
            while True:
                while len(pending) < PARALLEL_MAX and (server := lookup.next_server()):
                    pending.add(server)
                    nursery.start_soon(query, server)
                if len(pending) < PARALLEL_MAX and not any(map(lookup.is_among_closest, pending)):
                    break
                pending.remove(await completions.receive())
            nursery.cancel_scope.cancel()

    async def _get_providers(self, stream: NetStream) -> Message:
        await write_message(stream, Message(type=Message.GET_PROVIDERS, key=self._key))
        return await read_message(stream, Message, _LIMITS.answer_bytes_max)


@asynccontextmanager
async def _kad_stream(host: SafeHost, server: Server) -> AsyncIterator[NetStream]:
    """Yield a stream to `server` within `SERVER_S_MAX`, on an open connection if there is one."""
    with trio.fail_after(SERVER_S_MAX):
        existing = host.open_connection(server.peer)
        connection = existing or await connect(host, Multiaddr(server.location), server.peer)
        try:
            async with temporary_stream(connection, KAD, SERVER_S_MAX) as stream:
                yield stream
        finally:
            if existing is None:
                await disconnect(connection)


async def _add_bootstrap_servers(lookup: IterativeLookup, address: str) -> None:
    try:
        lookup.add_servers(map(Server.parse, await resolve_dnsaddr(address)))
    except dns.exception.DNSException as error:
        lookup.failure = f"{address.partition('/p2p/')[0]}: {type(error).__name__} in DNS"


async def resolve_dnsaddr(address: str, depth: int = DNS_DEPTH_MAX) -> list[str]:
    """Return the TCP addresses, with /p2p/, that `address` stands for.

    Raises:
        dns.exception.DNSException: The name in a /dnsaddr address can't be resolved.
    """
    if SERVER_ADDRESS.fullmatch(address):
        return [address]
    match = DNSADDR.fullmatch(address)
    if match is None or not depth:
        return []
    from dns.asyncresolver import resolve  # Slow to import, and most nodes never need it.

    answer = await resolve(f"_dnsaddr.{match['name']}", "TXT", lifetime=DNS_S_MAX)
    texts = (b"".join(record.strings).decode("ascii", "replace") for record in answer)
    entries = [
        text.removeprefix("dnsaddr=")
        for text in texts
        if text.startswith("dnsaddr=") and text.endswith(match["peer"] or "")
    ]
    resolved = []
    for entry in entries[:DNS_RECORDS_MAX]:
        with suppress(dns.exception.DNSException):  # The other entries may still work.
            resolved += await resolve_dnsaddr(entry, depth - 1)
    return resolved
