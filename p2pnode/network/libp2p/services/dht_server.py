"""A minimal Kademlia DHT server that stores provider records for any peer, within limits.

A client may only announce itself. The server never dials, stores no values and has no routing
table: it only refers clients to the relays in its own settings.

The wire format is libp2p's kad-dht, `/ipfs/kad/1.0.0`. py-libp2p's `KadDHT` is not used, because it
reads 4 MiB messages without a deadline, keeps records for any number of keys, stores every address
that it sees, and dials addresses supplied by non-members.
"""

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice

import trio

from p2pnode._bundled.libp2p.custom_types import TProtocol
from p2pnode._bundled.libp2p.exceptions import BaseLibp2pError
from p2pnode._bundled.libp2p.kad_dht.pb.kademlia_pb2 import Message
from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode._bundled.multiaddr.transforms import bytes_iter
from p2pnode.network.libp2p.host.host import read_message, write_message
from p2pnode.network.libp2p.host.inbound import address_groups
from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.wire.limits import ADDRESSES_MAX

KAD = TProtocol("/ipfs/kad/1.0.0")
PARTS_MAX = 8  # Components of an address. A relayed address has four.
LABELS_MAX = 8  # Labels of a DNS name.
PEER_ID_BYTES_MAX = 64  # An Ed25519 peer id has 38 bytes, and a hashed one has 34.


@dataclass(frozen=True, slots=True, kw_only=True)
class KadLimits:
    """Limits on DHT requests and responses. Sizes are in bytes and times in seconds."""

    # An announcement of eight addresses has 1 KiB, or a few with signed records.
    request_bytes_max: int = 16 * 1024
    # Twenty providers and twenty servers, each with addresses and a signed record.
    answer_bytes_max: int = 256 * 1024
    stream_s_max: float = 20.0  # Per stream. p2pnode sends two requests.
    stream_messages_max: int = 16  # Requests per stream.
    streams_max: int = 32  # Concurrent streams. Further ones are reset, as specified.
    messages_per_s_max: float = 200.0  # For all clients: 3% of a core, at 0.13 ms each.
    messages_burst: float = 200.0
    key_bytes_max: int = 80  # From the specification.
    records_max: int = 4096  # Measured: 8 MB with eight 128-byte addresses each.
    # Providers per key. A node that finds twenty learns of the others through gossip.
    key_records_max: int = 64
    # Per IPv4 address or IPv6 /64. A new record replaces that network's oldest.
    network_records_max: int = 64
    # p2pnode renews every five minutes, so older records mostly name dead peers. IPFS uses 48 h.
    record_s: float = 3600.0
    address_bytes_max: int = 128
    answer_providers_max: int = 20  # Kademlia's k, from the specification.


@dataclass(frozen=True, slots=True)
class ProviderRecord:
    """A peer and its addresses, as binary multiaddrs."""

    peer: ID
    addresses: tuple[bytes, ...]


@dataclass(slots=True)
class StoredRecord:
    """A provider record with the client's network and its expiry time."""

    provider: ProviderRecord
    network: str
    expires_at: float


class Providers:
    """A bounded table of provider records. The caller supplies the time."""

    def __init__(self, limits: KadLimits, rng: random.Random) -> None:
        self._limits = limits
        self._rng = rng
        self._records: dict[tuple[bytes, ID], StoredRecord] = {}  # Oldest first.
        self._peers_by_key: dict[bytes, set[ID]] = {}
        self._network_counts = Counter[str]()

    def add(self, key: bytes, provider: ProviderRecord, network: str, now: float) -> bool:
        """Store or renew a record. Return False if there is no room."""
        self._drop_expired(now)
        self._remove((key, provider.peer))
        if self._network_counts[network] >= self._limits.network_records_max:
            self._remove(
                next(
                    record_key
                    for record_key, record in self._records.items()
                    if record.network == network
                )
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
        """Return a random sample of the providers of `key`, so that clients together find all."""
        self._drop_expired(now)
        peers = sorted(self._peers_by_key.get(key, ()), key=ID.to_bytes)
        sample = self._rng.sample(peers, min(len(peers), self._limits.answer_providers_max))
        return [self._records[key, peer].provider for peer in sample]

    def _drop_expired(self, now: float) -> None:
        """Remove expired records. All have the same lifetime, so the oldest expire first."""
        while self._records and next(iter(self._records.values())).expires_at <= now:
            self._remove(next(iter(self._records)))

    def _remove(self, record_key: tuple[bytes, ID]) -> None:
        record = self._records.pop(record_key, None)
        if record is None:
            return
        key, peer = record_key
        self._peers_by_key[key].discard(peer)
        if not self._peers_by_key[key]:
            del self._peers_by_key[key]
        self._network_counts[record.network] -= 1
        if not self._network_counts[record.network]:
            del self._network_counts[record.network]


class DhtServer:
    """Answers DHT requests.

    Args:
        limits: The limits for clients.
        servers: Other servers, which every response refers to.
        rng: Chooses the providers in a response.
    """

    def __init__(
        self, limits: KadLimits, servers: Sequence[ProviderRecord], rng: random.Random
    ) -> None:
        self.limits = limits
        self.providers = Providers(limits, rng)
        self._servers = tuple(servers)
        self._streams = 0
        self._messages = TokenBucket(limits.messages_per_s_max, limits.messages_burst)

    async def serve(self, stream: NetStream, connection: SwarmConn) -> None:
        """Answer the requests on one stream. If this raises `FAULTS`, reset the stream."""
        if self._streams >= self.limits.streams_max:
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
                # The client has finished or sent an invalid message. Either way, close the stream.
                return
            if not self._messages.take(trio.current_time()):
                raise ValueError("too many messages")
            answer = self.answer(request, client, network, trio.current_time())
            if answer is not None:
                await write_message(stream, answer)

    def answer(self, request: Message, client: ID, network: str, now: float) -> Message | None:
        """Return the response to a request, if it has one. Raises `ValueError` if it is invalid."""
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
                self._add_provider(request, client, network, now)
                return None
        raise ValueError("unsupported request")

    def _add_provider(self, request: Message, client: ID, network: str, now: float) -> None:
        # A client may announce only itself.
        entries = [peer for peer in request.providerPeers if peer.id == client.to_bytes()]
        for provider in valid_peers(entries[:1], self.limits):
            has_address = any(map(decode_multiaddr, provider.addresses))
            if has_address:
                self.providers.add(bytes(request.key), provider, network, now)

    def _with_peers(self, answer: Message, providers: Sequence[ProviderRecord]) -> Message:
        for field, records in (
            (answer.providerPeers, providers),
            (answer.closerPeers, self._servers),
        ):
            for record in records:
                field.add(
                    id=record.peer.to_bytes(),
                    addrs=record.addresses,
                    connection=Message.CAN_CONNECT,
                )
        return answer


def valid_peers(peers: Sequence[Message.Peer], limits: KadLimits) -> list[ProviderRecord]:
    """Return a bounded number of a message's peers. Their addresses are not parsed yet."""
    valid = []
    for peer in peers[: limits.answer_providers_max]:
        addresses = [
            bytes(raw)
            for raw in peer.addrs[:ADDRESSES_MAX]
            if 0 < len(raw) <= limits.address_bytes_max
        ]
        if 0 < len(peer.id) <= PEER_ID_BYTES_MAX:
            valid.append(ProviderRecord(ID(bytes(peer.id)), tuple(addresses)))
    return valid


def decode_multiaddr(raw: bytes) -> str:
    """Decode a binary multiaddr. Return an empty string if it is invalid or costly to parse."""
    try:
        parts = list(islice(bytes_iter(raw), PARTS_MAX + 1))
        names = b".".join(
            value for _, protocol, _, value in parts if protocol.name.startswith("dns")
        )
        is_simple = len(parts) <= PARTS_MAX and names.isascii() and names.count(b".") < LABELS_MAX
        return str(Multiaddr(raw)) if is_simple else ""
    except Exception:  # py-multiaddr raises many different types.
        return ""
