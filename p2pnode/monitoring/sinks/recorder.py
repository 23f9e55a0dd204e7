"""Metric sinks by name: files, monitors and trackers that get a node's measurements.

Owns the interface of a sink and the list of sinks. A new sink is a class in a file of its own and a
line in `SINKS`, as in examples/extensions/statsd.py. Must never import a sink that isn't in the
config: it may need a package that p2pnode doesn't.

Idea: the loggers of Lightning and the callbacks of Keras; a thread for each sink is ours.
"""

from __future__ import annotations

import asyncio
import logging
import queue
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from p2pnode.errors import ConfigError
from p2pnode.monitoring.status import SinkStatus
from p2pnode.protocols import registry

# Known numbers by name: `steps`, `train_loss`, `test_accuracy`, `peers`, `bytes_sent`, …
Measurements = Mapping[str, float]


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """Node that the measurements are from.

    `data_dir`: its own directory, where a sink may keep a file.
    """

    name: str
    peer_id: str
    swarm: str
    data_dir: Path


class MetricSink(Protocol):
    """Destination of measurements.

    Each sink has a thread of its own, so it may wait for a disk or a network.
    """

    def __init__(self, node: NodeInfo, target: str) -> None:
        """`target`: the text after the colon of `NAME:TARGET` in the config, or "".

        Raises ConfigError when it is invalid.

        Any other exception, here and below, is shown in the log and the status, and the sink is
        used again the next time.
        """

    def record(self, measurements: Measurements) -> None:
        """Keep or send the measurements.

        Called after each test of the model, and every `PAUSE_S_MAX` without a test.
        """

    def close(self) -> None:
        """Finish when the node stops: send everything within `CLOSE_S_MAX`."""


# Each as `module:class`. The name is what people write into `metrics`.
SINKS: Mapping[str, str] = {
    "prometheus": "p2pnode.monitoring.sinks.prometheus:Prometheus",
    "tensorboard": "p2pnode.monitoring.sinks.tensorboard:TensorBoard",
    "wandb": "p2pnode.monitoring.sinks.wandb:WeightsAndBiases",
    "mlflow": "p2pnode.monitoring.sinks.mlflow:Mlflow",
    "trackio": "p2pnode.monitoring.sinks.trackio:Trackio",
}


def step_of(measurements: Measurements) -> int:
    """Return the step on a tracker's axis: the local steps, or, with scalars, the gradients of all
    nodes.
    """
    return int(measurements.get("steps") or measurements.get("ledger_entries") or 0)


def open_sink(name: str, node: NodeInfo, target: str) -> MetricSink:
    """Open the sink called `name`.

    Raises ConfigError when its package is missing, and any exception of the sink.
    """
    try:
        made: type[MetricSink] = registry.find("metric sink", SINKS, name)
    except ModuleNotFoundError as error:
        package = (error.name or name).partition(".")[0]
        raise ConfigError(
            f"metrics: '{name}' needs the package {package}; run pip install {package}, or leave "
            f"'{name}' out"
        ) from None
    return made(node, target)


# --- recorder -------------------------------------------------------------------------------------
# Hands a node's measurements to metric sinks, each in a thread of its own.
#
# Owns the threads, their queues, and the sinks' part of the status. A sink that fails or hangs must
# never slow the node, and never fails in silence: the log and the status say so, and it still gets
# the next measurements.


log = logging.getLogger(__name__)

# Between two measurements, where no model is tested: Prometheus asks about as often.
PAUSE_S_MAX = 15.0
# Measurements for a sink that is busy; the oldest make room: ten minutes at the usual pace.
WAITING_MAX = 64
BUSY_S_MAX = 30.0  # of one call; then the status says that the sink hangs
OPEN_S_MAX = 5.0  # for a start to wait until a sink has accepted its target
# For a sink to end: an HTTP server takes half a second, and a clean stop of the node 5 s at most.
CLOSE_S_MAX = 1.0


class SinkThread:
    """One sink and the thread that calls it.

    `setting`: an item of the config's `metrics`, `NAME` or `NAME:TARGET`.
    """

    def __init__(self, setting: str, node: NodeInfo) -> None:
        self._name, _, target = setting.partition(":")
        self._waiting: queue.Queue[Measurements | None] = queue.Queue(WAITING_MAX)
        self._busy_since: float | None = None  # when the present call began
        self._recorded = self._dropped = 0
        self._error: str | None = None  # until the next success
        self.opened: Future[None] = Future()
        self.opened.set_running_or_notify_cancel()  # a start that stops waiting must not cancel it
        # a daemon thread: a sink that hangs ends with the process
        self._thread = threading.Thread(
            target=self._run, args=(node, target), name=f"metrics {self._name}", daemon=True
        )
        self._thread.start()

    def put(self, measurements: Measurements | None) -> None:
        """Queue measurements for the sink; None ends the thread. Never waits."""
        if self._waiting.full():
            with suppress(queue.Empty):  # the sink was quicker
                self._waiting.get_nowait()
                self._dropped += 1
        self._waiting.put_nowait(measurements)  # nobody else puts, so there is room
        if self._busy_since is not None and time.monotonic() - self._busy_since > BUSY_S_MAX:
            self._failed(f"no answer for more than {BUSY_S_MAX:g} s")

    def join(self, seconds: float) -> None:
        """Wait for the end of the thread, `seconds` at most."""
        self._thread.join(seconds)
        if self._thread.is_alive():
            log.warning(
                "metrics: '%s' doesn't end in time; its last measurements may be lost", self._name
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
                self._failed(str(error))
                self.opened.set_exception(error)
        if not self.opened.done():
            self.opened.set_result(None)
        while (measurements := self._waiting.get()) is not None:
            with self._calling():
                if sink is None:
                    sink = open_sink(self._name, node, target)
                sink.record(measurements)
                self._recorded = self._recorded + 1
                self._error = None
        if sink is not None:
            with self._calling():
                sink.close()

    @contextmanager
    def _calling(self) -> Iterator[None]:
        """Run a call of the sink in this block: note its beginning, and its failure."""
        self._busy_since = time.monotonic()
        try:
            yield
        except Exception as error:
            self._failed(" ".join(f"{type(error).__name__}: {error}"[:200].split()))
        self._busy_since = None

    def _failed(self, why: str) -> None:
        self._error = why


class MetricsRecorder:
    """Sinks of one node. Raises ConfigError for a name that no sink has."""

    def __init__(self, settings: Sequence[str], node: NodeInfo) -> None:
        try:
            for setting in settings:  # before any thread is started
                registry.check_name("metric sink", SINKS, setting.partition(":")[0])
        except ValueError as error:
            raise ConfigError(f"metrics: {error}") from None
        self._sinks = [SinkThread(setting, node) for setting in settings]
        self._tested = asyncio.Event()

    async def start(self) -> None:
        """Wait until every sink is open, `OPEN_S_MAX` at most.

        Raises ConfigError for an invalid target.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(OPEN_S_MAX):
                await asyncio.gather(*(asyncio.wrap_future(sink.opened) for sink in self._sinks))

    def model_tested(self) -> None:
        """End the present pause, since there is a new test."""
        self._tested.set()

    async def run(self, measure: Callable[[], Measurements]) -> None:
        """Pass on what `measure` returns after each test and each pause, until cancelled."""
        while self._sinks:
            with suppress(TimeoutError):
                async with asyncio.timeout(PAUSE_S_MAX):
                    await self._tested.wait()
            self._tested.clear()
            measurements = measure()
            for sink in self._sinks:
                sink.put(measurements)

    async def stop(self) -> None:
        """Let every sink finish, within `CLOSE_S_MAX`."""
        for sink in self._sinks:
            sink.put(None)
        await asyncio.gather(*(asyncio.to_thread(sink.join, CLOSE_S_MAX) for sink in self._sinks))

    def status(self) -> tuple[SinkStatus, ...]:
        return tuple(sink.status() for sink in self._sinks)
