"""Runs trio in a thread of its own, and passes calls and messages between it and an asyncio loop.

Owns the thread, the hand-over in both directions, and what happens to pending calls when either
side stops. Must never know the meaning of a message. Nothing outside `p2pnode/network/libp2p/` may
import trio.

A message crosses threads once, not once per chunk, and a burst of messages wakes the other side
once. A thread of its own moves 402 MB/s; trio's guest mode moves 163 MB/s, because epoll in guest
mode costs a thread hop per I/O wait.

Idea: anyio's blocking portal, with cancellation that waits for the trio side to unwind.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar, TypeVarTuple

import trio

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

START_S_MAX = 30.0  # trio needs milliseconds; a machine that is this late is broken

log = logging.getLogger(__name__)


class BridgeClosed(RuntimeError):
    """The trio thread has stopped, or stopped before a call was finished."""


class Mailbox:
    """Passes calls from one thread to another, in order; a burst wakes the reader once.

    `wake(drain)` must have `drain` called soon in the reader's thread. One thread posts, one thread
    reads. An exception of a call is logged, and the next call is made.
    """

    def __init__(self, wake: Callable[[Callable[[], None]], None]) -> None:
        self._wake = wake
        self._messages: deque[Callable[[], object]] = deque()
        self._scheduled = False

    def post(self, function: Callable[[*Ts], object], *args: *Ts) -> None:
        """Queue the call `function(*args)`.

        Never waits, never raises: when the reader has stopped, calls are dropped.
        """
        self._messages.append(partial(function, *args))
        if not self._scheduled:
            self._schedule()

    def _schedule(self) -> None:
        self._scheduled = True
        try:
            self._wake(self._drain)
        except RuntimeError:  # the loop is closed, or trio has finished (BridgeClosed)
            self._messages.clear()

    def _drain(self) -> None:
        # Clear the flag before emptying the queue: a message posted meanwhile is then seen here, or
        # wakes us again.
        self._scheduled = False
        for _ in range(len(self._messages)):
            try:
                self._messages.popleft()()
            except Exception:
                log.exception("a message across the bridge was not handled")
        if self._messages and not self._scheduled:
            # Newer messages wait for another turn, so that a flood can't block the loop.
            self._schedule()


class TrioThread:
    """Runs `trio.run` in a daemon thread.

    Call all methods on the asyncio side; `post` may be called from any thread.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._token: trio.lowlevel.TrioToken | None = None
        self._nursery: trio.Nursery | None = None
        self._thread: threading.Thread | None = None
        self._ready: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._done: concurrent.futures.Future[None] = concurrent.futures.Future()

    async def start(self) -> None:
        """Start the thread and wait until trio runs in it."""
        assert self._thread is None, "a trio thread starts once"
        for future in (self._ready, self._done):
            # Else cancelling a waiter on the asyncio side would cancel it.
            future.set_running_or_notify_cancel()
        self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
        self._thread.start()
        async with asyncio.timeout(START_S_MAX):
            await asyncio.wrap_future(self._ready)

    def _run(self) -> None:
        try:
            trio.run(self._main)
        except BaseException as error:
            log.exception("the trio thread %s failed", self._name)
            if not self._ready.done():
                self._ready.set_exception(error)
        finally:
            self._done.set_result(None)

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as self._nursery:
            self._ready.set_result(None)
            await trio.sleep_forever()

    def post(self, function: Callable[[*Ts], object], *args: *Ts) -> None:
        """Have `function(*args)` called in the trio thread.

        Exceptions are logged. Raises BridgeClosed when trio doesn't run.
        """

        def guarded() -> None:
            try:
                function(*args)
            except Exception:
                log.exception("a call in the trio thread %s failed", self._name)

        if self._token is None:
            raise BridgeClosed("the trio thread has not started")
        try:
            self._token.run_sync_soon(guarded)
        except trio.RunFinishedError:
            raise BridgeClosed("the trio thread has stopped") from None

    async def call(self, function: Callable[[*Ts], Awaitable[T]], *args: *Ts) -> T:
        """Run an async trio function in the trio thread and return what it returns, or raise what
        it raises.

        When the awaiting task is cancelled, the trio task is cancelled and has unwound before the
        await ends. Raises BridgeClosed when the thread stops first.
        """
        done: concurrent.futures.Future[T] = concurrent.futures.Future()
        done.set_running_or_notify_cancel()  # else cancelling the awaiting task would cancel it
        scope = trio.CancelScope()

        async def run() -> None:
            try:
                with scope:
                    done.set_result(await function(*args))
                    return
                done.set_exception(BridgeClosed("the call was cancelled"))
            except Exception as failure:
                done.set_exception(failure)
            except BaseException:  # trio.Cancelled: the thread is stopping
                done.set_exception(BridgeClosed("the trio thread has stopped"))
                raise

        def spawn() -> None:
            assert self._nursery is not None
            try:
                self._nursery.start_soon(run)
            except RuntimeError:  # the nursery is closed
                done.set_exception(BridgeClosed("the trio thread has stopped"))

        self.post(spawn)
        answer = asyncio.wrap_future(done)
        try:
            return await asyncio.shield(answer)
        except asyncio.CancelledError:
            if not answer.done():
                with suppress(BridgeClosed):
                    self.post(scope.cancel)
                while not answer.done():
                    # Cancelled again; the trio side is already unwinding.
                    with suppress(asyncio.CancelledError):
                        await asyncio.wait([answer])
            answer.exception()  # mark it as retrieved: our own cancellation takes precedence
            raise

    async def stop(self, seconds: float) -> None:
        """Cancel what runs in the thread and wait for its end.

        May be called twice. Raises TimeoutError after `seconds`.
        """
        if self._thread is None:
            return
        # `stop` may be called while a cancelled `start` is still under way.
        async with asyncio.timeout(seconds):
            await asyncio.wait((asyncio.wrap_future(self._ready),))
        if self._nursery is None:
            return  # trio never ran
        with suppress(BridgeClosed):
            self.post(self._nursery.cancel_scope.cancel)
        async with asyncio.timeout(seconds):
            await asyncio.shield(asyncio.wrap_future(self._done))
        self._thread.join(seconds)
