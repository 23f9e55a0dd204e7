"""Rate limits and data caps of both transports. Neither may delay control frames."""

import asyncio
import time
from collections import Counter
from itertools import combinations
from typing import NamedTuple

import pytest
import trio
from trio.testing import MockClock

from p2pnode.config.rates import Rates
from p2pnode.network.libp2p.host.shaping import ByteMeter
from p2pnode.network.limits import TransportLimits
from p2pnode.network.rate_limit import RateLimiter
from p2pnode.network.traffic import DataCap, Flow
from p2pnode.protocols.api.events import DialFailed, Frame, PeerDown, PeerUp
from tests.support.transports import Node, World, frame_timeouts, growing_timeouts
from tests.support.waiting import COME_S, NEVER_S

pytestmark = pytest.mark.realtime

RATE = 200_000
SECONDS = 6.5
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


class Sample(NamedTuple):
    """A byte count that was read between two times."""

    earliest: float
    size: int
    latest: float


def excess_s(samples: list[Sample]) -> float:
    """Return the largest excess over the rate between two samples, in seconds at that rate."""
    steady = [sample for sample in samples if sample.size > RATE]  # After the initial windows.
    return max(
        (last.size - first.size) / RATE - (last.latest - first.earliest)
        for first, last in combinations(steady, 2)
    )


@pytest.fixture
def charged(monkeypatch: pytest.MonkeyPatch) -> Counter[RateLimiter]:
    """The bytes that each rate limiter has counted and not refunded."""
    sizes = Counter[RateLimiter]()
    spend = RateLimiter.spend
    refund = RateLimiter.refund

    def counted_spend(limiter: RateLimiter, size: int, now: float) -> float:
        sizes[limiter] += size
        return spend(limiter, size, now)

    def counted_refund(limiter: RateLimiter, size: int) -> None:
        sizes[limiter] -= size
        refund(limiter, size)

    monkeypatch.setattr(RateLimiter, "spend", counted_spend)
    monkeypatch.setattr(RateLimiter, "refund", counted_refund)
    return sizes


@pytest.mark.long
@pytest.mark.parametrize("direction", ["upload", "download"])
async def test_rate_limits_hold_on_wire_in_any_window(
    world: World, charged: Counter[RateLimiter], direction: str
) -> None:
    middle, others = await hub(world, 1, Rates(**{direction: RATE}))
    is_upload = direction == "upload"
    pairs = [(middle, other) if is_upload else (other, middle) for other in others]
    samples: list[Sample] = []
    size = 0
    async with asyncio.timeout(COME_S):
        while size < RATE * SECONDS:
            for alice, bob in pairs:
                while alice.transport.send(bob.peer, FRAME, bulk=True):
                    pass
            await asyncio.sleep(SEARCH_S)
            earliest = time.monotonic()
            sent, received = wire(middle)
            size = sent if is_upload else received
            samples.append(Sample(earliest, size, time.monotonic()))
    assert excess_s(samples) <= OVER_S
    [limiter] = [limiter for limiter in charged if limiter.rate == RATE]
    charged_bytes = charged[limiter]
    assert max(wire(middle)) >= 0.95 * charged_bytes, "part of the rate is wasted"
    links = middle.transport.traffic().values()
    shares = [link.bytes_sent if is_upload else link.bytes_received for link in links]
    assert max(shares) - min(shares) <= 0.25 * max(shares) + 2 * len(FRAME), "a link is starved"

    # From now on, whatever waits for the limiter never arrives.
    limiter.book = lambda size, now: NEVER_S  # type: ignore[method-assign]
    for number in range(10):
        news = b"news %d" % number
        for alice, bob in ((middle, others[0]), (others[0], middle)):
            alice.transport.send(bob.peer, news)
            await bob.until(lambda: Frame(alice.peer, news) in bob.events)  # noqa: B023
        await asyncio.sleep(SEARCH_S)
    assert middle.all(PeerDown) == []


def test_bulk_waits_no_longer_than_rate_requires() -> None:
    async def transfer_s() -> float:
        meter = ByteMeter(Rates(upload=RATE))
        began = trio.current_time()
        for sent in range(100):
            await meter.wait_for_bulk(meter.counter.up, len(FRAME), trio.CancelScope())
            assert trio.current_time() - began <= sent * len(FRAME) / RATE + 1e-6
        return trio.current_time() - began

    virtual_s = trio.run(transfer_s, clock=MockClock(autojump_threshold=0))
    assert virtual_s == pytest.approx(100 * len(FRAME) / RATE, rel=0.05)


async def test_rate_limited_frame_does_not_time_out(world: World) -> None:
    async def arrives(number: int, timeout_s: float, up: Rates, down: Rates) -> bool:
        alice = await world.node(number, frame_timeouts(timeout_s), rates=up)
        bob = await world.node(number + 1, frame_timeouts(timeout_s), rates=down)
        await world.link(alice, bob)
        began = time.monotonic()
        alice.transport.send(bob.peer, bytes(LIMITS.bulk_frame_bytes_max), bulk=True)
        await bob.until(lambda: bool(bob.all(Frame) or bob.all(PeerDown)))
        if alice.all(PeerDown) or bob.all(PeerDown):
            return False
        assert len((await bob.next(Frame)).data) == LIMITS.bulk_frame_bytes_max
        assert time.monotonic() - began > 2 * timeout_s
        return True

    for timeout_s in growing_timeouts(1.0):
        rate = int(100_000 / timeout_s)
        upload = arrives(1, timeout_s, Rates(upload=rate), Rates())
        download = arrives(3, timeout_s, Rates(), Rates(download=rate))
        if all(await asyncio.gather(upload, download)):
            break


async def test_slower_side_sets_rate(world: World) -> None:
    alice = await world.node(1, rates=Rates(upload=400_000))
    bob = await world.node(2, rates=Rates(download=100_000))
    await world.link(alice, bob)
    began = time.monotonic()
    alice.transport.send(bob.peer, bytes(200_000), bulk=True)
    await bob.next(Frame)
    assert time.monotonic() - began > 1.6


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
