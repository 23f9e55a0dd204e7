"""Send queues of both transports: bounded per peer, and control frames overtake bulk frames."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable

import pytest

from p2pnode.network.libp2p.transport import CONTROL_QUEUE_FRAMES_MAX
from p2pnode.network.limits import YAMUX_WINDOW_BYTES, TransportLimits
from p2pnode.protocols.api.events import Frame, PeerDown, PeerUp
from tests.support.timing import also_timed
from tests.support.transports import Node, World
from tests.support.waiting import COME_S

pytestmark = pytest.mark.realtime

LIMITS = TransportLimits()
CHUNK = bytes(256 * 1024)
MODEL_BYTES = 64 << 20
# A round trip during a 64 MiB transfer in one busy process. Behind a model it would take longer.
PING_S_MAX = 0.5
NOISE_S = 0.02  # machine noise between two median round trips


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


async def round_trips(alice: Node, bob: Node, count: int) -> list[float]:
    """Return the sorted round-trip times in seconds."""
    took = []
    for _ in range(count):
        number = next(_numbers)
        began = time.perf_counter()
        alice.transport.send(bob.peer, b"ping%d" % number)
        await alice.until(lambda: alice.events[-1] == Frame(bob.peer, b"pong%d" % number))  # noqa: B023
        took.append(time.perf_counter() - began)
        await asyncio.sleep(0.005)
    return sorted(took)


@also_timed
async def test_pings_overtake_model_transfer(
    world: World, timed: bool, record_property: Callable[[str, object], None]
) -> None:
    alice = await world.node(1)
    bob = await echo(world, 2)
    await meet(alice, bob)
    queued = 0

    def feed() -> None:
        nonlocal queued
        while queued < MODEL_BYTES and alice.transport.send(bob.peer, CHUNK, bulk=True):
            queued += len(CHUNK)

    took: list[float] = []
    while queued < MODEL_BYTES or bob.models * len(CHUNK) < MODEL_BYTES:
        feed()
        models_before = bob.models
        took += await round_trips(alice, bob, 1)
        # Only chunks that are already in the receiver's queue and window may precede the ping.
        ahead_bytes = (bob.models_at_last_ping - models_before) * len(CHUNK)
        assert ahead_bytes < 0.75 * LIMITS.bulk_queue_bytes_max
    # Skip the slowest: if the kernel prunes a full receive queue, it retransmits seconds later.
    *took, _ = sorted(took)
    record_property("p50_ms", round(1000 * took[len(took) // 2], 1))
    record_property("p99_ms", round(1000 * took[int(len(took) * 0.99)], 1))
    if timed:
        assert took[int(len(took) * 0.99)] < PING_S_MAX
    assert alice.all(PeerDown) == []


@also_timed
async def test_frozen_peers_do_not_delay_pings(world: World, timed: bool) -> None:
    alice = await world.node(1)
    bob = await echo(world, 2)
    await meet(alice, bob)
    before = await round_trips(alice, bob, 100)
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
    after = await round_trips(alice, bob, 100)
    if timed:
        assert after[50] < before[50] + NOISE_S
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
