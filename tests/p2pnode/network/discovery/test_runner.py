"""Discovery with sources that fail, hang, return junk or recover. Time is virtual."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from p2pnode.network.discovery import runner as discovery_module
from p2pnode.network.discovery.interface import OnAddresses
from p2pnode.network.discovery.runner import ADDRESSES_MAX, PUSHED_MAX, Discovery, usable
from p2pnode.network.discovery.sources import STATIC_ADDRESSES_MAX as STATIC_MAX
from p2pnode.network.discovery.sources import StaticAddresses
from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.wire.identity import Identity, peer_text
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.status.network import DiscoveryStatus
from tests.support.core import Bench
from tests.support.core import address as core_address
from tests.support.core import identity as core_identity
from tests.support.waiting import COME_S

ME = Identity(b"\x63" * 32).peer


def address(number: int, where: str = "/ip4/192.0.2.7/tcp/4001") -> str:
    """An address of peer `number`."""
    return f"{where}/p2p/{peer_text(Identity(number.to_bytes(32, 'big')).peer)}"


A = address(1)
B = address(2)
C = address(3)


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(discovery_module, "RETRY_S_MIN", 0.01)
    monkeypatch.setattr(discovery_module, "RETRY_S_MAX", 0.08)
    monkeypatch.setattr(discovery_module, "ANSWER_S_MAX", 0.1)
    monkeypatch.setattr(discovery_module, "CHECK_S", 0.01)


@pytest.fixture(autouse=True)
async def virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the event loop skip to its next timer, so that the machine's load has no effect."""
    loop: Any = asyncio.get_running_loop()
    select = loop._selector.select
    now = loop.time()

    def skip(timeout: float | None) -> Any:
        nonlocal now
        now += (timeout or 0.0) + 1e-6
        return select(None if timeout is None else 0)

    monkeypatch.setattr(loop._selector, "select", skip)
    monkeypatch.setattr(loop, "time", lambda: now)
    monkeypatch.setattr(discovery_module, "time", SimpleNamespace(monotonic=loop.time))


@dataclass
class Poll:
    """A `PollSource` of one function."""

    name: str
    find: Callable[[], Awaitable[Any]]
    announces: bool = False


@dataclass
class Push:
    """A `PushSource` of one function."""

    name: str
    listen: Callable[[OnAddresses], Awaitable[None]]


class Swarm:
    """Records the results and requests of a running discovery."""

    def __init__(self, *sources: Poll | Push) -> None:
        self.found: list[str] = []
        self.needs_peers = True
        self.discovery = Discovery(
            {source.name: source for source in sources},
            self.found.extend,
            lambda: self.needs_peers,
            random.Random(1),
        )

    def row(self, name: str) -> DiscoveryStatus:
        return next(row for row in self.discovery.status() if row.source == name)

    async def until(self, condition: Callable[[], Any], seconds: float = COME_S) -> None:
        async with asyncio.timeout(seconds):
            while not condition():  # noqa: ASYNC110 - a discovery tells of itself when asked
                await asyncio.sleep(0.005)


@asynccontextmanager
async def running(*sources: Poll | Push) -> AsyncIterator[Swarm]:
    swarm = Swarm(*sources)
    task = asyncio.create_task(swarm.discovery.run())
    try:
        yield swarm
        assert not task.done(), "discovery keeps running"
    finally:
        task.cancel()
        await asyncio.wait([task], timeout=COME_S)
        assert task.cancelled()


def given(*addresses: str) -> Poll:
    source = StaticAddresses()
    for address in addresses:
        source.add(address)
    return Poll("given", source.find)


@pytest.mark.realtime
async def test_failing_source_backs_off_and_recovers() -> None:
    times: list[float] = []
    works = False

    async def moody() -> Sequence[str]:
        times.append(asyncio.get_running_loop().time())
        if not works:
            raise OSError("the network is down")
        return [B]

    async with running(Poll("moody", moody), given(A)) as swarm:
        await swarm.until(lambda: len(times) >= 6)
        assert A in swarm.found, "the other sources continue"
        assert swarm.row("moody").error == "OSError: the network is down"
        assert swarm.row("given").error is None
        pauses = [late - early for early, late in pairwise(times)]
        assert pauses[3] > 2 * pauses[0], "the pause grows"
        works = True
        await swarm.until(lambda: B in swarm.found)
        assert swarm.row("moody").error is None
        assert swarm.row("moody").found == 1
        asked = len(times)
        works = False
        await swarm.until(lambda: len(times) >= asked + 3)
        pauses = [late - early for early, late in pairwise(times[asked:])]
        assert pauses[0] < 0.06, "a success resets the pause"


@pytest.mark.realtime
async def test_sources_are_polled_only_while_peers_are_needed() -> None:
    async with running(given(A)) as swarm:
        await swarm.until(lambda: swarm.found)
        swarm.needs_peers = False
        await asyncio.sleep(0.05)
        swarm.found.clear()
        await asyncio.sleep(0.1)
        assert not swarm.found
        swarm.needs_peers = True
        await swarm.until(lambda: swarm.found == [A], 0.5)


@pytest.mark.realtime
async def test_announcing_source_is_always_polled() -> None:
    asked: list[int] = []

    async def announcing() -> Sequence[str]:
        asked.append(1)
        return ()

    async with running(Poll("announcing", announcing, announces=True)) as swarm:
        swarm.needs_peers = False
        await swarm.until(lambda: len(asked) > 2)


@pytest.mark.realtime
@pytest.mark.parametrize("stubborn", [False, True])
async def test_hanging_source_times_out(stubborn: bool) -> None:
    calls: list[int] = []
    let_go = asyncio.Event()

    async def hang() -> Sequence[str]:
        calls.append(1)
        while True:
            try:
                await let_go.wait()
                return [B]
            except asyncio.CancelledError:
                if not stubborn:
                    raise

    async with running(Poll("hang", hang), given(A)) as swarm:
        await swarm.until(lambda: swarm.row("hang").error)
        assert swarm.row("hang").error == "no answer within 0.1 s"
        assert A in swarm.found
        if stubborn:
            await asyncio.sleep(0.3)
            assert len(calls) == 1, "a source that cannot be canceled is not started twice"
            let_go.set()
        else:
            await swarm.until(lambda: len(calls) > 1)
            let_go.set()
        await swarm.until(lambda: B in swarm.found)


def endless() -> Iterator[str]:
    while True:
        yield "junk"


class Nasty:
    """Returns a worse result on each call."""

    answers: tuple[Any, ...] = (
        None,
        7,
        "not a list",
        b"bytes",
        [None, 7, b"x"],
        [A + "\n"],
        ["/ip4/1.2.3.4/tcp/1"],
        ["x" * 10_000_000],
        {"a": 1},
        endless(),
        [f"/ip4/192.0.2.7/tcp/1/p2p/{'1' * 52}"],
        [["nested"]],
    )

    def __init__(self) -> None:
        self.count = 0

    async def __call__(self) -> Any:
        self.count += 1
        return self.answers[self.count % len(self.answers)]


@pytest.mark.realtime
async def test_invalid_results_are_dropped_and_reported() -> None:
    nasty = Nasty()
    async with running(Poll("nasty", nasty), given(A)) as swarm:
        await swarm.until(lambda: nasty.count > 2 * len(nasty.answers), 20)
        assert set(swarm.found) == {A}
        assert swarm.row("nasty").error
        assert swarm.row("nasty").found == 0


@pytest.mark.realtime
async def test_source_that_ends_does_not_affect_others() -> None:
    async def suicidal() -> Sequence[str]:
        raise asyncio.CancelledError

    async def listens_and_ends(found: OnAddresses) -> None:
        found([B])

    async def listens_and_fails(found: OnAddresses) -> None:
        raise PermissionError("no multicast here")

    async def listens_and_cancels(found: OnAddresses) -> None:
        raise asyncio.CancelledError

    push_sources = (
        Push("ends", listens_and_ends),
        Push("fails", listens_and_fails),
        Push("cancels", listens_and_cancels),
    )
    async with running(Poll("suicidal", suicidal), *push_sources, given(A)) as swarm:
        await swarm.until(lambda: {A, B} <= set(swarm.found))
        await swarm.until(
            lambda: all(swarm.row(name).error for name in ("suicidal", "ends", "fails", "cancels"))
        )
        assert swarm.row("fails").error == "PermissionError: no multicast here"


@pytest.mark.realtime
async def test_pushed_addresses_are_repeated_when_peers_are_needed() -> None:
    async def listen(found: OnAddresses) -> None:
        found(())  # it works, but has found no peer yet
        await speak.wait()
        found([B])
        await asyncio.Event().wait()

    speak = asyncio.Event()
    async with running(Push("radio", listen)) as swarm:
        await swarm.until(lambda: swarm.row("radio").found is not None)
        assert swarm.row("radio").found == 0
        swarm.needs_peers = False
        await asyncio.sleep(0.05)
        speak.set()
        await swarm.until(lambda: swarm.found == [B])
        await asyncio.sleep(0.1)
        assert swarm.found == [B], "reported only once while the node has peers"
        swarm.needs_peers = True
        await swarm.until(lambda: len(swarm.found) > 1)
        assert set(swarm.found) == {B}


@pytest.mark.realtime
async def test_pushed_addresses_are_bounded_and_rate_limited() -> None:
    flood = [[address(1000 * number + n) for n in range(200)] for number in range(20)]

    async def shout(found: OnAddresses) -> None:
        for addresses in flood:
            found(addresses)
        await asyncio.Event().wait()

    async with running(Push("shouter", shout), given(A)) as swarm:
        await swarm.until(lambda: A in swarm.found)
        await asyncio.sleep(0.05)
        assert swarm.row("shouter").found <= PUSHED_MAX
        assert PUSHED_MAX <= len(set(swarm.found)) <= 2 * PUSHED_MAX + 20, (
            "new addresses are rate limited"
        )


@pytest.mark.realtime
async def test_failed_push_source_is_restarted() -> None:
    starts: list[int] = []

    async def listen(found: OnAddresses) -> None:
        starts.append(1)
        if len(starts) < 4:
            raise OSError("the interface is down")
        found([B])
        await asyncio.Event().wait()

    async with running(Push("radio", listen)) as swarm:
        await swarm.until(lambda: B in swarm.found)
        row = swarm.row("radio")
        assert (row.error, row.found) == (None, 1)
        assert len(starts) == 4


@pytest.mark.realtime
async def test_silent_push_source_is_restarted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(discovery_module, "SILENCE_S_MAX", 0.15)
    starts: list[int] = []

    async def listen(found: OnAddresses) -> None:
        starts.append(1)
        for _ in range(5):
            await asyncio.sleep(0.05)
            found(())
        await asyncio.Event().wait()

    async with running(Push("radio", listen), given(A)) as swarm:
        await swarm.until(lambda: swarm.row("radio").error)
        assert swarm.row("radio").error == "unresponsive for 0.15 s"
        await swarm.until(lambda: len(starts) > 2)


@pytest.mark.realtime
async def test_source_that_raises_on_call_does_not_affect_others() -> None:
    def broken(*nothing: object) -> Any:
        raise RuntimeError("not even a coroutine")

    async with running(Poll("asked", broken), Push("heard", broken), given(A)) as swarm:
        await swarm.until(
            lambda: swarm.row("asked").error and swarm.row("heard").error and A in swarm.found
        )
        assert (
            swarm.row("heard").error
            == swarm.row("asked").error
            == "RuntimeError: not even a coroutine"
        )


async def test_static_addresses_are_bounded() -> None:
    kept = StaticAddresses()
    kept.add(A)
    for number in range(STATIC_MAX):
        kept.add(address(number + 10))
        kept.add(address(number + 10))
    assert len(addresses := await kept.find()) == STATIC_MAX
    assert addresses[0] == address(10)


def test_usable_keeps_only_valid_addresses() -> None:
    assert usable([A, A, B]) == (A, B)
    assert len(usable(address(number) for number in range(1000))) == ADDRESSES_MAX
    assert (
        usable([A + "é", " " + A, A[1:], A + "/p2p-circuit", "/p2p/" + A.rpartition("/")[2]]) == ()
    )
    relayed = f"{A}/p2p-circuit/p2p/{B.rpartition('/')[2]}"
    assert usable([relayed]) == (relayed,)


# --- the core's use of addresses ------------------------------------------------------------------


def test_new_address_of_known_peer_is_preferred_after_failure() -> None:
    bench = Bench(contacts=[1])
    fresh = core_address(1).replace("/sim/1", "/sim/99")
    bench.do(ev.Join((fresh,)))
    assert Bench.of(fx.Dial, bench.all) == [
        fx.Dial(core_identity(1).peer, (core_address(1), fresh))
    ]
    bench.do(ev.DialFailed(core_identity(1).peer, (core_address(1), fresh), "no answer"))
    assert Bench.of(fx.Dial, bench.wait(LAPTOP.redial_s_max)) == [
        fx.Dial(core_identity(1).peer, (fresh, core_address(1)))
    ]


def test_seed_table_is_bounded_and_keeps_newest() -> None:
    bench = Bench(limits=replace(LAPTOP, contacts_known_max=8, dials_max=1))
    bench.do(ev.Join(tuple(core_address(n) for n in range(1, 40))))
    bench.do(ev.Join((core_address(1), core_address(39))))
    seeds = bench.core._membership.address_book.seeds
    assert len(seeds) == 8
    assert list(seeds)[-2:] == [core_identity(1).peer, core_identity(39).peer]
