"""AutoNAT: how a node learns whether it is reachable, and whom a relay dials back."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from p2pnode._bundled.libp2p.host.autonat.pb.autonat_pb2 import Message as NatMessage
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, PeerId, Status
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.network.libp2p.host.host import open_stream, read_message, write_message
from p2pnode.network.libp2p.services import autonat
from p2pnode.network.libp2p.services.relay_server import AUTONAT, HOP
from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.wire.identity import Identity, peer_text
from p2pnode.protocols.wire.identity import PeerId as Peer
from tests.support.hostile_client import line
from tests.support.relays import NOWHERE, Relays, ask, circuits, inner
from tests.support.transports import PATIENT, seed
from tests.support.waiting import COME_S, NEVER_S, until

pytestmark = pytest.mark.realtime


@pytest.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Relays]:
    monkeypatch.setattr("p2pnode.network.libp2p.transport.FIRST_RELAY_S_MAX", NEVER_S)
    monkeypatch.setattr(autonat, "RETRY_S_MIN", 0.1)
    monkeypatch.setattr(autonat, "RETRY_S_MAX", 0.5)
    made = Relays()
    yield made
    await made.close()


async def test_reachable_node_is_public_without_reservation(world: Relays) -> None:
    relay = await world.relay()
    node = await world.add(1, via=relay.transport.addresses)
    await until(lambda: node.transport.nat_status().reachability == "public", "being reached")
    assert not circuits(node)
    assert node.transport.nat_status().reachable == (
        node.transport.addresses[0].partition("/p2p/")[0],
    )


async def test_unreachable_relay_is_reported(world: Relays) -> None:
    """The refusal ends the wait for a first relay, and no timeout does."""
    away = "/ip4/127.0.0.1/tcp/1/p2p/" + peer_text(Identity(seed(6)).peer)
    async with asyncio.timeout(COME_S):
        node = await world.add(1, via=[away], limits=PATIENT)
    status: Any = node.transport.nat_status()
    assert status.reachability == "unknown"
    assert "refused" in status.relay_nodes[0].error.lower()
    assert node.transport.addresses


async def test_relay_that_stalls_in_handshake_is_retried(world: Relays) -> None:
    calls = []

    async def begin(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        calls.append(writer)
        writer.write(line("/multistream/1.0.0") + line("/noise"))
        await reader.read()
        writer.close()

    async with await asyncio.start_server(begin, "127.0.0.1") as server:
        port = server.sockets[0].getsockname()[1]
        where = f"/ip4/127.0.0.1/tcp/{port}/p2p/{peer_text(Identity(seed(6)).peer)}"
        await world.add(1, via=[where], limits=TransportLimits(handshake_s_max=1.0))
        await until(lambda: len(calls) > 1, "another try")


async def test_relay_dials_back_only_requesters_ip(world: Relays) -> None:
    relay = await world.relay()
    node = await world.add(1)
    relay_service = inner(relay)._relay
    ours = Multiaddr(inner(node).local_addresses[0].partition("/p2p/")[0])
    others = (
        "/ip4/10.1.2.3/tcp/80",
        "/ip4/127.0.0.2/tcp/1",
        "/dns4/localhost/tcp/1",
        "/ip4/127.0.0.1/udp/53",
    )

    async def asks(host: Any, connection: Any, *wanted: Multiaddr) -> Any:
        stream = await open_stream(connection, AUTONAT, COME_S)
        asked = NatMessage(type=NatMessage.DIAL)
        asked.dial.peer.addrs.extend(address.to_bytes() for address in wanted)
        await write_message(stream, asked)
        return (await read_message(stream, NatMessage)).dialResponse

    for number, (wanted, status) in enumerate(
        [
            (tuple(map(Multiaddr, others)), NatMessage.E_DIAL_REFUSED),
            ((Multiaddr(NOWHERE[0]),), NatMessage.E_DIAL_ERROR),
            ((*map(Multiaddr, others[:3]), ours), NatMessage.OK),
        ]
    ):
        relay_service._dial_back_requests._buckets.clear()
        response = await ask(node, relay, lambda host, connection: asks(host, connection, *wanted))  # noqa: B023
        assert response.status == status, number
    response = await ask(node, relay, lambda host, connection: asks(host, connection, ours))
    assert response.status == NatMessage.E_DIAL_REFUSED, (
        "one request in ten seconds from one address"
    )


async def test_reservation_ignores_named_peer_id(world: Relays) -> None:
    relay = await world.relay()
    node = await world.add(1)
    victim = ID.from_base58(peer_text(Identity(seed(7)).peer))

    async def reserve(host: Any, connection: Any) -> int:
        stream = await open_stream(connection, HOP, COME_S)
        await write_message(
            stream, HopMessage(type=HopMessage.RESERVE, peer=PeerId(id=victim.to_bytes()))
        )
        return int((await read_message(stream, HopMessage)).status)

    assert await ask(node, relay, reserve) == Status.OK
    assert list(inner(relay)._relay._reservations) == [ID.from_base58(peer_text(Peer(node.peer)))]
