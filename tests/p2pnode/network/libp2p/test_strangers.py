"""What a non-member can learn from an invitation-only swarm's node, and how it is turned away."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

from p2pnode.network.admission import OpenAdmission
from p2pnode.network.libp2p.links.handshake import link_protocols
from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.api.events import DialFailed, PeerUp
from p2pnode.protocols.wire.identity import Identity, PeerId
from tests.support.attacked_node import engine, port
from tests.support.hostile_client import DATA, FIN, Stranger, line, yamux
from tests.support.transports import PATIENT, Libp2pWorld, Node, growing_timeouts, seed

pytestmark = pytest.mark.realtime

TAG = "0123456789abcdef"
HELLO = line("/multistream/1.0.0")
NAMES = link_protocols(TAG)


class RefuseAll(OpenAdmission):
    """Admits no peer."""

    tag = TAG

    def verify(self, peer: PeerId, credentials: bytes) -> bytes | None:
        return None


async def negotiate(node: Node, protocol: str, number: int) -> bytes:
    """Request `protocol` as peer `number`, close the stream, and return the whole response."""

    def request() -> bytes:
        stranger = Stranger(port(node))
        with stranger.socket:
            stranger.mux(seed(number))
            stranger.stream(1, HELLO + line(protocol))
            stranger.send(yamux(DATA, FIN, 1, 0))
            response = b""
            while piece := stranger.answer(1):
                response += piece
            return response

    return await asyncio.to_thread(request)


async def test_non_member_learns_only_public_protocols(world: Libp2pWorld) -> None:
    node = await world.node(1, PATIENT, RefuseAll())
    guesses = ("/p2pnode/1/control", "/p2pnode/1/bulk", f"/p2pnode/1/{TAG}x/control")
    protocols = ("ls", "/ipfs/id/1.0.0", *guesses)
    listed, identified, *refused = await asyncio.gather(
        *(negotiate(node, protocol, number) for number, protocol in enumerate(protocols, 9))
    )
    assert b"/ipfs/ping/1.0.0\n" in listed
    assert b"p2pnode" not in listed
    assert TAG.encode() not in listed
    assert b"/ipfs/ping/1.0.0" in identified
    assert b"p2pnode/1" not in identified
    assert TAG.encode() not in identified
    assert refused == [HELLO + line("na")] * len(guesses)


async def test_refused_peer_gets_no_response_and_is_disconnected(
    world: Libp2pWorld, caplog: pytest.LogCaptureFixture
) -> None:
    node = await world.node(1, PATIENT, RefuseAll())

    def greet() -> dict[int, bytes]:
        stranger = Stranger(port(node))
        with stranger.socket:
            stranger.greet(seed(9), names=NAMES)
            return stranger.read_until_closed()

    received = await asyncio.to_thread(greet)
    assert received == {1: HELLO + line(NAMES[0]), 3: HELLO + line(NAMES[1])}
    assert node.all(PeerUp) == []
    assert 'reason="not admitted"' in caplog.text


@pytest.mark.parametrize(
    ("protocol", "response"),
    [(NAMES[0], NAMES[0]), ("/p2pnode/1/control", "na")],
    ids=["known", "unknown"],
)
async def test_stream_without_hello_times_out(
    world: Libp2pWorld, caplog: pytest.LogCaptureFixture, protocol: str, response: str
) -> None:
    def open_and_wait(node: Node) -> dict[int, bytes]:
        stranger = Stranger(port(node))
        with stranger.socket:
            stranger.mux(seed(9))
            with suppress(ConnectionError):  # The node has timed out already.
                stranger.stream(1, HELLO + line(protocol))
            return stranger.read_until_closed()

    for seconds in growing_timeouts(0.5):
        node = await world.node(1, replace(PATIENT, link_setup_s_max=seconds), RefuseAll())
        if await asyncio.to_thread(open_and_wait, node) == {1: HELLO + line(response)}:
            break
    assert 'reason="no link in time"' in caplog.text or 'reason="no hello in time"' in caplog.text


async def test_repeated_connections_are_rate_limited(
    world: Libp2pWorld, caplog: pytest.LogCaptureFixture
) -> None:
    limits = TransportLimits(
        loopback_capped=True, address_accepts_burst=5, address_accepts_per_s=1e-6
    )
    node = await world.node(1, limits, RefuseAll())
    other = await world.node(2, None, OpenAdmission())
    for number in range(1, 9):
        other.transport.dial(node.peer, node.transport.addresses)
        await other.next(DialFailed, number)
    assert other.all(PeerUp) == []
    assert caplog.text.count('reason="connects too often"') == 3
    assert engine(node).tcp.limiter.pending_count <= 5


async def test_dial_fails_on_oversized_negotiation_line(
    world: Libp2pWorld,
) -> None:
    async def boast(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"\xff\xff\xff\xff\xff\x20" + bytes(10_000))
        await reader.read()
        writer.close()

    node = await world.node(1, PATIENT)
    server = await asyncio.start_server(boast, "127.0.0.1", 0)
    async with server:
        where = f"/ip4/127.0.0.1/tcp/{server.sockets[0].getsockname()[1]}"
        node.transport.dial(Identity(seed(2)).peer, (where,))
        failed = await node.next(DialFailed)
    assert "exceeds maximum allowed" in failed.reason
