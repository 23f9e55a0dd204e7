"""Rate limits and data caps of both transports. Neither may delay control frames."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from itertools import pairwise

import pytest

from p2pnode.config.rates import Rates
from p2pnode.network.limits import TransportLimits
from p2pnode.network.rate_limit import BURST_S
from p2pnode.network.traffic import DataCap, Flow
from p2pnode.protocols.api.events import DialFailed, Frame, PeerDown, PeerUp
from tests.support.transports import Node, World
from tests.support.waiting import COME_S

pytestmark = pytest.mark.realtime

RATE = 200_000
SECONDS = 6.5
WINDOW_S = 5.0
# Any ten seconds carry at most 5% more than the rate, and bursts do not grow with time.
OVER_S = 0.05 * 10
SEARCH_S = 0.02  # between two samples of the counters
FRAME = bytes(20_000)  # small, to make the shares visible
LIMITS = TransportLimits()


async def hub(world: World, number: int, rates: Rates) -> tuple[Node, list[Node]]:
    """A rate-limited node that is linked to three unlimited nodes."""
    middle = await world.node(number, rates=rates)
    others = [await world.node(number + n) for n in (1, 2, 3)]
    for other in others:
        await world.link(middle, other)
    return middle, others


def wire(node: Node) -> tuple[int, int]:
    total = node.transport.total
    assert total.bytes_sent is not None
    assert total.bytes_received is not None
    return total.bytes_sent, total.bytes_received


def over(samples: list[tuple[float, int]], since: float) -> float:
    """Return the largest excess over the rate in any `WINDOW_S` that begins after `since`.

    The excess is measured in seconds at that rate.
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
    """Return the seconds for which this process stalled, beyond what a rate limiter makes up.

    A rate guarantees no bytes for stalled time. Stalls happen under load: a full garbage collection
    in a test process takes 0.25 s of CPU time.
    """
    times = [now for now, _ in samples]
    return sum(max(0.0, then - now - SEARCH_S - BURST_S) for now, then in pairwise(times))


async def slowest_round_trip(alice: Node, bob: Node, end: float) -> float:
    slowest = 0.0
    number = 0
    while time.monotonic() < end:
        number += 1
        began = time.monotonic()
        for a, b in ((alice, bob), (bob, alice)):
            a.transport.send(b.peer, b"news %d" % number)
            await b.until(lambda: Frame(a.peer, b"news %d" % number) in b.events[-100:])  # noqa: B023
        slowest = max(slowest, time.monotonic() - began)
        await asyncio.sleep(0.1)
    return slowest


@pytest.mark.long
async def test_rate_limits_hold_on_wire_in_any_window(world: World) -> None:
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
        for alice, bob in [(sender, other) for other in readers] + [
            (other, reader) for other in senders
        ]:
            while alice.transport.send(bob.peer, FRAME, bulk=True):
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
        assert max(shares) - min(shares) <= 0.25 * max(shares) + 2 * len(FRAME), "a link is starved"
    assert max(await asyncio.gather(*talk)) < 0.5
    for node in (sender, reader):
        assert node.all(PeerDown) == []


async def test_rate_limited_frame_does_not_time_out(world: World) -> None:
    hasty = replace(LIMITS, write_s_max=1.0, read_s_max=1.0, control_read_s_max=1.0)

    async def slow(number: int, up: Rates, down: Rates) -> None:
        alice = await world.node(number, hasty, rates=up)
        bob = await world.node(number + 1, hasty, rates=down)
        await world.link(alice, bob)
        began = time.monotonic()
        alice.transport.send(bob.peer, bytes(LIMITS.bulk_frame_bytes_max), bulk=True)
        assert len((await bob.next(Frame)).data) == LIMITS.bulk_frame_bytes_max
        assert time.monotonic() - began > 2.0
        assert alice.all(PeerDown) == bob.all(PeerDown) == []

    await asyncio.gather(
        slow(1, Rates(upload=100_000), Rates()), slow(3, Rates(), Rates(download=100_000))
    )


async def test_slower_side_sets_rate(world: World) -> None:
    alice = await world.node(1, rates=Rates(upload=400_000))
    bob = await world.node(2, rates=Rates(download=100_000))
    await world.link(alice, bob)
    began = time.monotonic()
    alice.transport.send(bob.peer, bytes(200_000), bulk=True)
    await bob.next(Frame)
    assert 1.6 < time.monotonic() - began < COME_S


async def test_exhausted_data_cap_closes_links_until_raised(
    world: World,
) -> None:
    alice, bob = await world.pair()
    flows: asyncio.Queue[Flow] = asyncio.Queue()
    used = sum(wire(alice))
    alice.transport.set_data_cap(DataCap(used + 10**9, used + 10**9), flows.put_nowait)
    alice.transport.send(bob.peer, b"talk")
    await bob.next(Frame)
    assert flows.empty()
    alice.transport.set_data_cap(DataCap(0, 0), flows.put_nowait)
    async with asyncio.timeout(COME_S):
        assert await flows.get() is Flow.NOTHING
    await alice.next(PeerDown)
    await bob.next(PeerDown)
    silent = sum(wire(alice))
    bob.transport.dial(alice.peer, alice.transport.addresses)
    await bob.next(DialFailed)
    assert sum(wire(alice)) - silent < 200
    assert len(alice.all(PeerUp)) == 1
    alice.transport.set_data_cap(DataCap(10**9, 10**9), flows.put_nowait)
    async with asyncio.timeout(COME_S):
        assert await flows.get() is Flow.ALL
    await world.link(bob, alice)


async def test_idle_links_survive_bulk_limit(world: World) -> None:
    alice, bob = await world.pair()
    flows: asyncio.Queue[Flow] = asyncio.Queue()
    alice.transport.set_data_cap(DataCap(0, 10**9), flows.put_nowait)
    async with asyncio.timeout(COME_S):
        assert await flows.get() is Flow.CONTROL
    assert alice.transport.send(bob.peer, FRAME, bulk=True)
    alice.transport.send(bob.peer, b"talk")
    assert (await bob.next(Frame)).data == b"talk"
    await asyncio.sleep(0.2)
    assert len(bob.all(Frame)) == 1, "the model waits"
    alice.transport.set_data_cap(DataCap(10**9, 10**9), flows.put_nowait)
    assert (await bob.next(Frame, 2)).data == FRAME
    assert alice.all(PeerDown) == []
