"""An event loop in virtual time, and threads that take turns with it.

Exactly one of them holds the *baton* and runs. A thread gives it back when it blocks on one of the
classes here, which stand in for those of the standard library. Time passes only when all wait.
They are real threads, because torch keeps `no_grad` and its other modes per thread.
"""

import asyncio
import concurrent.futures
import contextvars
import queue
import selectors
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Self

START_S = 1000.0
TURN_S = 1e-6  # As on a real clock, a timer that is due at once can't stop time.

_local = threading.local()


class _SkippingSelector(selectors.PollSelector):
    now = START_S

    def select(self, timeout: float | None = None) -> list[Any]:
        # The event loop has one socket of its own. A control socket delivers without a delay.
        if len(self.get_map()) > 1 and (ready := super().select(0)):
            return ready
        assert timeout is not None, "everything waits forever"
        self.now += max(TURN_S, timeout)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """Skips to its next timer instead of sleeping, and runs an executor's work at once."""

    def __init__(self) -> None:
        self._clock = _SkippingSelector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        return asyncio.wrap_future(InlineExecutor().submit(func, *args), loop=self)

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Any = None) -> Any:
        return self.call_soon(callback, *args, context=context)

    def add_signal_handler(self, sig: Any, callback: Any, *args: Any) -> None:
        """Signals belong to the program that runs the lab."""


class InlineExecutor(concurrent.futures.Executor):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        pass

    def submit(self, work: Any, /, *args: Any, **kwargs: Any) -> concurrent.futures.Future[Any]:
        result = concurrent.futures.Future[Any]()
        try:
            result.set_result(work(*args, **kwargs))
        except Exception as error:
            result.set_exception(error)
        return result


class Thread:
    """Like `threading.Thread`. It inherits its creator's context variables."""

    def __init__(self, *, target: Callable[[], object], name: str = "", daemon: bool = True):
        self._loop = _local.thread._loop if is_in_thread() else asyncio.get_running_loop()
        self._target = target
        self._turn = queue.SimpleQueue[None]()
        self._returned = queue.SimpleQueue[None]()
        self._ended = Event()
        self._wakeup: asyncio.Handle | None = None
        self._interruption: BaseException | None = None
        run = contextvars.copy_context().run
        self._thread = threading.Thread(target=run, args=(self._run,), name=name, daemon=daemon)

    def start(self) -> None:
        self._thread.start()
        self.wake()

    def is_alive(self) -> bool:
        return self._thread.is_alive() and not self._ended.is_set()

    def join(self, timeout: float | None = None) -> None:
        self._ended.wait(timeout)

    def interrupt(self, error: BaseException) -> None:
        """Raise `error` where the thread is blocked."""
        self._interruption = error
        self.wake()

    def wake(self) -> None:
        if self._wakeup is not None:
            self._wakeup.cancel()
        self._wakeup = self._loop.call_soon(self._lend_baton)

    def block(self, timeout: float | None) -> None:
        """Give the baton back until `wake` or the timeout. Only the thread itself calls this."""
        if timeout is not None:
            self._wakeup = self._loop.call_later(timeout, self._lend_baton)
        self._wait_for_baton()
        if (error := self._interruption) is not None:
            self._interruption = None
            raise error

    def _wait_for_baton(self) -> None:
        self._returned.put(None)
        self._turn.get()

    def _lend_baton(self) -> None:
        if not self._ended.is_set():
            self._turn.put(None)
            self._returned.get()
        if self._ended.is_set():
            self._thread.join()

    def _run(self) -> None:
        _local.thread = self
        self._turn.get()
        try:
            self._target()
        finally:
            self._ended.set()
            self._returned.put(None)


class LoopOwner(Thread):
    """Makes the caller a `Thread`, which runs the event loop whenever it is blocked."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop
        self._wakeup = None
        self._interruption = None

    def __enter__(self) -> Self:
        _local.thread = self
        return self

    def __exit__(self, *error: object) -> None:
        del _local.thread

    def _wait_for_baton(self) -> None:
        del _local.thread
        try:
            self._loop.run_forever()
        finally:
            _local.thread = self
            if self._wakeup is not None:  # The rest of the last turn may have called `wake` again.
                self._wakeup.cancel()

    def _lend_baton(self) -> None:
        self._loop.stop()


def run_coroutine(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Like `asyncio.run`, for a `Thread`."""
    is_done = Event()
    task = _local.thread._loop.create_task(coroutine)
    task.add_done_callback(lambda _: is_done.set())
    is_done.wait()
    return task.result()


def is_in_thread() -> bool:
    """Return True if the caller is a `Thread`, and not the event loop."""
    return hasattr(_local, "thread")


def sleep(seconds: float) -> None:
    _local.thread.block(seconds)


class Event:
    """Like `threading.Event`."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiting: list[Thread] = []

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        for thread in self._waiting:
            thread.wake()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        if not self._is_set:
            self._waiting.append(_local.thread)
            try:
                _local.thread.block(timeout)
            finally:
                self._waiting.remove(_local.thread)
        return self._is_set


class SimpleQueue:
    """Like `queue.SimpleQueue`, for one consumer."""

    def __init__(self) -> None:
        self._items = deque[Any]()
        self._has_items = Event()

    def empty(self) -> bool:
        return not self._items

    def put(self, item: Any) -> None:
        self._items.append(item)
        self._has_items.set()

    def get(self, timeout: float | None = None) -> Any:
        if not self._has_items.wait(timeout):
            raise queue.Empty
        if len(self._items) == 1:
            self._has_items.clear()
        return self._items.popleft()


class Future(concurrent.futures.Future[Any]):
    def result(self, timeout: float | None = None) -> Any:
        is_done = Event()
        self.add_done_callback(lambda _: is_done.set())
        is_done.wait(timeout)
        return super().result(0)
