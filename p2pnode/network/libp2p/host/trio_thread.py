"""Run trio in a separate thread, and pass calls and messages between it and an asyncio loop.

py-libp2p needs trio, while the rest of the node uses asyncio. A message changes threads once, not
once per chunk, and a burst of messages wakes the other side once. A separate thread moves 402 MB/s.
trio's guest mode moves only 163 MB/s, because it needs a thread hop for each I/O wait.

The design follows anyio's blocking portal, except that cancellation waits for the trio side to
unwind.
"""

import asyncio
import concurrent.futures
import logging
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

START_S_MAX = 30.0  # trio starts in milliseconds.

log = logging.getLogger(__name__)


class BridgeClosed(RuntimeError):
    """The trio thread is not running, or stopped before a call finished."""


class Mailbox:
    """Passes calls from one thread to another, in order. A burst wakes the reader once.

    An exception in one call is logged and does not affect the next.

    Args:
        wake: Schedules its argument to be called in the reader's thread.
    """

    def __init__(self, wake: Callable[[Callable[[], None]], None]) -> None:
        self._wake = wake
        self._messages: deque[Callable[[], object]] = deque()
        self._scheduled = False

    def post[*Ts](self, function: Callable[[*Ts], object], *args: *Ts) -> None:
        """Queue `function(*args)` without blocking. It is dropped if the reader has stopped."""
        self._messages.append(partial(function, *args))
        if not self._scheduled:
            self._schedule()

    def _schedule(self) -> None:
        self._scheduled = True
        try:
            self._wake(self._drain)
        except RuntimeError:  # The loop is closed, or trio has finished.
            self._messages.clear()

    def _drain(self) -> None:
        # Clear the flag first, so that a concurrent message is either seen here or wakes the reader
        # again.
        self._scheduled = False
        for _ in range(len(self._messages)):
            try:
                self._messages.popleft()()
            except Exception:
                log.exception("a call between the asyncio and trio threads failed")
        if self._messages and not self._scheduled:
            # Leave newer messages for the next turn, so that a flood cannot block the loop.
            self._schedule()


class TrioThread:
    """Runs `trio.run` in a daemon thread.

    Call the methods from asyncio, except `post`, which is safe in any thread.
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
        assert self._thread is None, "a trio thread can be started only once"
        for future in (self._ready, self._done):
            # Otherwise, cancelling an asyncio waiter would cancel the future.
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

    def post[*Ts](self, function: Callable[[*Ts], object], *args: *Ts) -> None:
        """Schedule `function(*args)` in the trio thread. Its exceptions are logged.

        Raises:
            BridgeClosed: The trio thread is not running.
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

    async def call[*Ts, T](self, function: Callable[[*Ts], Awaitable[T]], *args: *Ts) -> T:
        """Run an async function in the trio thread, and return its result or raise its exception.

        If the awaiting task is cancelled, the trio task is cancelled too, and this waits until it
        has unwound.

        Raises:
            BridgeClosed: The thread stopped before the call finished.
        """
        done: concurrent.futures.Future[T] = concurrent.futures.Future()
        done.set_running_or_notify_cancel()  # See `start`.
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
            except RuntimeError:  # The nursery is closed.
                done.set_exception(BridgeClosed("the trio thread has stopped"))

        self.post(spawn)
        result = asyncio.wrap_future(done)
        try:
            await asyncio.wait([result])
        except asyncio.CancelledError:
            if not result.done():
                with suppress(BridgeClosed):
                    self.post(scope.cancel)
                while not result.done():
                    # Cancelled again; the trio side is already unwinding.
                    with suppress(asyncio.CancelledError):
                        await asyncio.wait([result])
            # Mark the exception as retrieved. The cancellation takes precedence.
            result.exception()
            raise
        return result.result()

    async def stop(self, seconds: float) -> None:
        """Cancel everything in the thread and wait for it to end. This may be called again.

        Raises:
            TimeoutError: The thread did not end within `seconds`.
        """
        if self._thread is None:
            return
        # A cancelled `start` may still be in progress.
        async with asyncio.timeout(seconds):
            await asyncio.wait((asyncio.wrap_future(self._ready),))
        if self._nursery is None:
            return  # trio never ran
        with suppress(BridgeClosed):
            self.post(self._nursery.cancel_scope.cancel)
        async with asyncio.timeout(seconds):
            await asyncio.wait((asyncio.wrap_future(self._done),))
        self._thread.join(seconds)
