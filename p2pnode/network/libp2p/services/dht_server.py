"""TODO."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice

import trio
from libp2p.custom_types import TProtocol
from libp2p.exceptions import BaseLibp2pError
from libp2p.kad_dht.pb.kademlia_pb2 import Message
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from multiaddr import Multiaddr
from multiaddr.transforms import bytes_iter

from p2pnode.network.libp2p.host.host import (
    read_message,
    write_message,
)
from p2pnode.network.libp2p.host.inbound import address_groups
from p2pnode.protocols.api.token_buckets import TokenBucket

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
                    if any(map(decode_multiaddr, provider.addresses)):
                        self.refused += not self.providers.add(key, provider, network, now)
                return None
        raise ValueError("a message that this relay doesn't serve")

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


def decode_multiaddr(raw: bytes) -> str:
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
