"""Run one of the core's jobs in the training process, and record its outcome.

A full disk never stops training: a failed write is recorded as a failure, and the next job writes
again. All other errors propagate to `JobQueue`, which retries the job.
"""

import logging
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from p2pnode.errors import with_hints
from p2pnode.ipc.disclosure import disclosed_round
from p2pnode.ipc.errors import TrainerError, log_level_for
from p2pnode.ipc.messages import Ready
from p2pnode.node.jobs.checkpoint_scheduler import CheckpointScheduler
from p2pnode.node.jobs.ledger_jobs import LedgerJobs, describe_failed_rounds
from p2pnode.node.jobs.progress import FailureKind, TrainingProgress
from p2pnode.node.scheduling import RETRY_S_MAX, RETRY_S_MIN
from p2pnode.node.trainers.client import TrainerClient
from p2pnode.protocols.api.effects import (
    Fingerprint,
    Inspect,
    Merge,
    SaveSum,
    TakeSteps,
    TrainModel,
)
from p2pnode.protocols.api.events import Event, Merged, ModelTrained
from p2pnode.protocols.api.jobs import (
    Adopt,
    Apply,
    LedgerJob,
    MeasureLayer,
    RollBack,
    SolveLayer,
    StepsTaken,
    Terms,
    UseLayer,
)
from p2pnode.status.privacy import describe_privacy_spent
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.directory import BUDGET_FILE
from p2pnode.storage.durable import DISK_BYTES_PER_S

log = logging.getLogger(__name__)

DIVERGENCES_MAX = 3  # This many consecutive failures indicate a persistent problem.


@dataclass(frozen=True, slots=True)
class RestoreLedger:
    """The job that loads the ledger's content into the training process."""


CoreJob = TrainModel | Merge | LedgerJob
Job = CoreJob | RestoreLedger
BackOff = Callable[[float], Awaitable[None]]


class JobRunner:
    """Runs jobs with `trainer`, updates `progress`, and passes each result to `post_event`."""

    def __init__(
        self,
        trainer: TrainerClient,
        ready: Ready,
        *,
        blobs: Blobs,
        ledger_jobs: LedgerJobs,
        checkpoints: CheckpointScheduler,
        progress: TrainingProgress,
        post_event: Callable[[Event], None],
    ) -> None:
        self._trainer = trainer
        self._blobs = blobs
        self._ledger_jobs = ledger_jobs
        self._checkpoints = checkpoints
        self._progress = progress
        self._post_event = post_event
        self._batch_size = ready.batch_size
        # As measured in the last job of each kind.
        self._step_s = 0.0
        self._publish_s = 0.0
        self._merge_s = 0.0
        self._consecutive_divergences = 0
        self._is_dropping = False
        if ready.spent is not None:
            log.info("private: %s", describe_privacy_spent(ready.spent))
            if not ready.spent.history:
                log.warning(
                    with_hints(
                        "this node starts with an unspent privacy budget",
                        "if its data was used for training in another data directory, stop it "
                        "and copy %s from there",
                    ),
                    BUDGET_FILE,
                )

    @property
    def expected_interrupt_s(self) -> float:
        """Expected seconds to finish one step, publish the model and merge."""
        publish_s = self._publish_s or self._progress.model_size / DISK_BYTES_PER_S
        return self._step_s + publish_s + self._merge_s

    async def run(self, job: Job, *, back_off: BackOff) -> None:
        """Run `job` once.

        Args:
            job: The job.
            back_off: Waits for a number of seconds. It is called while training keeps diverging.
        """
        if not isinstance(job, Fingerprint | SaveSum | Inspect | MeasureLayer | SolveLayer):
            self._progress.metrics.record_change()
        match job:
            case TrainModel():
                await self._train(job, back_off)
            case Merge():
                await self._merge(job)
            case RestoreLedger():
                await self._ledger_jobs.restore()
            case TakeSteps():
                await self._train_locally(job)
            case _:
                await self._run_ledger_job(job)

    def abandon_merge(self, job: Merge, error: TrainerError) -> None:
        """Report a failed merge to the core as one that left the model unchanged."""
        log.log(
            log_level_for(error),
            "a merge of %d models failed and will not be retried: %s",
            len(job.inputs),
            error,
        )
        digest = self._progress.model_digest
        size = self._progress.model_size
        self._post_event(Merged(digest, size, kept=False, used=(), faults=(), loss=math.nan))

    async def _train(self, job: TrainModel, back_off: BackOff) -> None:
        progress = self._progress
        started = time.monotonic()
        result = await self._trainer.ask(job)
        learning_s = result.learning_s or result.seconds
        result = replace(result, seconds=time.monotonic() - started, learning_s=learning_s)

        publish_s = result.seconds - learning_s
        progress.spent_s["learning"] += learning_s
        progress.spent_s["exchanging"] += publish_s
        if result.steps:
            self._step_s = learning_s / result.steps
            self._publish_s = publish_s
        self._blobs.own(result.digest, result.leaves)
        progress.metrics.record_data(result)
        diverged = await self._handle_divergence(result, back_off)
        progress.record_trained(result)
        progress.metrics.record_trained(result, batch_size=self._batch_size)
        self._checkpoints.record_steps(result.steps)

        result = disclosed_round(result, is_private=progress.is_private)
        self._post_event(replace(result, steps=0) if diverged else result)

    async def _handle_divergence(self, result: ModelTrained, back_off: BackOff) -> bool:
        """Return True if the round diverged. The trainer has then already rolled it back."""
        diverged = not math.isfinite(result.loss)
        self._consecutive_divergences = self._consecutive_divergences + 1 if diverged else 0
        excess = self._consecutive_divergences - DIVERGENCES_MAX
        if excess >= 0:
            reason = describe_failed_rounds(result.trouble)
            self._progress.set_failure(FailureKind.DIVERGENCE, reason)
            # An immediate retry would diverge too.
            await back_off(min(RETRY_S_MIN * 2**excess, RETRY_S_MAX))
        else:
            self._progress.failures.pop(FailureKind.DIVERGENCE, None)
            if diverged:
                log.warning("training diverged; continuing from the previous model")
        return diverged

    async def _merge(self, job: Merge) -> None:
        progress = self._progress
        started = time.monotonic()
        result = await self._trainer.ask(job)
        self._merge_s = time.monotonic() - started
        progress.spent_s["exchanging"] += self._merge_s
        progress.record_merged(result)
        self._blobs.own(result.digest, result.leaves)
        self._post_event(replace(result, seconds=self._merge_s))

    async def _train_locally(self, job: TakeSteps) -> None:
        progress = self._progress
        steps_before = self._ledger_jobs.steps
        started = time.monotonic()
        progress.set_failure(FailureKind.DIVERGENCE, await self._ledger_jobs.run(job))
        duration_s = time.monotonic() - started
        # The last updates have entries without steps.
        steps_taken = max(0, self._ledger_jobs.steps - steps_before) or job.count
        self._step_s = duration_s / max(1, steps_taken)
        progress.spent_s["learning"] += duration_s
        self._count_steps(steps_taken)

    def on_published(self, terms: Terms, result: StepsTaken) -> None:
        """Record what a training loop has done by itself."""
        steps_taken = max(1, result.steps - self._ledger_jobs.steps)
        failure = self._ledger_jobs.record_round(terms, result)
        self._progress.set_failure(FailureKind.DIVERGENCE, failure)
        self._progress.metrics.record_change()
        self._progress.spent_s["learning"] += result.seconds
        self._count_steps(steps_taken)

    def _count_steps(self, steps: int) -> None:
        self._checkpoints.record_steps(steps)
        is_dropping = self._ledger_jobs.strides.consecutive_drops > 0
        if is_dropping != self._is_dropping:  # Or a power cut would undo that.
            self._is_dropping = is_dropping
            self._checkpoints.request()
        if not self._ledger_jobs.is_in_round:
            self._progress.version.advance()
            self._progress.metrics.record_ledger_round(self._ledger_jobs.last_round)

    async def _run_ledger_job(self, job: LedgerJob) -> None:
        started = time.monotonic()
        failure = await self._ledger_jobs.run(job)
        duration_s = time.monotonic() - started
        self._progress.spent_s["exchanging"] += duration_s
        if isinstance(job, Apply | Adopt | RollBack | UseLayer):
            self._progress.version.advance()
        if isinstance(job, SaveSum):
            saved = self._ledger_jobs.ledger_checkpoint
            size = saved[1] if saved else 0
            self._checkpoints.record_sum(size=size, duration_s=duration_s, failure=failure)
