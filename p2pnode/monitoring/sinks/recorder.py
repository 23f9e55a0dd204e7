"""Send a node's measurements to its metric sinks, each in its own thread.

A sink that fails or hangs never slows the node down. Its failure appears in the status, which
raises an alert, and it still receives the next measurements.
"""

import asyncio
import logging
import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress

from p2pnode.errors import ConfigError
from p2pnode.monitoring.sinks.registry import check_sink_name, open_sink
from p2pnode.status.measurements import Measurements, NodeInfo
from p2pnode.status.node import SinkStatus

log = logging.getLogger(__name__)

MAX_INTERVAL_S = 15.0  # Between measurements. Prometheus scrapes about this often.
MAX_QUEUED = 64  # Per sink; about ten minutes' worth. The oldest are dropped first.
HANG_TIMEOUT_S = 30.0  # A call that takes longer is reported as a failure.
OPEN_TIMEOUT_S = 5.0
CLOSE_TIMEOUT_S = 1.0  # An HTTP server needs half a second; the node's whole stop may take 5 s.


class SinkThread:
    """One sink and the thread that calls it.

    Args:
        setting: An item of the `metrics` setting, `NAME` or `NAME:TARGET`.
        node: The node that is measured.
    """

    def __init__(self, setting: str, node: NodeInfo) -> None:
        self._name, _, target = setting.partition(":")
        self._queue: queue.Queue[Measurements | None] = queue.Queue(MAX_QUEUED)
        self._busy_since: float | None = None  # When the current call began.
        self._recorded = 0
        self._dropped = 0
        self._error: str | None = None  # Cleared by the next success.
        self.opened: Future[None] = Future()
        self.opened.set_running_or_notify_cancel()  # A timeout in `start` must not cancel it.
        # A daemon thread, so that a sink that hangs cannot keep the process alive.
        self._thread = threading.Thread(
            target=self._run, args=(node, target), name=f"metrics {self._name}", daemon=True
        )
        self._thread.start()

    def put(self, measurements: Measurements | None) -> None:
        """Queue measurements for the sink; None ends the thread. Never blocks."""
        if self._queue.full():
            with suppress(queue.Empty):  # The sink took it first.
                self._queue.get_nowait()
                self._dropped += 1
        self._queue.put_nowait(measurements)  # This is the only producer, so there is room.
        if self._busy_since is not None and time.monotonic() - self._busy_since > HANG_TIMEOUT_S:
            self._error = f"no answer for more than {HANG_TIMEOUT_S:g} s"

    def join(self, seconds: float) -> None:
        """Wait up to `seconds` for the thread to end."""
        self._thread.join(seconds)
        if self._thread.is_alive():
            log.warning(
                "metrics: '%s' did not close in time; its last measurements may be lost", self._name
            )

    def status(self) -> SinkStatus:
        return SinkStatus(
            sink=self._name, recorded=self._recorded, dropped=self._dropped, error=self._error
        )

    def _run(self, node: NodeInfo, target: str) -> None:
        sink = None
        with self._calling():
            try:
                sink = open_sink(self._name, node, target)
            except ConfigError as error:  # `MetricsRecorder.start` raises it
                self._error = str(error)
                self.opened.set_exception(error)
        if not self.opened.done():
            self.opened.set_result(None)
        while (measurements := self._queue.get()) is not None:
            with self._calling():
                if sink is None:
                    sink = open_sink(self._name, node, target)
                sink.record(measurements)
                self._recorded += 1
                self._error = None
        if sink is not None:
            with self._calling():
                sink.close()

    @contextmanager
    def _calling(self) -> Iterator[None]:
        """Record when a call to the sink began, and whether it failed."""
        self._busy_since = time.monotonic()
        try:
            yield
        except Exception as error:
            self._error = " ".join(f"{type(error).__name__}: {error}"[:200].split())
        self._busy_since = None


class MetricsRecorder:
    """All sinks of one node.

    Raises:
        ConfigError: A setting names an unknown sink.
    """

    def __init__(self, settings: Sequence[str], node: NodeInfo) -> None:
        for setting in settings:  # Check all names before any thread starts.
            check_sink_name(setting.partition(":")[0])
        self._sinks = [SinkThread(setting, node) for setting in settings]
        self._evaluated = asyncio.Event()

    async def start(self) -> None:
        """Wait up to `OPEN_TIMEOUT_S` for all sinks to open.

        Raises:
            ConfigError: A sink's package is missing, or its target is invalid.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(OPEN_TIMEOUT_S):
                await asyncio.gather(*(asyncio.wrap_future(sink.opened) for sink in self._sinks))

    def model_tested(self) -> None:
        """Send measurements now instead of at the end of the interval."""
        self._evaluated.set()

    async def run(self, measure: Callable[[], Measurements]) -> None:
        """Send the result of `measure` after each evaluation and each interval, until canceled."""
        while self._sinks:
            with suppress(TimeoutError):
                async with asyncio.timeout(MAX_INTERVAL_S):
                    await self._evaluated.wait()
            self._evaluated.clear()
            measurements = measure()
            for sink in self._sinks:
                sink.put(measurements)

    async def stop(self) -> None:
        """Close all sinks, waiting up to `CLOSE_TIMEOUT_S`."""
        for sink in self._sinks:
            sink.put(None)
        await asyncio.gather(
            *(asyncio.to_thread(sink.join, CLOSE_TIMEOUT_S) for sink in self._sinks)
        )

    def status(self) -> tuple[SinkStatus, ...]:
        return tuple(sink.status() for sink in self._sinks)
