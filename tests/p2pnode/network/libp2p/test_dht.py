"""DHT lookups over loopback, with p2pnode relays, py-libp2p's DHT and malicious servers."""

import asyncio
import random
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest
import trio
from google.protobuf.message import DecodeError
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode._bundled.libp2p.abc import INetStream
from p2pnode._bundled.libp2p.kad_dht.pb.kademlia_pb2 import Message
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.utils.varint import encode_varint_prefixed
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.errors import ErrorCode
from p2pnode.network.discovery.runner import usable
from p2pnode.network.libp2p.host.host import open_stream
from p2pnode.network.libp2p.services import dht_client
from p2pnode.network.libp2p.services.dht_client import (
    CANDIDATES_MAX,
    FOUND_MAX,
    SERVERS_MAX,
    Lookup,
    dht_key,
    distance,
)
from p2pnode.network.libp2p.services.dht_server import (
    KAD,
    DhtServer,
    KadLimits,
    ProviderRecord,
    Providers,
    valid_peers,
)
from p2pnode.network.libp2p.transport import Libp2pTransport, Reachability
from p2pnode.protocols.api.events import PeerDown, PeerUp
from p2pnode.protocols.wire.identity import Identity, peer_text
from p2pnode.protocols.wire.limits import ADDRESSES_MAX
from tests.support.errors import raises
from tests.support.transports import growing_timeouts
from tests.support.waiting import COME_S, NEVER_S, until

KEY = b"r" * 20
OTHER = b"o" * 20
LIMITS = KadLimits()
ADDRESS = Multiaddr("/ip4/192.0.2.7/tcp/4001").to_bytes()


def name(number: int) -> str:
    return peer_text(Identity(bytes([number]) * 32).peer)


def found_by(addresses: tuple[str, ...]) -> set[str]:
    """Return the peers that the addresses belong to.

    The addresses themselves change as a node learns how it is reachable.
    """
    assert all(usable([address]) for address in addresses)
    return {address.rpartition("/p2p/")[2] for address in addresses}


def peer(number: int) -> ID:
    return ID.from_base58(peer_text(Identity(number.to_bytes(32, "big")).peer))


def inner(transport: Libp2pTransport) -> Any:
    return transport


class Nodes:
    """Started transports; all are stopped at the end."""

    def __init__(self) -> None:
        self.all: list[Libp2pTransport] = []
        self.events: dict[int, list[Any]] = {}

    async def start(
        self, number: int, *via: str, relay: bool = False, listen: str = "/ip4/127.0.0.1/tcp/0"
    ) -> Libp2pTransport:
        transport = Libp2pTransport(
            bytes([number]) * 32, (listen,), Reachability(via=via, relay=relay)
        )
        self.all.append(transport)
        self.events[number] = []
        await transport.start(self.events[number].append)
        return transport

    def ups(self, number: int) -> list[PeerUp]:
        """Return the links of node `number` that came up."""
        return [event for event in self.events[number] if isinstance(event, PeerUp)]


@pytest.fixture
async def nodes(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Nodes]:
    monkeypatch.setattr(dht_client, "LOOKUP_S_MAX", NEVER_S)  # Every lookup must end without it.
    made = Nodes()
    yield made
    for transport in made.all:
        await transport.stop()


async def meet_in_time(node: Libp2pTransport) -> tuple[str, ...]:
    """Look up `KEY` with a short timeout per server, which grows if no server beats it."""
    timeouts = growing_timeouts(2.0)
    async with asyncio.timeout(COME_S):
        while True:
            with pytest.MonkeyPatch.context() as patch, suppress(OSError):
                patch.setattr(dht_client, "SERVER_S_MAX", next(timeouts))
                return await node.meet(KEY)


@pytest.mark.realtime
async def test_nodes_find_each_other_through_relay(nodes: Nodes) -> None:
    relay = await nodes.start(1, relay=True)
    alice, bob, carol = [await nodes.start(number, relay.addresses[0]) for number in (2, 3, 4)]
    assert await alice.meet(KEY) == ()
    assert found_by(await bob.meet(KEY)) == {name(2)}
    assert found_by(await alice.meet(KEY)) == {name(3)}
    assert await carol.meet(OTHER) == (), "another swarm's key"
    assert found_by(await relay.meet(KEY)) == {name(2), name(3)}
    assert found_by(await alice.meet(KEY)) == {name(1), name(3)}, "a relay may be a member too"
    alice.dial(None, bob.addresses)
    await until(lambda: nodes.ups(2))
    assert not any(isinstance(event, PeerUp) for event in nodes.events[1]), "a lookup opens no link"


@pytest.mark.realtime
async def test_lookup_over_link_keeps_link_open(nodes: Nodes) -> None:
    relay = await nodes.start(1, relay=True)
    alice = await nodes.start(2, relay.addresses[0])
    alice.dial(None, relay.addresses)
    await until(lambda: nodes.ups(2) and nodes.ups(1))
    for _ in range(20):  # more than one connection has streams
        await alice.meet(KEY)
        await asyncio.sleep(0.1)  # within the rate limit for new streams
    assert not any(isinstance(event, PeerDown) for event in nodes.events[2])
    connections = inner(relay)._engine.host.get_network().get_connections(ID.from_base58(name(2)))
    assert len(connections) <= 2, "one for the link, and one for the relay reservation"


@pytest.mark.realtime
async def test_lookup_at_non_server_fails_and_keeps_link(nodes: Nodes) -> None:
    plain = await nodes.start(1)
    alice = await nodes.start(2, plain.addresses[0])
    alice.dial(None, plain.addresses)
    await until(lambda: nodes.ups(2))
    for _ in range(20):
        with pytest.raises(OSError, match="no relay answers"):
            await alice.meet(KEY)
        await asyncio.sleep(0.1)
    assert not any(isinstance(event, PeerDown) for event in nodes.events[2])


@pytest.mark.realtime
async def test_restarted_relay_is_used_again(nodes: Nodes) -> None:
    relay = await nodes.start(1, relay=True)
    address = relay.addresses[0]
    alice = await nodes.start(2, address)
    bob = await nodes.start(3, address)
    await alice.meet(KEY)
    await relay.stop()
    with pytest.raises(OSError, match="no relay answers"):
        async with asyncio.timeout(COME_S):
            await bob.meet(KEY)
    await nodes.start(1, relay=True, listen=address.partition("/p2p/")[0])
    assert await bob.meet(KEY) == (), "it has lost its records"
    assert found_by(await alice.meet(KEY)) == {name(3)}
    assert found_by(await bob.meet(KEY)) == {name(2)}


@pytest.mark.long
async def test_one_working_relay_is_enough(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pnode.network.libp2p.transport.FIRST_RELAY_S_MAX", 1.0)
    relay = await nodes.start(1, relay=True)
    silent = socket.create_server(("127.0.0.1", 0))
    port = silent.getsockname()[1]
    via = (
        f"/ip4/127.0.0.1/tcp/{port}/p2p/{name(9)}",
        f"/ip4/127.0.0.1/tcp/1/p2p/{name(8)}",
        relay.addresses[0],
    )
    alice = await nodes.start(2, *via)
    bob = await nodes.start(3, *via)
    await meet_in_time(bob)
    assert found_by(await meet_in_time(alice)) == {name(3)}
    silent.close()


@pytest.mark.realtime
async def test_relay_refers_clients_to_other_relays(nodes: Nodes) -> None:
    far = await nodes.start(1, relay=True)
    near = await nodes.start(2, *far.addresses, relay=True)
    alice = await nodes.start(3, *near.addresses)
    bob = await nodes.start(4, *far.addresses)
    await alice.meet(KEY)
    assert found_by(await bob.meet(KEY)) == {name(3)}


class Package:
    """py-libp2p's host and DHT, in a separate trio thread."""

    def __init__(self) -> None:
        self._ready = threading.Event()
        self._thread = threading.Thread(target=trio.run, args=(self._main,), daemon=True)
        self._thread.start()
        assert self._ready.wait(COME_S)

    async def _main(self) -> None:
        from libp2p import new_host
        from libp2p.kad_dht.kad_dht import DHTMode, KadDHT
        from libp2p.tools.anyio_service import background_trio_service
        from multiaddr import Multiaddr

        self._token = trio.lowlevel.current_trio_token()
        self._end = trio.Event()
        self.host = new_host()
        async with self.host.run(listen_addrs=[Multiaddr("/ip4/127.0.0.1/tcp/0")]):
            self.dht = KadDHT(self.host, DHTMode.SERVER)
            async with background_trio_service(self.dht):
                self.address = str(self.host.get_addrs()[0])
                self._ready.set()
                await self._end.wait()
            await self.host.close()

    def call[T](self, work: Callable[[], Awaitable[T]]) -> T:
        return trio.from_thread.run(work, trio_token=self._token)

    def close(self) -> None:
        self._token.run_sync_soon(self._end.set)
        self._thread.join(COME_S)


@pytest.fixture
def package() -> Iterator[Package]:
    pytest.importorskip("libp2p", reason="pip install --no-deps -r constraints.txt")
    made = Package()
    yield made
    made.close()


@pytest.mark.third_party
async def test_lookup_works_with_py_libp2p_server(nodes: Nodes, package: Package) -> None:
    alice = await nodes.start(2, package.address)
    bob = await nodes.start(3, package.address)

    async def meet(node: Libp2pTransport) -> tuple[str, ...]:
        """Retry the lookup, as discovery does.

        On a busy machine, py-libp2p's server sometimes refuses a protocol that it supports.
        """
        for _ in range(5):
            try:
                return await node.meet(KEY)
            except OSError:
                await asyncio.sleep(0.2)
        return await node.meet(KEY)

    assert await meet(alice) == ()
    assert found_by(await meet(bob)) == {name(2)}
    assert found_by(await meet(alice)) == {name(3)}


@pytest.mark.third_party
async def test_py_libp2p_client_works_with_our_server(nodes: Nodes, package: Package) -> None:
    relay = await nodes.start(1, relay=True)
    alice = await nodes.start(2, relay.addresses[0])
    await alice.meet(KEY)

    async def ask() -> list[tuple[str, list[str]]]:
        from libp2p.peer.peerinfo import info_from_p2p_addr
        from multiaddr import Multiaddr

        info = info_from_p2p_addr(Multiaddr(relay.addresses[0]))
        await package.host.connect(info)
        assert await package.dht.provider_store._send_add_provider(info.peer_id, dht_key(OTHER))
        found, _ = await package.dht.provider_store._get_providers_from_peer_with_closers(
            info.peer_id, dht_key(KEY)
        )
        return [(str(info.peer_id), [str(address) for address in info.addrs]) for info in found]

    found = await asyncio.to_thread(package.call, ask)
    where = alice.local_addresses[0].partition("/p2p/")[0]
    assert [(who, where in addresses) for who, addresses in found] == [(name(2), True)]
    assert [address.rpartition("/p2p/")[2] for address in await alice.meet(OTHER)] == [
        str(package.host.get_id())
    ]


def junk(dice: random.Random) -> bytes:
    """Return a response that is invalid in every possible way."""
    answer = Message(type=Message.GET_PROVIDERS, key=dice.randbytes(32))
    for _ in range(300):
        answer.providerPeers.add(
            id=dice.randbytes(dice.randrange(80)),
            addrs=[dice.randbytes(dice.randrange(40)) for _ in range(20)],
        )
        answer.closerPeers.add(
            id=dice.randbytes(34), addrs=[Multiaddr("/ip4/127.0.0.1/tcp/1").to_bytes()]
        )
    return bytes(encode_varint_prefixed(answer.SerializeToString()))


@pytest.mark.realtime
@pytest.mark.parametrize(
    "kind",
    [
        "junk",
        "garbage",
        *(
            pytest.param(kind, marks=pytest.mark.long)
            for kind in ("endless", "silent", "huge", "other")
        ),
    ],
)
async def test_malicious_server_does_not_break_lookup(
    nodes: Nodes, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def meet(node: Libp2pTransport) -> tuple[str, ...]:
        if kind in ("junk", "garbage"):  # The lookup doesn't wait for these two.
            async with asyncio.timeout(COME_S):
                return await node.meet(KEY)
        return await meet_in_time(node)

    monkeypatch.setattr(dht_client, "SERVER_S_MAX", NEVER_S)
    dice = random.Random(5)
    attacker = await nodes.start(1)
    relay = await nodes.start(5, relay=True)
    answers = {
        "junk": junk(dice),
        "garbage": b"\x20" + dice.randbytes(32),
        "silent": b"",
        "huge": b"\xff\xff\xff\x7f" + bytes(1000),
        "other": encode_varint_prefixed(Message(type=Message.PING).SerializeToString()) * 50,
        "endless": b"\x80" * 5000,
    }

    async def lie(stream: INetStream) -> None:
        await stream.read(1)
        await stream.write(answers[kind])
        await trio.sleep_forever()

    async def install() -> None:
        inner(attacker)._engine.host.set_stream_handler(KAD, lie)

    await inner(attacker)._thread.call(install)
    alice = await nodes.start(2, attacker.addresses[0], relay.addresses[0])
    bob = await nodes.start(3, relay.addresses[0])
    await meet(alice)
    await bob.meet(KEY)
    assert name(3) in {address.rpartition("/p2p/")[2] for address in usable(await meet(alice))}
    assert len(await meet(alice)) <= FOUND_MAX
    alice.dial(None, bob.addresses)
    await until(lambda: nodes.ups(2))


@pytest.mark.realtime
@pytest.mark.parametrize(
    "kind",
    [
        "others",
        "flood",
        *(pytest.param(kind, marks=pytest.mark.long) for kind in ("garbage", "silent", "huge")),
    ],
)
async def test_malicious_clients_cannot_block_or_fill_server(nodes: Nodes, kind: str) -> None:
    relay = await nodes.start(1, relay=True)
    dht = inner(relay)._dht.server
    dht.limits = replace(
        LIMITS, stream_s_max=1.0, streams_max=4, messages_per_s_max=50, messages_burst=50
    )
    stranger = await nodes.start(2)
    alice = await nodes.start(3, relay.addresses[0])
    dice = random.Random(3)
    others = Message(type=Message.ADD_PROVIDER, key=dht_key(KEY))
    for number in range(200):
        others.providerPeers.add(id=peer(number + 1).to_bytes(), addrs=[ADDRESS])
    payloads = {
        "garbage": b"\x20" + dice.randbytes(32),
        "silent": b"\x10",
        "others": encode_varint_prefixed(others.SerializeToString()),
        "flood": encode_varint_prefixed(
            Message(type=Message.ADD_PROVIDER, key=dice.randbytes(32)).SerializeToString()
        )
        * 200,
        "huge": b"\xff\xff\xff\x7f" + bytes(100_000),
    }

    async def bother() -> None:
        from p2pnode.network.libp2p.host.host import connect

        where, _, who = relay.addresses[0].partition("/p2p/")
        host = inner(stranger)._engine.host
        connection = await connect(host, Multiaddr(where), ID.from_base58(who))
        for _ in range(12):
            with trio.move_on_after(2):
                try:
                    stream = await open_stream(connection, KAD, 2)
                    await stream.write(payloads[kind])
                except Exception:
                    return  # being disconnected is acceptable

    await inner(stranger)._thread.call(bother)
    async with asyncio.timeout(COME_S):
        while True:
            try:
                await alice.meet(KEY)
                break
            except OSError:
                await asyncio.sleep(0.2)
    assert len(dht.providers._records) <= 1, "only the peer that announced itself"
    await until(lambda: dht._streams == 0)


def test_provider_records_are_bounded_and_expire() -> None:
    limits = KadLimits(records_max=50, key_records_max=20, network_records_max=10, record_s=100.0)
    kept = Providers(limits, random.Random(1))
    for number in range(30):
        assert kept.add(b"k", ProviderRecord(peer(number), (ADDRESS,)), "a", 0.0), (
            "the client's oldest record is evicted"
        )
    assert len(kept._records) == 10
    assert {record.peer for record in kept.get(b"k", 1.0)} == {
        peer(number) for number in range(20, 30)
    }
    taken = [
        kept.add(b"k", ProviderRecord(peer(100 + number), (ADDRESS,)), f"g{number}", 0.0)
        for number in range(30)
    ]
    assert sum(taken) == 10
    assert len(kept.get(b"k", 1.0)) == 20
    for number in range(200):
        kept.add(
            number.to_bytes(2, "big"), ProviderRecord(peer(number), (ADDRESS,)), f"h{number}", 50.0
        )
    assert len(kept._records) == 50
    assert kept.add(b"k", ProviderRecord(peer(25), (ADDRESS,)), "a", 90.0), (
        "a listed provider may renew its record"
    )
    assert len(kept.get(b"k", 120.0)) == 1
    assert kept.get(b"k", 200.0) == []
    assert len(kept._records) == 0
    assert not kept._peers_by_key
    assert not kept._network_counts


@settings(max_examples=100)
@given(st.binary(max_size=400), st.sampled_from([0, 1, 2, 3, 4, 5]))
def test_arbitrary_message_never_breaks_server(raw: bytes, kind: int) -> None:
    relay = DhtServer(LIMITS, [], random.Random(1))
    message = Message()
    with suppress(ValueError, DecodeError):  # the stream is reset
        message.ParseFromString(raw)
        message.type = kind  # type: ignore[assignment]
        relay.answer(message, peer(1), "guest", 0.0)
    assert len(relay.providers._records) <= 1


def test_lookup_is_bounded_and_approaches_key() -> None:
    key = dht_key(KEY)
    lookup = Lookup(key, [ProviderRecord(peer(1), (ADDRESS,))], peer(0))
    asked: list[ID] = []
    number = 1000
    while batch := lookup.next():
        asked += [server.peer for server in batch]
        assert all(
            distance(key, server.peer) < distance(key, other)
            for server in batch
            for other in lookup._candidates
        )
        answer = Message(type=Message.GET_PROVIDERS)
        for _ in range(40):
            number += 1
            answer.closerPeers.add(id=peer(number).to_bytes(), addrs=[ADDRESS])
            answer.providerPeers.add(id=peer(number).to_bytes(), addrs=[ADDRESS] * 20)
        lookup.add_answer(answer, LIMITS)
        assert len(lookup._candidates) <= CANDIDATES_MAX
        assert len(lookup.addresses) <= FOUND_MAX + ADDRESSES_MAX
    assert len(asked) == len(set(asked)) <= SERVERS_MAX + 2
    assert peer(0) not in asked


def test_dht_key_and_provider_validation() -> None:
    assert dht_key(KEY)[:2] == b"\x12\x20"
    assert len(dht_key(KEY)) == 34
    assert KEY not in dht_key(KEY)
    assert dht_key(KEY) != dht_key(OTHER)
    message = Message()
    message.providerPeers.add(id=b"", addrs=[ADDRESS])
    message.providerPeers.add(
        id=peer(1).to_bytes(), addrs=[b"\xff" * 10, b"", ADDRESS, b"x" * 1000]
    )
    named = valid_peers(message.providerPeers, LIMITS)
    assert named == [ProviderRecord(peer(1), (b"\xff" * 10, ADDRESS))]
    lookup = Lookup(KEY, [], peer(0))
    lookup.add_providers(named)
    assert list(lookup.addresses) == [f"{Multiaddr(ADDRESS)}/p2p/{peer(1)}"]


@pytest.mark.parametrize(
    "text",
    ["/p2p/" + "1" * 52, "/ip4/192.0.2.7/tcp/1", "/ip4/192.0.2.700/tcp/1/p2p/{}", "/no/p2p/{}"],
)
def test_invalid_relay_address_is_rejected(text: str) -> None:
    with raises(ErrorCode.INVALID_ADDRESS, "via"):
        Libp2pTransport(bytes(32), reachability=Reachability(via=(text.format(name(1)),)))
