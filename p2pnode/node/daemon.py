"""The daemon behind `p2pnode run`: a node and its signal handlers.

The daemon stops cleanly on SIGTERM, SIGINT, SIGHUP, SIGQUIT or a `stop` request. That takes at most
five seconds, unless saving a large model takes longer. On a job's other signals it writes a
checkpoint and continues. A failing peer, disk or training process never stops it. After a
rollback, it replaces its node with one in the new run. It prints nothing, and reports only
through `logging` and a callback.
"""

import asyncio
import contextlib
import logging
import signal
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterable

from p2pnode.config.config import Config
from p2pnode.errors import ConfigError, ErrorCode, P2PNodeError
from p2pnode.ipc.errors import log_level_for
from p2pnode.node.node import Node
from p2pnode.signals import JOB_SIGNALS, PARENT_SIGNAL, STOP_SIGNALS
from p2pnode.status.node import NodeState

log = logging.getLogger(__name__)

WARNING_INTERVAL_S = 5.0  # Between checkpoints on a signal. SIGXCPU arrives every second.


class _DaemonNode(Node):
    """A node that sets `rolled_back` when its run is replaced, and notes if it `was_paused`."""

    def __init__(self, config: Config, *, on_stop_request: Callable[[], None]) -> None:
        super().__init__(config, on_stop_request=on_stop_request)
        self.rolled_back = asyncio.Event()
        self.was_paused = False

    async def _watch_for_rollback(self) -> None:
        await super()._watch_for_rollback()
        self.was_paused = self._running.jobs.progress.is_paused
        self.rolled_back.set()


async def run_daemon(config: Config, ready: Callable[[Node], None] | None = None) -> None:
    """Run a node until a signal or a request stops it.

    Args:
        config: The node's settings.
        ready: Called once the node is running.

    Raises:
        P2PNodeError: The node can't start.
    """
    async with _stop_on_signal() as stop_requested, _warn_on_signal() as warned:
        is_paused = False

        def on_ready(node: Node) -> None:
            nonlocal ready
            if is_paused:
                node.pause(True)
            if ready is not None:
                ready(node)
                ready = None

        while not stop_requested.is_set():
            node = _DaemonNode(config, on_stop_request=stop_requested.set)
            try:
                await _run(node, on_ready, ends=(stop_requested, node.rolled_back), warned=warned)
            except ConfigError as error:
                if error.code is not ErrorCode.JOIN_TIMED_OUT:
                    raise
                log.warning("%s (restarting now)", error)
            else:
                is_paused = node.was_paused


async def run_until_stopped(
    create: Callable[[Callable[[], None]], Node], ready: Callable[[Node], None]
) -> None:
    """Like `run_daemon`, for the one node that `create` makes from a function that stops it."""
    async with _stop_on_signal() as stop_requested, _warn_on_signal() as warned:
        await _run(create(stop_requested.set), ready, ends=(stop_requested,), warned=warned)


async def _run(
    node: Node,
    ready: Callable[[Node], None],
    *,
    ends: Iterable[asyncio.Event],
    warned: asyncio.Event,
) -> None:
    """Run a node until one of the events in `ends` is set."""
    starting = asyncio.create_task(node.start())
    waiting = [asyncio.create_task(event.wait()) for event in ends]
    saving = asyncio.create_task(_checkpoint_when_warned(node, warned))
    try:
        await asyncio.wait((starting, *waiting), return_when=asyncio.FIRST_COMPLETED)
        if not starting.done():
            return  # Stopped during startup.
        await starting
        ready(node)
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        log.info("stopping")
    finally:
        for work in (starting, *waiting, saving):
            work.cancel()
        await asyncio.gather(starting, *waiting, saving, return_exceptions=True)
        await node.stop()


def _stop_on_signal() -> contextlib.AbstractAsyncContextManager[asyncio.Event]:
    """Handle the stop signals, except those ignored by `nohup`, `&` or a loop's node."""
    numbers = [number for number in STOP_SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    return _event_on([*numbers, PARENT_SIGNAL])


def _warn_on_signal() -> contextlib.AbstractAsyncContextManager[asyncio.Event]:
    """Handle the job's signals that have no handler yet."""
    unhandled = (signal.SIG_DFL, signal.SIG_IGN)
    return _event_on(number for number in JOB_SIGNALS if signal.getsignal(number) in unhandled)


@contextlib.asynccontextmanager
async def _event_on(numbers: Iterable[int]) -> AsyncIterator[asyncio.Event]:
    """Yield an event that each of these signals sets."""
    event = asyncio.Event()
    loop = asyncio.get_running_loop()
    previous_handlers = {number: signal.getsignal(number) for number in numbers}
    for number in previous_handlers:
        loop.add_signal_handler(number, event.set)
    try:
        yield event
    finally:
        for number, handler in previous_handlers.items():
            loop.remove_signal_handler(number)
            signal.signal(number, handler or signal.SIG_DFL)


async def _checkpoint_when_warned(node: Node, warned: asyncio.Event) -> None:
    """Save the model after each warning, because a scheduler's next signal may be SIGKILL."""
    while await warned.wait():
        warned.clear()
        if node.state is not NodeState.RUNNING:
            continue
        try:
            await node.checkpoint()
        except (P2PNodeError, OSError, sqlite3.Error) as error:
            log.log(log_level_for(error), "no checkpoint was written after a signal: %s", error)
        else:
            log.info("wrote a checkpoint after a signal; the node continues")
        await asyncio.sleep(WARNING_INTERVAL_S)
