"""Run the training process's jobs one at a time, and retry those that fail.

Every job reads or changes the model, so jobs never overlap. The core receives a job's result before
the next job starts, which keeps the metadata that is saved with a model true of that model.
Evaluations and checkpoints run between jobs.

In the ledger modes, a checkpoint's local model is valid only together with the sum that it belongs
to. The queue therefore asks the core for a `SaveSum` job, and writes the checkpoint right after it.

The queue never gives up. A failing trainer is reported in the status, and its job is retried with
exponential backoff. Requests to save the model are still served in the meantime.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pnode.config.config import Config
from p2pnode.errors import ErrorCode
from p2pnode.ipc.errors import LoopEnded, TrainerError, last_line, log_level_for
from p2pnode.ipc.messages import Ready, SaveModel
from p2pnode.node.jobs.checkpoint_scheduler import CheckpointScheduler
from p2pnode.node.jobs.dated_model_saver import DatedModelSaver
from p2pnode.node.jobs.evaluator import Evaluator
from p2pnode.node.jobs.job_runner import CoreJob, Job, JobRunner, RestoreLedger
from p2pnode.node.jobs.ledger_jobs import LedgerJobs
from p2pnode.node.jobs.progress import FailureKind, TrainingProgress
from p2pnode.node.persistence.checkpointing import CheckpointWriter
from p2pnode.node.scheduling import RETRY_S_MAX, RETRY_S_MIN
from p2pnode.node.trainers.client import TrainerClient
from p2pnode.protocols.api.effects import Merge, SaveSum, TakeSteps, TrainModel
from p2pnode.protocols.api.events import Event, SaveRequested
from p2pnode.protocols.api.jobs import Adopt, Apply, LedgerJob, StepsTaken, Terms
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.dated_models import Occasion
from p2pnode.storage.durable import DISK_BYTES_PER_S

log = logging.getLogger(__name__)

# A stopping node waits for the current job and then for a checkpoint. Each may take this multiple
# of its last duration, and at least the minimum below.
STOP_TIMEOUT_FACTOR = 4.0
SETTLE_S_MIN = 1.5
SAVE_S_MIN = 1.2
# The model, optimizer state of up to three times its size, and the sum, which is also hashed.
CHECKPOINT_SIZE_FACTOR = 6
# The job that the core has already issued, and the few that may take precedence over `SaveSum`.
JOBS_BEFORE_SAVE_MAX = 4


@dataclass(frozen=True, slots=True)
class _SaveRequest:
    """A request to write the model to `path`, or to write a checkpoint if `path` is None."""

    path: Path | None
    done: asyncio.Future[None]


@dataclass(frozen=True, slots=True)
class _Published:
    """A training loop has trained under these terms, so its model may be due to be saved."""

    terms: Terms


class JobQueue:
    """Orders the work of one training process.

    Args:
        config: The node's settings.
        trainer: The started trainer.
        ready: The trainer's startup report.
        blobs: Serves the models that the trainer writes.
        checkpoint_writer: Commits checkpoint files.
        post_event: Passes a job's result to the core.
        snapshot: Returns the core's status.
        ledger_jobs: Runs the jobs of the ledger modes.
        run_id: Identifies the run in the metadata of model files.
    """

    def __init__(
        self,
        config: Config,
        trainer: TrainerClient,
        ready: Ready,
        *,
        blobs: Blobs,
        checkpoint_writer: CheckpointWriter,
        post_event: Callable[[Event], None],
        snapshot: Callable[[], CoreStatus],
        ledger_jobs: LedgerJobs,
        run_id: bytes = b"",
    ) -> None:
        self.ledger_jobs = ledger_jobs
        self.progress = TrainingProgress(ready, snapshot, run_id)
        self.checkpoints = CheckpointScheduler(config, trainer, checkpoint_writer, self.progress)
        self._runner = JobRunner(
            trainer,
            ready,
            blobs=blobs,
            ledger_jobs=ledger_jobs,
            checkpoints=self.checkpoints,
            progress=self.progress,
            post_event=post_event,
        )
        self.dated_models = DatedModelSaver(config, trainer, blobs.directory.parent, self.progress)
        self.evaluator = Evaluator(
            config,
            trainer,
            progress=self.progress,
            ledger_jobs=ledger_jobs,
            post_event=post_event,
        )
        self._trainer = trainer
        self._post_event = post_event
        self._snapshot = snapshot
        self._uses_ledger = not config.mode_spec.exchanges_models
        self._queue: asyncio.Queue[Job | _SaveRequest | _Published] = asyncio.Queue()
        # The core's ledger job, until it starts. A checkpoint may run it ahead of the queue.
        self._ledger_job: LedgerJob | None = None
        self._pending_saves: set[asyncio.Future[None]] = set()
        self._queued_peers: Sequence[PeerId] | None = None  # Of a waiting `_Published`.
        self._suspended = False
        self._is_stopping = False
        self._idle = asyncio.Event()
        self._wakeup = asyncio.Event()  # Interrupts a suspension or a backoff.

    @property
    def failure(self) -> str | None:
        """Why training makes no progress, or None if it does."""
        reasons = (*self.progress.failures.values(), self._trainer.trouble)
        return next((reason for reason in reasons if reason), None)

    @property
    def settle_s_max(self) -> float:
        """Seconds that the current job, evaluation or checkpoint may take after an interrupt."""
        expected_s = max(
            self._runner.expected_interrupt_s,
            self.evaluator.last_duration_s,
            self.checkpoints.last_duration_s,
        )
        return max(SETTLE_S_MIN, STOP_TIMEOUT_FACTOR * expected_s)

    @property
    def save_s_max(self) -> float:
        """Seconds that the final checkpoint may take."""
        if self.checkpoints.last_duration_s:
            return max(SAVE_S_MIN, STOP_TIMEOUT_FACTOR * self.checkpoints.last_duration_s)
        return max(SAVE_S_MIN, CHECKPOINT_SIZE_FACTOR * self.progress.model_size / DISK_BYTES_PER_S)

    def shared_steps(self) -> int:
        """Return the local steps, without those that were withheld from the shared model."""
        if not self._uses_ledger:
            return self._snapshot().steps
        return self.ledger_jobs.steps - self.ledger_jobs.withheld_steps

    def put(self, job: CoreJob) -> None:
        """Queue a job. The core requests one at a time, which bounds the queue."""
        if isinstance(job, LedgerJob):
            self._ledger_job = job
        self._queue.put_nowait(job)

    def on_published(self, terms: Terms, result: StepsTaken) -> None:
        """Pass a training loop's result to the core at once, whichever job is running."""
        self._runner.on_published(terms, result)
        if terms.peers != self._queued_peers and not terms.is_finishing:
            self._queued_peers = terms.peers
            self._queue.put_nowait(_Published(terms))

    def set_suspended(self, suspended: bool) -> None:
        """Suspend or resume local training."""
        self._suspended = suspended
        self._wakeup.set()

    async def save(self, path: Path | None = None) -> None:
        """Write the model after the current job.

        Args:
            path: The file to write. If None, a checkpoint is written instead.

        Raises:
            ConfigError: `path` can't be written.
            TrainerError: The training process failed, or the node has stopped.
            DiskError, OSError, sqlite3.Error: The checkpoint can't be written or committed.
        """
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._pending_saves.add(done)
        try:
            self._queue.put_nowait(_SaveRequest(path, done))
            self._wakeup.set()
            await done
        finally:
            self._pending_saves.discard(done)

    async def run(self) -> None:
        """Process jobs until canceled."""
        try:
            if self._uses_ledger:
                await self._run_with_retries(RestoreLedger())
            self.progress.version.advance()
            if self._uses_ledger:
                await self._evaluate_and_checkpoint_if_due()  # The score before any training.
            while True:
                await self._process_next_job()
        finally:
            for done in self._pending_saves:
                if not done.done():
                    done.set_exception(
                        TrainerError("the node has stopped", code=ErrorCode.TRAINER_STOPPED)
                    )

    async def finish(self) -> bool:
        """Start no more jobs, and interrupt the current one.

        Returns:
            False if the current job did not end within `settle_s_max` seconds.
        """
        self._is_stopping = True
        self._wakeup.set()
        self._trainer.interrupt()
        try:
            async with asyncio.timeout(self.settle_s_max):
                await self._idle.wait()
        except TimeoutError:
            return False
        return True

    async def _process_next_job(self) -> None:
        self._idle.set()
        job = await self._next_job()
        self._idle.clear()
        if isinstance(job, TrainModel | TakeSteps):
            await self._wait_while_suspended()
            # Before local steps, not after them: a model is at its best right after a merge.
            if not self._is_stopping:
                await self._evaluate_and_checkpoint_if_due()
        if isinstance(job, _SaveRequest):
            await self._serve_save(job)
        elif isinstance(job, _Published):
            self._queued_peers = None
            if not self._is_stopping:
                await self.dated_models.follow_peers(job.terms.peers)
                await self._evaluate_and_checkpoint_if_due()
        elif job is not None and not self._is_stopping and self._claim(job):
            await self._run_with_retries(job)
            if isinstance(job, SaveSum) and not self._is_stopping:
                await self._checkpoint_if_due()
        if self._queue.empty() and not self._is_stopping and not isinstance(job, TrainModel):
            await self._evaluate_and_checkpoint_if_due()

    def _claim(self, job: Job) -> bool:
        """Mark `job` as started. Return False if a checkpoint has already run it."""
        if not isinstance(job, LedgerJob):
            return True
        if job is not self._ledger_job:
            return False
        self._ledger_job = None
        return True

    async def _next_job(self) -> Job | _SaveRequest | _Published | None:
        """Wait for a job. Return None if an evaluation or a checkpoint becomes due first."""
        if self._is_stopping:
            return await self._queue.get()
        needs_evaluation = self._uses_ledger and not self.progress.metrics.tested
        scheduler = self.evaluator if needs_evaluation else self.checkpoints
        with suppress(TimeoutError):
            async with asyncio.timeout(scheduler.idle_timeout_s()):
                return await self._queue.get()
        if needs_evaluation:
            self.evaluator.make_due()
        return None

    async def _evaluate_and_checkpoint_if_due(self) -> None:
        await self.evaluator.evaluate_if_due()
        if not self._uses_ledger:
            await self._checkpoint_if_due()
        elif self.checkpoints.is_due:
            self._request_sum()

    async def _checkpoint_if_due(self) -> None:
        is_written = await self.checkpoints.write_if_due()
        if is_written and self.dated_models.is_due and not self._is_stopping:
            self.evaluator.make_due()  # An operator chooses among the models by their losses.
            await self.evaluator.evaluate_if_due()
            await self.dated_models.save(Occasion.PERIODIC)

    def _request_sum(self) -> None:
        if not isinstance(self._ledger_job, SaveSum):
            self._post_event(SaveRequested())

    async def _save_sum_now(self) -> None:
        """Run the core's jobs up to a `SaveSum`, without training.

        Nothing is saved while an adopted checkpoint is on probation, or while a job keeps failing.

        Raises:
            DiskError: The sum could not be written.
        """
        if not self.ledger_jobs.is_restored:
            return
        self._request_sum()
        for _ in range(JOBS_BEFORE_SAVE_MAX + 1):
            job = self._ledger_job
            if job is None or self._ledger.on_probation:
                return
            self._ledger_job = None
            if isinstance(job, TakeSteps):
                self.ledger_jobs.skip_round(job)
                continue
            try:
                await self._run(job)
            except Exception:
                self._ledger_job = job  # It is still in the queue, which retries it.
                raise
            if isinstance(job, SaveSum):
                self.checkpoints.check_sum()
                return

    @property
    def _ledger(self) -> LedgerStatus:
        return self._snapshot().of(LedgerStatus) or LedgerStatus()

    async def _run(self, job: Job) -> None:
        if isinstance(job, Adopt) and self._ledger.entries and not self._ledger.on_probation:
            await self.dated_models.save(Occasion.LOSS if job.is_lossy else Occasion.ADOPTION)
        if isinstance(job, TakeSteps) and not job.is_finishing:
            await self.dated_models.follow_peers(job.peers)
        is_guarded = isinstance(job, Adopt | Apply) and job.guards_model
        may_begin_keeping = is_guarded and not self._ledger.keeps_model
        await self._runner.run(job, back_off=self._back_off)
        if may_begin_keeping and self._ledger.keeps_model:  # A restart would lose that model.
            if self.progress.is_paused:
                await self.dated_models.save(Occasion.LOSS)
            else:
                await self.dated_models.save_early(Occasion.LOSS)

    async def _run_with_retries(self, job: Job) -> None:
        delay_s = RETRY_S_MIN
        while True:
            try:
                await self._run(job)
                break
            except Exception as error:  # Whatever the failure is, training resumes after it.
                if isinstance(job, Merge) and isinstance(error, TrainerError):
                    self._runner.abandon_merge(job, error)  # Other models may still merge.
                    return
                if self._is_stopping:
                    return
                self.progress.failures[FailureKind.TRAINER] = last_line(error)
                _log_retry(error, delay_s)
            await self._back_off(delay_s)
            if self._is_stopping:
                return
            delay_s = min(2 * delay_s, RETRY_S_MAX)
        self.progress.failures.pop(FailureKind.TRAINER, None)
        if isinstance(job, TrainModel | TakeSteps):
            self.evaluator.on_local_steps()

    async def _wait_while_suspended(self) -> None:
        while self._suspended and not self._is_stopping:
            self._wakeup.clear()
            await self._serve_queued_saves()
            await self._wakeup.wait()

    async def _back_off(self, seconds: float) -> None:
        """Wait for `seconds` or until the node stops, and serve save requests meanwhile."""
        deadline = time.monotonic() + seconds
        while not self._is_stopping and (remaining_s := deadline - time.monotonic()) > 0:
            self._wakeup.clear()
            # Outside the timeout, because canceling a save would end the training process.
            await self._serve_queued_saves()
            with suppress(TimeoutError):
                async with asyncio.timeout(remaining_s):
                    await self._wakeup.wait()

    async def _serve_queued_saves(self) -> None:
        """Let save requests overtake other jobs, which may never succeed again."""
        requests = []
        for _ in range(self._queue.qsize()):
            job = self._queue.get_nowait()
            if isinstance(job, _SaveRequest):
                requests.append(job)
            else:
                self._queue.put_nowait(job)
        for request in requests:
            await self._serve_save(request)

    async def _serve_save(self, request: _SaveRequest) -> None:
        """Write the model, and pass the outcome to the caller if it is still waiting."""
        try:
            if request.path is None:
                await self._save_sum_now()
                await self.checkpoints.write()
            else:
                metadata = self.progress.model_metadata()
                await self._trainer.ask(SaveModel(request.path, metadata))
        except Exception as error:
            if not request.done.done():
                request.done.set_exception(error)
        else:
            if not request.done.done():
                request.done.set_result(None)


def _log_retry(error: Exception, delay_s: float) -> None:
    level = log_level_for(error)
    if isinstance(error, LoopEnded):
        log.log(level, "%s", error)
    else:
        log.log(level, "training failed; retrying in %.0f s: %s", delay_s, error)
