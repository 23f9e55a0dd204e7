"""Send queues of both transports: bounded per peer, and control frames overtake bulk frames."""

import asyncio
import itertools

import pytest

from p2pnode.network.libp2p.transport import CONTROL_QUEUE_FRAMES_MAX
from p2pnode.network.limits import YAMUX_WINDOW_BYTES, TransportLimits
from p2pnode.protocols.api.events import Frame, PeerDown, PeerUp
from tests.support.transports import PATIENT, Node, World
from tests.support.waiting import COME_S

pytestmark = pytest.mark.realtime

LIMITS = TransportLimits()
CHUNK = bytes(256 * 1024)
MODEL_BYTES = 64 << 20


class Echo(Node):
    """Answers pings, discards models, and wakes the test only for control frames."""

    models = 0
    models_at_last_ping = 0

    def __call__(self, event: object) -> None:
        match event:
            case Frame(peer, data) if data.startswith(b"ping"):
                self.models_at_last_ping = self.models
                self.transport.send(peer, data.replace(b"ping", b"pong"))
            case Frame(_, data) if len(data) >= len(CHUNK):
                self.models += 1
            case _:
                super().__call__(event)  # type: ignore[arg-type]


async def echo(world: World, number: int) -> Echo:
    plain = await world.node(number)
    await plain.transport.stop()
    node = Echo(world.make(bytes([number + 100]) * 32, None), plain.peer)
    world.nodes.append(node)
    await node.transport.start(node)
    return node


async def meet(alice: Node, bob: Node) -> Node:
    """Link both; `bob` gets the id under which `alice` knows it."""
    alice.transport.dial(None, bob.transport.addresses)
    bob.peer = (await alice.next(PeerUp, len(alice.all(PeerUp)) + 1)).peer
    await bob.next(PeerUp)
    return bob


_numbers = itertools.count()


async def ping(alice: Node, bob: Node) -> None:
    number = next(_numbers)
    alice.transport.send(bob.peer, b"ping%d" % number)
    await alice.until(lambda: alice.events[-1] == Frame(bob.peer, b"pong%d" % number))
    await asyncio.sleep(0.005)


async def test_pings_overtake_model_transfer(world: World) -> None:
    alice = await world.node(1)
    bob = await echo(world, 2)
    await meet(alice, bob)
    queued = 0

    def feed() -> None:
        nonlocal queued
        while queued < MODEL_BYTES and alice.transport.send(bob.peer, CHUNK, bulk=True):
            queued += len(CHUNK)

    while queued < MODEL_BYTES or bob.models * len(CHUNK) < MODEL_BYTES:
        feed()
        models_before = bob.models
        await ping(alice, bob)
        # Only chunks that are already in the receiver's queue and window may precede the ping.
        ahead_bytes = (bob.models_at_last_ping - models_before) * len(CHUNK)
        assert ahead_bytes < 0.75 * LIMITS.bulk_queue_bytes_max
    assert alice.all(PeerDown) == []


async def test_frozen_peers_do_not_delay_pings(world: World) -> None:
    """No write times out, so a ping that waited for a frozen peer would never arrive."""
    alice = await world.node(1, PATIENT)
    bob = await echo(world, 2)
    await meet(alice, bob)
    for number in (3, 4):
        frozen, addresses = await world.remote(number)
        alice.transport.dial(frozen, addresses)
        await alice.until(lambda: frozen in alice.transport.traffic())  # noqa: B023
        world.freeze(frozen)
        while alice.transport.send(frozen, CHUNK, bulk=True):
            pass
        for _ in range(2 * CONTROL_QUEUE_FRAMES_MAX):
            alice.transport.send(frozen, CHUNK[:1000])
    await asyncio.sleep(0.2)
    for _ in range(100):
        await ping(alice, bob)
    assert alice.all(PeerDown) == []


async def test_each_peer_has_bounded_queue(world: World) -> None:
    alice = await world.node(1)
    accepted = []
    for number in (2, 3):
        peer, addresses = await world.remote(number)
        alice.transport.dial(peer, addresses)
        await alice.until(lambda: peer in alice.transport.traffic())  # noqa: B023
        world.freeze(peer)
        size = 0
        for _ in range(20):  # as long as anything drains
            while alice.transport.send(peer, CHUNK, bulk=True):
                size += len(CHUNK)
            await asyncio.sleep(0.01)
        accepted.append(size)
    most = LIMITS.bulk_queue_bytes_max + YAMUX_WINDOW_BYTES + 2 * LIMITS.bulk_frame_bytes_max
    assert all(LIMITS.bulk_queue_bytes_max - len(CHUNK) <= size <= most for size in accepted), (
        accepted
    )


async def test_refused_sender_is_notified_of_room(world: World) -> None:
    alice, bob = await world.pair()
    notified: asyncio.Queue[object] = asyncio.Queue()
    alice.transport.on_bulk_room(notified.put_nowait)
    sent = 0
    while sent < 3 * LIMITS.bulk_queue_bytes_max:
        if alice.transport.send(bob.peer, CHUNK, bulk=True):
            sent += len(CHUNK)
        else:
            async with asyncio.timeout(COME_S):
                assert await notified.get() == bob.peer
            assert alice.transport.send(bob.peer, CHUNK, bulk=True), "half of the queue is free"
            sent += len(CHUNK)
    await bob.until(lambda: len(bob.all(Frame)) * len(CHUNK) == sent)
    assert notified.empty(), "only a refused sender is notified"


async def test_burst_drops_oldest_control_frames_and_counts_them(
    world: World,
) -> None:
    alice, bob = await world.pair()
    count = 20 * CONTROL_QUEUE_FRAMES_MAX
    for number in range(count):
        assert alice.transport.send(bob.peer, b"%06d" % number)
    await bob.until(lambda: Frame(alice.peer, b"%06d" % (count - 1)) in bob.events[-1:])
    got = [int(frame.data) for frame in bob.all(Frame)]
    assert got == sorted(set(got))
    assert got[-CONTROL_QUEUE_FRAMES_MAX:] == list(range(count - CONTROL_QUEUE_FRAMES_MAX, count))
    assert alice.transport.traffic()[bob.peer].frames_dropped == count - len(got)
    assert len(got) < count, "the queue is bounded"
