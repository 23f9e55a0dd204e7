"""Floods of connections, handshakes, streams, garbage and pings, and peers that vanish.

With HOSTILE_SCALE=10 there are 10,000 connects, and 1,000 of everything else: 33,000 streams.
"""

import asyncio
import ctypes
import socket
import struct
from dataclasses import replace

import pytest

from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.api.events import Frame, PeerDown, PeerUp
from p2pnode.status.link_failures import LinkFailure
from tests.support.attacked_node import (
    SCALE,
    Usage,
    alive,
    engine,
    exchange,
    objects,
    port,
    settled,
    strangers,
    usage,
)
from tests.support.hostile_client import FLOODS, Stranger
from tests.support.transports import PATIENT, Libp2pWorld, seed

LIMITS = TransportLimits()
SHORT = TransportLimits(
    handshake_s_max=1.5, link_setup_s_max=1.5, negotiation_s_max=1.5, pending_bytes_max=32 * 1024
)
ONCE = ((tuple(FLOODS), 10), (("come and go",), 1000))
EACH = (
    (("come and go",), 10_000),
    *(((flood,), 1000) for flood in FLOODS if flood not in ("come and go", "pings")),
    (("pings",), 10),
)
SO_ATTACH_FILTER = 26  # Linux; the socket module doesn't name it
RESIDENT_BYTES_MORE = 16 << 20  # allocators retain peak usage
OBJECTS_MORE = 1500  # leaking two per connection would give 2,000 at 1,000


@pytest.mark.quality
@pytest.mark.parametrize(
    ("floods", "count"), ONCE if SCALE == 1 else EACH, ids=lambda value: str(value).replace("'", "")
)
async def test_flood_leaks_no_resources(
    world: Libp2pWorld,
    floods: tuple[str, ...],
    count: int,
    caplog: pytest.LogCaptureFixture,
    capsys: pytest.CaptureFixture[str],
) -> None:
    node = await world.node(1, SHORT)
    honest = await world.node(2, PATIENT)
    async with strangers(",".join(FLOODS), node, 5, sources=3) as first:
        await exchange(honest, node)
        assert await first.left() == 0
    caplog.clear()
    before = await settled(node, Usage(0, 0, 0), seconds=1.0)
    things = objects()
    async with strangers(",".join(floods), node, count, sources=20) as attack:
        await exchange(honest, node)
        assert await attack.left() == 0
    after = await settled(node, before)
    if SCALE > 1:
        with capsys.disabled():
            print(f"\n{floods} × {count}: {attack}, {before} -> {after}")
    assert after.files <= before.files
    assert after.tasks <= before.tasks
    caplog.clear()
    assert objects() < things + OBJECTS_MORE
    assert alive(ID) < 20, "a peer that is gone is forgotten"
    assert after.resident < before.resident + RESIDENT_BYTES_MORE
    assert len(engine(node).tcp.limiter) == 0


@pytest.mark.realtime
async def test_keepalive_closes_link_to_vanished_host(world: Libp2pWorld) -> None:
    """The peer sends no FIN or RST, because a socket filter drops every incoming packet."""
    node = await world.node(1, replace(PATIENT, keepalive_s_max=2.0))
    stranger = Stranger(port(node))
    await asyncio.to_thread(stranger.greet, seed(7))
    await node.next(PeerUp)
    nothing = struct.pack("HBBI", 0x06, 0, 0, 0)  # BPF: return 0
    code = ctypes.create_string_buffer(nothing)
    stranger.socket.setsockopt(
        socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HL", 1, ctypes.addressof(code))
    )
    for _ in range(10):
        node.transport.send(node.all(PeerUp)[0].peer, b"are you there?")
    assert (await node.next(PeerDown)).reason == LinkFailure.CONNECTION_LOST
    stranger.socket.close()


@pytest.mark.quality
async def test_peer_killed_during_transfer_does_not_affect_others(
    world: Libp2pWorld,
) -> None:
    node = await world.node(1, PATIENT)
    honest = await world.node(2, PATIENT)
    before = await settled(node, await usage(node))
    for number in (3, 4, 5):
        peer, addresses = await world.remote(number)
        node.transport.dial(peer, addresses)
        await node.until(lambda: peer in node.transport.traffic())  # noqa: B023
        while node.transport.send(peer, bytes(LIMITS.bulk_frame_bytes_max), bulk=True):
            pass
        world.kill(peer)
        await node.until(lambda: peer not in node.transport.traffic())  # noqa: B023
        await exchange(honest, node)
    after = await settled(node, before)
    assert after.tasks <= before.tasks


@pytest.mark.realtime
async def test_peer_that_never_reads_is_bounded_and_delays_no_other(
    world: Libp2pWorld,
) -> None:
    node = await world.node(1, PATIENT)
    honest = await world.node(2, PATIENT)
    peer, addresses = await world.remote(3)
    node.transport.dial(peer, addresses)
    await node.next(PeerUp)
    world.freeze(peer)
    held = 0
    for _ in range(100):
        held += node.transport.send(peer, bytes(LIMITS.bulk_frame_bytes_max), bulk=True)
        node.transport.send(peer, bytes(LIMITS.control_frame_bytes_max))
        await asyncio.sleep(0.01)
    queue = LIMITS.bulk_queue_bytes_max + LIMITS.stream_window_bytes_max
    assert held * LIMITS.bulk_frame_bytes_max < queue + (8 << 20), (
        "the queue, the window, and what the kernels hold"
    )
    for _ in range(3):
        await exchange(honest, node)
    assert peer in node.transport.traffic(), "an exchange waited for the end of the frozen link"
    assert len(honest.all(Frame)) == 3
