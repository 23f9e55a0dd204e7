"""The bridge between asyncio and trio: calls, cancellation, exceptions and shutdown."""

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Callable

import pytest
import trio

from p2pnode.network.libp2p.host.trio_thread import BridgeClosed, Mailbox, TrioThread
from tests.support.waiting import COME_S, NEVER_S

pytestmark = pytest.mark.realtime


@pytest.fixture
async def bridge() -> AsyncIterator[TrioThread]:
    thread = TrioThread("test-trio")
    await thread.start()
    yield thread
    await thread.stop(COME_S)


def alive(name: str) -> bool:
    return name in {thread.name for thread in threading.enumerate()}


async def test_call_runs_in_trio_thread(bridge: TrioThread) -> None:
    async def add(left: int, right: int) -> tuple[int, str]:
        await trio.lowlevel.checkpoint()
        return left + right, threading.current_thread().name

    assert await bridge.call(add, 2, 3) == (5, "test-trio")
    assert await asyncio.gather(*(bridge.call(add, n, 0) for n in range(100))) == [
        (n, "test-trio") for n in range(100)
    ]


async def test_exception_propagates_and_thread_survives(bridge: TrioThread) -> None:
    async def fail() -> None:
        raise KeyError("over there")

    async def fine() -> str:
        return "fine"

    with pytest.raises(KeyError, match="over there"):
        await bridge.call(fail)
    assert await bridge.call(fine) == "fine"


async def test_timeout_and_repeated_cancellation_wait_for_trio_to_unwind(
    bridge: TrioThread,
) -> None:
    steps: list[str] = []

    async def linger() -> None:
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(0.1)
            steps.append("unwound")

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await bridge.call(linger)
    assert steps == ["unwound"]
    task = asyncio.create_task(bridge.call(linger))
    for _ in range(3):
        await asyncio.sleep(0.02)
        task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert steps == ["unwound", "unwound"]


async def test_cancelled_call_logs_nothing(
    bridge: TrioThread, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await bridge.call(trio.sleep_forever)
    assert not caplog.records


async def test_call_cancelled_by_trio_raises_bridge_closed(bridge: TrioThread) -> None:
    async def give_up() -> None:
        with trio.CancelScope() as scope:
            scope.cancel()
            await trio.sleep_forever()

    await bridge.call(give_up)  # a separate cancel scope, independent of the caller

    async def cancel_all() -> None:
        assert bridge._nursery is not None
        bridge._nursery.cancel_scope.cancel()
        await trio.sleep_forever()

    with pytest.raises(BridgeClosed):
        await bridge.call(cancel_all)


async def test_stop_ends_pending_calls_and_thread() -> None:
    thread = TrioThread("short-lived")
    await thread.start()
    calls = [asyncio.create_task(thread.call(trio.sleep_forever)) for _ in range(3)]
    await asyncio.sleep(0.02)
    async with asyncio.timeout(COME_S):
        await thread.stop(NEVER_S)
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(result) for result in results] == [BridgeClosed] * 3
    assert not alive("short-lived")
    await thread.stop(COME_S)
    with pytest.raises(BridgeClosed):
        await thread.call(trio.sleep, 0)
    with pytest.raises(BridgeClosed):
        thread.post(print)


async def test_stop_times_out_if_thread_is_blocked() -> None:
    thread = TrioThread("stubborn")
    await thread.start()
    release = threading.Event()
    thread.post(release.wait)  # a call that blocks the whole thread
    with pytest.raises(TimeoutError):
        await thread.stop(0.1)
    release.set()
    await thread.stop(COME_S)


async def test_exception_in_post_is_logged(
    bridge: TrioThread, caplog: pytest.LogCaptureFixture
) -> None:
    def fail() -> None:
        raise ValueError("in a post")

    bridge.post(fail)
    await bridge.call(trio.sleep, 0)
    assert "a call in the trio thread test-trio failed" in caplog.text


def test_thread_can_be_stopped_from_another_loop() -> None:
    thread = TrioThread("orphan")
    done = threading.Event()

    async def slow() -> None:
        await trio.sleep(0.05)
        done.set()

    async def main() -> None:
        await thread.start()
        thread.post(lambda: thread._nursery and thread._nursery.start_soon(slow))
        pending = asyncio.ensure_future(thread.call(trio.sleep_forever))
        await asyncio.sleep(0.01)
        pending.cancel()

    asyncio.run(main())
    assert done.wait(COME_S)
    asyncio.run(thread.stop(COME_S))
    assert not alive("orphan")


async def test_mailbox_keeps_order_and_wakes_once_per_burst(
    bridge: TrioThread,
) -> None:
    loop = asyncio.get_running_loop()
    got: list[int] = []
    wakes = [0, 0]
    full = asyncio.Event()

    def to_loop(drain: Callable[[], None]) -> None:
        wakes[1] += 1
        loop.call_soon_threadsafe(drain)

    def to_trio(drain: Callable[[], None]) -> None:
        wakes[0] += 1
        bridge.post(drain)

    def take(number: int) -> None:
        got.append(number)
        if len(got) == 5000:
            full.set()

    back = Mailbox(to_loop)
    out = Mailbox(to_trio)
    # Block each reader while its burst is posted, so that scheduling cannot split the burst.
    posted = threading.Event()
    forwarded = threading.Event()
    bridge.post(posted.wait)
    for number in range(5000):
        out.post(back.post, take, number)
    out.post(forwarded.set)
    posted.set()
    assert forwarded.wait(COME_S)
    async with asyncio.timeout(COME_S):
        await full.wait()
    assert got == list(range(5000))
    assert wakes == [1, 1]


async def test_mailbox_logs_failure_and_continues(
    caplog: pytest.LogCaptureFixture,
) -> None:
    loop = asyncio.get_running_loop()
    got: list[float] = []
    box = Mailbox(loop.call_soon_threadsafe)
    with caplog.at_level(logging.ERROR):
        for number in (1, 0, 2):
            box.post(lambda number: got.append(1 / number), number)
        await asyncio.sleep(0.02)
    assert got == [1.0, 0.5]
    assert "ZeroDivisionError" in caplog.text


async def test_posting_to_stopped_reader_is_ignored() -> None:
    thread = TrioThread("gone")
    await thread.start()
    await thread.stop(COME_S)
    box = Mailbox(thread.post)
    box.post(print, 1)
    loop = asyncio.new_event_loop()
    loop.close()
    closed = Mailbox(loop.call_soon_threadsafe)
    closed.post(print, 1)
    assert not closed._messages


async def test_two_threads_are_independent(bridge: TrioThread) -> None:
    other = TrioThread("second-trio")
    await other.start()

    async def name() -> str:
        return threading.current_thread().name

    assert await asyncio.gather(bridge.call(name), other.call(name)) == ["test-trio", "second-trio"]
    await other.stop(COME_S)
    assert await bridge.call(name) == "test-trio"
