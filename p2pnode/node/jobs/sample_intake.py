"""Pass new samples on to the training process, and decide when the node idles.

A node with a `SampleBuffer` trains only while that is useful: it has enough samples, and its test
loss has not reached a plateau since the last ones arrived. An idle node takes no steps, but still
receives, applies and relays its peers' updates.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from p2pnode.errors import P2PNodeError
from p2pnode.ipc.errors import log_level_for
from p2pnode.ipc.messages import BufferReady, ReadSamples, Ready
from p2pnode.learning.plateau import PlateauDetector
from p2pnode.monitoring.status import TrainerState
from p2pnode.node.jobs.training_queue import TrainingQueue
from p2pnode.node.persistence.sample_writer import SampleWriter
from p2pnode.node.trainers.trainer import Trainer
from p2pnode.storage.sample_ring import SAMPLES_FILE

log = logging.getLogger(__name__)

SYNC_INTERVAL_S = 30.0  # A power cut loses at most this much. Linux writes pages back as often.
READ_INTERVAL_S = 0.25  # Samples reach the training process in groups, at most this often.
RETRY_S = 5.0
# A decrease of the test loss counts if it is at least this fraction of the highest. Not tuned.
MIN_DELTA_FRACTION = 0.005


class SampleIntake:
    """The node's side of a task's `SampleBuffer`.

    Args:
        directory: The data directory.
        ready: The trainer's startup report, which has a buffer.
        trainer: The started trainer.
        jobs: Its queue.

    Attributes:
        state: WORKING, IDLE or NO_SAMPLES.
        stored: The number of samples in the buffer.
        writer: Appends the samples to the ring file.
    """

    def __init__(
        self, directory: Path, ready: Ready, *, trainer: Trainer, jobs: TrainingQueue
    ) -> None:
        assert ready.buffer is not None, "the task has a buffer"
        self._buffer: BufferReady = ready.buffer
        self._trainer = trainer
        self._jobs = jobs
        self._loop = asyncio.get_running_loop()
        self.writer = SampleWriter(directory / SAMPLES_FILE, ready.buffer)
        self.state = TrainerState.WORKING if ready.samples else TrainerState.NO_SAMPLES
        self.stored = ready.buffer.stored
        self._has_work = asyncio.Event()
        self._steps = ready.steps
        self._plateau = PlateauDetector(ready.steps)
        self._plateau_added = ready.buffer.added  # The samples that the detector has started with.
        self._is_improving = True
        self._highest_loss = 0.0
        self._idle_version = 0  # The model's version when the node last began to idle.

    @property
    def is_idle(self) -> bool:
        """True if the node should take no steps."""
        return self.state is not TrainerState.WORKING

    def add(self, inputs: object, target: object) -> None:
        """See `Node.add_sample`. Any thread may call this."""
        self.writer.add(inputs, target)
        if not self._has_work.is_set():
            with suppress(RuntimeError):  # The node has just stopped, and the sample is stored.
                self._loop.call_soon_threadsafe(self._has_work.set)

    def on_evaluated(self, *, loss: float | None, steps: int) -> None:
        """Record the test loss after `steps` local steps. It is None if it is not finite."""
        # Unpublished steps, such as those before the first contact, can't improve the shared model.
        steps -= self._jobs.ledger_jobs.withheld_steps
        self._steps = steps
        if loss is not None and not self.is_idle:  # Peers' progress is no reason to wake up.
            self._highest_loss = max(self._highest_loss, abs(loss))
            min_delta = MIN_DELTA_FRACTION * self._highest_loss
            self._is_improving = self._plateau.update(loss=loss, steps=steps, min_delta=min_delta)
        self._has_work.set()

    async def run(self, on_state_changed: Callable[[], None]) -> None:
        """Keep the training process and `state` up to date, until canceled."""
        await self._jobs.progress.version.wait_beyond(0)  # The ledger is restored first.
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            try:
                state = await self._read_samples()
            except P2PNodeError as error:
                log.log(log_level_for(error), "new samples can't be read: %s", error)
                self._has_work.set()
                await asyncio.sleep(RETRY_S)
                continue
            if state is not self.state:
                self.state = state
                self._idle_version = self._jobs.progress.version.number
                log.info("training: %s, with %d samples in the buffer", state, self.stored)
                on_state_changed()
            await asyncio.sleep(READ_INTERVAL_S)

    async def sync_forever(self) -> None:
        """Make new samples durable at intervals, until canceled."""
        while True:
            await asyncio.sleep(SYNC_INTERVAL_S)
            await asyncio.to_thread(self.writer.sync)

    async def _read_samples(self) -> TrainerState:
        """Have the training process read the new samples, and return the state that follows."""
        added = self.writer.added
        result = await self._trainer.ask(ReadSamples(added))
        self.stored = result.stored
        self._jobs.progress.metrics.samples = result.samples
        if not result.samples:
            return TrainerState.NO_SAMPLES
        has_new_samples = added - self._plateau_added >= self._buffer.wake_after
        if has_new_samples or self.state is TrainerState.NO_SAMPLES or self._should_retry_ignored:
            self._plateau = PlateauDetector(self._steps)
            self._plateau_added = added
            self._is_improving = True
        is_working = self._is_improving or result.needs_steps
        return TrainerState.WORKING if is_working else TrainerState.IDLE

    @property
    def _should_retry_ignored(self) -> bool:
        """Members that are ignored get another trial only during local steps."""
        has_updates = self._jobs.progress.version.number > self._idle_version
        return self.is_idle and has_updates and bool(self._jobs.ledger_jobs.last_round.ignored)
