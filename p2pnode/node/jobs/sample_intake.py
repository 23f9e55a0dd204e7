"""Pass new samples on to the training process, and decide when the node idles.

A node with a `SampleBuffer` trains only while that is useful; see `bursts` and `isolation`. An idle
node still receives, applies and relays its peers' updates, and a peer's training wakes it.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from p2pnode.errors import P2PNodeError
from p2pnode.ipc.errors import log_level_for
from p2pnode.ipc.messages import EvaluateModel, ReadSamples, Ready
from p2pnode.node.jobs.isolation import Isolation
from p2pnode.node.jobs.job_queue import JobQueue
from p2pnode.node.persistence.sample_writer import SampleWriter
from p2pnode.node.scheduling import next_due_time
from p2pnode.node.trainers.client import TrainerClient
from p2pnode.protocols.resting.bursts import BurstSchedule, Reading
from p2pnode.status.node import TrainerState
from p2pnode.storage.directory import SAMPLES_FILE

log = logging.getLogger(__name__)

SYNC_INTERVAL_S = 30.0  # A power cut loses at most this much. Linux writes pages back as often.
READ_INTERVAL_S = 0.25  # Samples reach the training process in groups, at most this often.
IDLE_READ_INTERVAL_S = 1.0
RETRY_S = 5.0
EVALUATION_TIME_SHARE_MAX = 0.02


class SampleIntake:
    """The node's side of a task's `SampleBuffer`.

    Args:
        directory: The data directory.
        ready: The trainer's startup report, which has a buffer.
        trainer: The started trainer.
        jobs: Its queue.
        members: Returns the number of the swarm's members.
        is_cut_off: See `isolation`.

    Attributes:
        state: WORKING, IDLE or NO_SAMPLES.
        stored: The number of samples in the buffer.
        setup: See `Ready.setup`.
        writer: Appends the samples to the ring file.
    """

    def __init__(
        self,
        directory: Path,
        ready: Ready,
        *,
        trainer: TrainerClient,
        jobs: JobQueue,
        members: Callable[[], int],
        is_cut_off: Callable[[], bool],
    ) -> None:
        assert ready.buffer is not None, "the task has a buffer"
        self._trainer = trainer
        self._jobs = jobs
        self._members = members
        self._loop = asyncio.get_running_loop()
        self.writer = SampleWriter(directory / SAMPLES_FILE, ready.buffer)
        self.stored = ready.buffer.stored
        self.setup = ready.setup
        self._has_work = asyncio.Event()
        self._has_work.set()  # The buffer may hold samples from an earlier start.
        self._bursts = BurstSchedule()
        self._burst_added = ready.buffer.added  # The samples that the last burst has started with.
        self._evaluated: tuple[int, int] | None = None  # The added samples and the steps then.
        self._evaluate_at = -math.inf
        self._isolation = Isolation(is_cut_off, is_classifier=ready.is_share)
        self._isolation.follow(ready.steps)
        self.state = self._state_with_samples if ready.samples else TrainerState.NO_SAMPLES

    def start_burst(self) -> None:
        """Train until the next plateau, even without new samples or peers."""
        self._isolation.release()
        self._begin_burst()

    def _begin_burst(self) -> None:
        self._bursts.start()
        self._burst_added = self.writer.added
        self._evaluated = None
        self._evaluate_at = -math.inf
        self._has_work.set()

    def add(self, inputs: object, target: object) -> None:
        """See `Node.add_sample`. Any thread may call this."""
        self.writer.add(inputs, target)
        if not self._has_work.is_set():
            with suppress(RuntimeError):  # The node has just stopped, and the sample is stored.
                self._loop.call_soon_threadsafe(self._has_work.set)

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
                why = " until a peer is back" if self._isolation.holds else ""
                log.info("training: %s%s, with %d samples in the buffer", state, why, self.stored)
                on_state_changed()
            is_in_burst = self._bursts.is_training and state is not TrainerState.NO_SAMPLES
            if is_in_burst or self._has_new_samples:
                self._has_work.set()
            is_resting = state is TrainerState.IDLE
            await asyncio.sleep(IDLE_READ_INTERVAL_S if is_resting else READ_INTERVAL_S)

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
        self.setup = result.setup
        self._jobs.progress.metrics.samples = result.samples
        if not result.samples:
            return TrainerState.NO_SAMPLES
        was_held = self._isolation.holds
        self._isolation.follow(result.steps)
        is_due = self._has_new_samples and self._bursts.wants_samples(time.monotonic())
        is_due |= was_held and not self._isolation.holds and self._bursts.is_training
        if is_due or self.state is TrainerState.NO_SAMPLES:
            self._begin_burst()
            self._burst_added = added  # Later samples have not been read.
        # Unpublished steps, such as those before the first contact, can't improve the shared model.
        await self._evaluate_if_due(added, result.steps - self._jobs.ledger_jobs.withheld_steps)
        return self._state_with_samples

    @property
    def _state_with_samples(self) -> TrainerState:
        is_working = self._bursts.is_training and not self._isolation.holds
        return TrainerState.WORKING if is_working else TrainerState.IDLE

    async def _evaluate_if_due(self, added: int, steps: int) -> None:
        started = time.monotonic()
        is_due = started >= self._evaluate_at or self._bursts.is_overdue(steps)
        if not is_due or (added, steps) == self._evaluated:
            return
        result = await self._trainer.ask(EvaluateModel())
        self._evaluated = added, steps
        self._evaluate_at = next_due_time(
            started, interval_s=0.0, time_share=EVALUATION_TIME_SHARE_MAX, duration_s=result.seconds
        )
        if math.isfinite(result.test_loss):
            reading = Reading(
                loss=result.test_loss,
                samples=result.samples,
                steps=steps,
                added=added,
                stored=self.stored,
                members=self._members(),
            )
            self._record(reading, would_forget=result.would_forget)

    def _record(self, reading: Reading, *, would_forget: bool) -> None:
        if self._isolation.is_news(reading, would_forget=would_forget):
            self.start_burst()
        elif not self._isolation.holds:
            self._bursts.record(reading, time.monotonic())
            if not self._bursts.is_training:
                self._isolation.end_burst()

    @property
    def _has_new_samples(self) -> bool:
        return self.writer.added > self._burst_added
