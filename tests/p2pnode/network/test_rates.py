"""Rate limits and data caps of both transports. Neither may delay control frames."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from itertools import pairwise

import pytest

from p2pnode.config.rates import Rates
from p2pnode.network.limits import TransportLimits
from p2pnode.network.rate_limit import BURST_S
from p2pnode.network.traffic import DataCap, Flow
from p2pnode.protocols.api.events import DialFailed, Frame, PeerDown, PeerUp
from tests.support.transports import Libp2pWorld, MemoryWorld, Node, World
from tests.support.waiting import COME_S

RATE = 200_000
SECONDS = 6.5
WINDOW_S = 5.0
# Any ten seconds carry at most 5 % more than the rate; what comes at once doesn't grow with time.
OVER_S = 0.05 * 10
SEARCH_S = 0.02  # between two looks at the counts
FRAME = bytes(20_000)  # small ones, so that shares are seen
LIMITS = TransportLimits()


@pytest.fixture(params=[MemoryWorld, Libp2pWorld], ids=["memory", "libp2p"])
async def world(request: pytest.FixtureRequest) -> AsyncIterator[World]:
    made: World = request.param()
    yield made
    await made.close()


async def hub(world: World, number: int, rates: Rates) -> tuple[Node, list[Node]]:
    """A node with rates and three without, linked to it."""
    middle = await world.node(number, rates=rates)
    others = [await world.node(number + n) for n in (1, 2, 3)]
    for other in others:
        await world.link(middle, other)
    return middle, others


def wire(node: Node) -> tuple[int, int]:
    total = node.transport.total
    assert total.wire_bytes_sent is not None
    assert total.wire_bytes_received is not None
    return total.wire_bytes_sent, total.wire_bytes_received


def over(samples: list[tuple[float, int]], since: float) -> float:
    """Most bytes that any `WINDOW_S` that begins after `since` carried beyond the rate, in seconds
    of the rate.
    """
    best = 0.0
    first = 0
    for now, size in samples:
        while samples[first][0] < max(since, now - WINDOW_S):
            first += 1
        if now - samples[first][0] > 0.98 * WINDOW_S:
            best = max(best, (size - samples[first][1]) / RATE - (now - samples[first][0]))
    return best


def stood_still(samples: list[tuple[float, int]]) -> float:
    """Seconds in which this process didn't run, beyond what a rate makes up for: it promises bytes
    for time, not for stalls.

    They happen beside other work: a full garbage collection of a test process takes a quarter of a
    second of a whole core.
    """
    times = [now for now, _ in samples]
    return sum(max(0.0, then - now - SEARCH_S - BURST_S) for now, then in pairwise(times))


async def slowest_round_trip(one: Node, two: Node, end: float) -> float:
    slowest = 0.0
    number = 0
    while time.monotonic() < end:
        number += 1
        began = time.monotonic()
        for a, b in ((one, two), (two, one)):
            a.transport.send(b.peer, b"news %d" % number)
            await b.until(lambda: Frame(a.peer, b"news %d" % number) in b.events[-100:])  # noqa: B023
        slowest = max(slowest, time.monotonic() - began)
        await asyncio.sleep(0.1)
    return slowest


@pytest.mark.long
async def test_both_rates_hold_on_the_wire_in_any_window_of_time(world: World) -> None:
    sender, readers = await hub(world, 1, Rates(upload=RATE))
    reader, senders = await hub(world, 11, Rates(download=RATE))
    began = time.monotonic()
    talk = [
        asyncio.create_task(slowest_round_trip(sender, readers[0], began + SECONDS)),
        asyncio.create_task(slowest_round_trip(reader, senders[0], began + SECONDS)),
    ]
    up: list[tuple[float, int]] = []
    down: list[tuple[float, int]] = []
    while (now := time.monotonic() - began) < SECONDS:
        for one, two in [(sender, other) for other in readers] + [
            (other, reader) for other in senders
        ]:
            while one.transport.send(two.peer, FRAME, bulk=True):
                pass
        up.append((now, wire(sender)[0]))
        down.append((now, wire(reader)[1]))
        await asyncio.sleep(SEARCH_S)
    for samples in (up, down):
        assert over(samples, since=1.0) <= OVER_S
        assert samples[-1][1] >= 0.95 * RATE * (samples[-1][0] - stood_still(samples))
    sent = [traffic.bytes_sent for traffic in sender.transport.traffic().values()]
    received = [traffic.bytes_received for traffic in reader.transport.traffic().values()]
    for shares in (sent, received):
        assert max(shares) - min(shares) <= 0.25 * max(shares) + 2 * len(FRAME), "somebody starves"
    assert max(await asyncio.gather(*talk)) < 0.5
    for node in (sender, reader):
        assert node.all(PeerDown) == []


async def test_a_frame_that_we_slow_down_ourselves_ends_no_link(world: World) -> None:
    hasty = replace(LIMITS, write_s_max=1.0, read_s_max=1.0, control_read_s_max=1.0)

    async def slow(number: int, up: Rates, down: Rates) -> None:
        one = await world.node(number, hasty, rates=up)
        two = await world.node(number + 1, hasty, rates=down)
        await world.link(one, two)
        began = time.monotonic()
        one.transport.send(two.peer, bytes(LIMITS.bulk_frame_bytes_max), bulk=True)
        assert len((await two.next(Frame)).data) == LIMITS.bulk_frame_bytes_max
        assert time.monotonic() - began > 2.0
        assert one.all(PeerDown) == two.all(PeerDown) == []

    await asyncio.gather(
        slow(1, Rates(upload=100_000), Rates()), slow(3, Rates(), Rates(download=100_000))
    )


async def test_two_slow_sides_meet_at_the_slower_rate(world: World) -> None:
    one = await world.node(1, rates=Rates(upload=400_000))
    two = await world.node(2, rates=Rates(download=100_000))
    await world.link(one, two)
    began = time.monotonic()
    one.transport.send(two.peer, bytes(200_000), bulk=True)
    await two.next(Frame)
    assert 1.6 < time.monotonic() - began < COME_S


async def test_a_ration_of_nothing_ends_links_and_a_new_one_lets_them_come_back(
    world: World,
) -> None:
    one, two = await world.pair()
    flows: asyncio.Queue[Flow] = asyncio.Queue()
    used = sum(wire(one))
    one.transport.set_data_cap(DataCap(used + 10**9, used + 10**9), flows.put_nowait)
    one.transport.send(two.peer, b"talk")
    await two.next(Frame)
    assert flows.empty()
    one.transport.set_data_cap(DataCap(0, 0), flows.put_nowait)
    async with asyncio.timeout(COME_S):
        assert await flows.get() is Flow.NOTHING
    await one.next(PeerDown)
    await two.next(PeerDown)
    silent = sum(wire(one))
    two.transport.dial(one.peer, one.transport.addresses)
    await two.next(DialFailed)
    assert sum(wire(one)) - silent < 200
    assert len(one.all(PeerUp)) == 1
    one.transport.set_data_cap(DataCap(10**9, 10**9), flows.put_nowait)
    async with asyncio.timeout(COME_S):
        assert await flows.get() is Flow.ALL
    await world.link(two, one)


async def test_links_without_bulk_outlive_the_end_of_bulk(world: World) -> None:
    one, two = await world.pair()
    flows: asyncio.Queue[Flow] = asyncio.Queue()
    one.transport.set_data_cap(DataCap(0, 10**9), flows.put_nowait)
    async with asyncio.timeout(COME_S):
        assert await flows.get() is Flow.CONTROL
    assert one.transport.send(two.peer, FRAME, bulk=True)
    one.transport.send(two.peer, b"talk")
    assert (await two.next(Frame)).data == b"talk"
    await asyncio.sleep(0.2)
    assert len(two.all(Frame)) == 1, "the model waits"
    one.transport.set_data_cap(DataCap(10**9, 10**9), flows.put_nowait)
    assert (await two.next(Frame, 2)).data == FRAME
    assert one.all(PeerDown) == []
