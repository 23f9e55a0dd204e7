"""Queue of the training process's jobs: those of the core, and the tests and checkpoints in
between.

Owns the order of work and its failures. One job runs at a time, because each changes the model or
reads it. The core gets a job's result before the next job begins, so metadata saved with a model is
true of that model. Never gives up: a trainer that fails is a state, and the job is tried again,
later each time. Never lets tests or checkpoints take much of the time. Never lets a full disk stop
learning: a failed write is reported, and tried again.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from p2pnode.config.config import CYCLE_S, Config
from p2pnode.config.privacy import EPSILON_MAX, coarse
from p2pnode.errors import ConfigError, DiskError
from p2pnode.node.checkpointing import CheckpointWriter
from p2pnode.node.ledger_jobs import LedgerJob, LedgerJobs, why_in_vain
from p2pnode.node.round_length import RoundLength
from p2pnode.protocols.api.effects import (
    AccountPrivacy,
    Compact,
    Fingerprint,
    Merge,
    Train,
    TrainLocally,
)
from p2pnode.protocols.api.events import Event, Merged, ModelImproving, PrivacySpent
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.checkpoints import BestModel
from p2pnode.training.attached import CUSTOM_LOOP
from p2pnode.training.errors import LoopEnded, TrainerError, last_line, log_level_for
from p2pnode.training.messages import EvaluateModel, Ready, SaveModel, WriteCheckpoint
from p2pnode.training.trainer import Trainer

log = logging.getLogger(__name__)

UPKEEP_SHARE_MAX = 0.1  # of the time for checkpoints (guess)
# Of the time for tests: with 0.1 they were the largest cost of a large model
# (benchmarks/measure_node.py).
TESTS_SHARE_MAX = 0.03
# After a start; then a node hurries up to twice the steps at which its test loss last fell ….
HURRY_STEPS = 300
HURRY_GAIN = 0.01  # … by this share: less is chance (guess)
IDLE_S = 2.0  # after so long without a job, a test delays nothing (guess)
# After the trainer has given up (it has started several processes by then), or the disk has failed.
RETRY_S_MIN = 2.0
RETRY_S_MAX = 60.0
DIVERGENCES_MAX = 3  # in a row: more are no accident
# A stop waits for the present job to end, and for a checkpoint: a few times what they took before,
# and at least this.
SETTLE_S_MIN = 1.5
SAVE_S_MIN = 1.2
STOP_PATIENCE = 4.0
DISK_BYTES_PER_S = 50e6  # a slow disk, while nothing was measured (guess)
# Most bytes a second on average for checkpoints, and as many for best models: 0.36 GB an hour each,
# which a laptop's disk bears for years
WEAR_BYTES_PER_S = 100e3
# a power cut may cost a minute's steps, of a large model an hour's
CHECKPOINT_S_MIN = 60.0
CHECKPOINT_S_MAX = 3600.0
IS_OVER = (
    "the privacy budget is spent, so this node sends no more updates and still receives those of "
    "others"
)
WAITS = "this node sends no update until a peer has told it what it spent before"
ANY_JOB = ""  # key in `_failures` of a job that fails altogether, and so delays the others


@dataclass(slots=True)
class ModelMetrics:
    """Measurements of the model. None: not measured yet, or not a number."""

    train_loss: float | None = None
    test_loss: float | None = None
    test_metric: float | None = None
    alone_metric: float | None = None
    local_metric: float | None = None  # of the local model, where that isn't the common one
    samples_per_second: float | None = None
    start_loss: float | None = None  # of the first test
    tested: bool = False  # whether the present model was tested
    tested_at: float | None = None  # when the last test ended (monotonic, s)
    samples: int | None = None  # to learn from; None: as many as at the start
    trouble: str = ""  # with the data: which samples aren't used, and why


@dataclass(frozen=True, slots=True)
class _Save:
    """Job to write the model to `path`, or as a checkpoint if that is None."""

    path: Path | None
    done: asyncio.Future[None]
    for_me: bool = False


@dataclass(frozen=True, slots=True)
class _Restore:
    """Job to give the training process the ledger's content."""


Job = Train | Merge | AccountPrivacy | LedgerJob | _Restore


def threads_of(config: Config) -> int:
    """Return torch's number of threads: the config's, else half of the CPUs, so that the network
    has the rest.
    """
    mine = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return config.threads or max(1, mine // 2)


def said_of_budget(spent: PrivacySpent) -> str:
    """Return "epsilon 3.1 of 8 for each sample, delta 0.00001", rounded up."""
    of = f" of {spent.epsilon_max:g}" if spent.epsilon_max < EPSILON_MAX else ""
    unit = 10 if spent.epsilon >= 1 else 100
    epsilon = math.ceil(spent.epsilon * unit) / unit
    epsilon = min(epsilon, spent.epsilon_max) if spent.epsilon <= spent.epsilon_max else epsilon
    return f"epsilon {epsilon:g}{of} for each sample, delta {f'{spent.delta:.14f}'.rstrip('0')}"


def _finite(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None


class TrainingQueue:
    """Queue that carries out `Train`, `Merge` and ledger jobs, one after the other, and answers
    through `post_event`.

    `ready`: the trainer's report at its start. `checkpoint_writer`: commits checkpoints.
    """

    def __init__(
        self,
        config: Config,
        trainer: Trainer,
        ready: Ready,
        blobs: Blobs,
        checkpoint_writer: CheckpointWriter,
        post_event: Callable[[Event], None],
        snapshot: Callable[[], CoreStatus],
        ledger_jobs: LedgerJobs,
        best: BestModel,
    ) -> None:
        self._config = config
        self._trainer = trainer
        self._blobs = blobs
        self._checkpoint_writer = checkpoint_writer
        self._batch_size = ready.batch_size
        # Then losses decide neither the pace nor the model to keep.
        self._is_private = ready.spent is not None
        self._is_over = False  # the privacy budget, as last logged
        self._post_event = post_event
        self._snapshot = snapshot
        self._on_evaluated: Callable[[], None] = lambda: None
        self.ledger_jobs = ledger_jobs
        self.best = best
        self._keep_best_after = 0.0  # no best model is written before
        self._queue: asyncio.Queue[Job | _Save] = asyncio.Queue()
        self._unwritten: set[asyncio.Future[None]] = set()  # of callers that want a model written
        self._idle = asyncio.Event()
        self._closing = False
        # the latter: a model to write during a rest, or its end
        self._resting = False
        self._stirred = asyncio.Event()
        now = time.monotonic()
        self._evaluate_at = now
        self._checkpoint_at = now + self._checkpoint_every_s(0)
        self._evaluate_idle_at = now  # from then on, tests while there is no job
        self._checkpoint_after = now  # none is made before
        self._checkpoint_wait_s = RETRY_S_MIN
        self.unsaved_steps = 0  # local steps since the last checkpoint
        # Digest and size of the model that was handed over last.
        self._last_model = ready.digest, ready.size
        self._failures: dict[str, str] = {}  # by kind of job
        self._divergences = 0  # in a row
        # On all local steps; on handing models over and merging.
        self.spent_s = {"learning": 0.0, "exchanging": 0.0}
        self._length = RoundLength()
        self._entry_step_s = 0.0  # of a local step in the last round of entries
        self._checkpoint_s = 0.0  # of the last one
        # the last: local steps; 0: no hurry
        self._first_steps = ready.steps
        self._lowest_loss = math.inf
        self._hurry_until = 0
        self.metrics = ModelMetrics()
        self.checkpoint_state = "not yet"
        if ready.spent is not None:
            log.info(
                "private: %s; %s",
                said_of_budget(ready.spent),
                IS_OVER if ready.spent.is_over else WAITS,
            )

    @property
    def state(self) -> str:
        """State for people: `working`, or `failing` and why."""
        return next(
            (f"failing: {why}" for why in (*self._failures.values(), self._trainer.trouble) if why),
            "working",
        )

    def put(self, job: Train | Merge | AccountPrivacy | LedgerJob) -> None:
        """Queue a job of the core, which asks for one at a time."""
        self._queue.put_nowait(job)

    def rest(self, resting: bool) -> None:
        """Begin no local steps from now on, or go on. All other jobs are still done."""
        self._resting = resting
        self._stirred.set()

    async def save(self, path: Path | None = None, *, for_me: bool = False) -> None:
        """Write the model to `path` after the present job; without a path, make a checkpoint.

        `for_me`: as of `SaveModel`.

        Raises ConfigError when `path` can't be written, TrainerError; for a checkpoint also
        OSError, sqlite3.Error.
        """
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._unwritten.add(done)
        try:
            self._queue.put_nowait(_Save(path, done, for_me))
            self._stirred.set()
            await done
        finally:
            self._unwritten.discard(done)

    async def run(self, on_evaluated: Callable[[], None] = lambda: None) -> None:
        """Work until cancelled. `on_evaluated`: called after each test of the model."""
        self._on_evaluated = on_evaluated
        try:
            await self._work()
        finally:
            for done in self._unwritten:
                if not done.done():
                    done.set_exception(TrainerError("the node has stopped"))

    async def _work(self) -> None:
        if not self._config.mode_spec.exchanges_models:
            await self._retry(_Restore())
            await self._evaluate_and_checkpoint_if_due()  # the score before any learning
        while True:
            self._idle.set()
            job = await self._next_job()
            self._idle.clear()
            if isinstance(job, Train | TrainLocally):
                await self._until_rested()
                # Before local steps, not after them: a model is at its best once others are merged
                # into it.
                if not self._closing:
                    await self._evaluate_and_checkpoint_if_due()
            if isinstance(job, _Save):
                await self._write(job)
            elif job is not None and not self._closing:
                await self._retry(job)
            if self._queue.empty() and not self._closing and not isinstance(job, Train):
                await self._evaluate_and_checkpoint_if_due()

    async def _until_rested(self) -> None:
        """While the node rests, do nothing but write the model for callers that want it."""
        while self._resting and not self._closing:
            self._stirred.clear()
            await self._write_meanwhile()
            await self._stirred.wait()

    async def _next_job(self) -> Job | _Save | None:
        """Return the next job; None if there is none and the present model is due for a test."""
        if self._closing or self.metrics.tested or self._config.mode_spec.exchanges_models:
            return await self._queue.get()
        now = time.monotonic()
        with suppress(TimeoutError):
            async with asyncio.timeout(
                max(0.0, min(self._evaluate_at, max(self._evaluate_idle_at, now + IDLE_S)) - now)
            ):
                return await self._queue.get()
        self._evaluate_at = min(self._evaluate_at, time.monotonic())
        return None

    @property
    def settle_s_max(self) -> float:
        """Most seconds for the present job to end once it is interrupted."""
        took = self._length
        handing_s = took.handing_s or self._last_model[1] / DISK_BYTES_PER_S
        step_s = max(took.step_s, self._entry_step_s)
        return max(SETTLE_S_MIN, STOP_PATIENCE * (step_s + handing_s + took.merge_s))

    @property
    def save_s_max(self) -> float:
        """Most seconds for a checkpoint."""
        # An optimizer may hold three times the model.
        guess = 4 * self._last_model[1] / DISK_BYTES_PER_S
        return max(SAVE_S_MIN, STOP_PATIENCE * self._checkpoint_s if self._checkpoint_s else guess)

    async def finish(self) -> bool:
        """Begin nothing new, and have the present job end soon.

        Return False if it didn't within `settle_s_max` seconds.
        """
        self._closing = True
        self._stirred.set()
        self._trainer.interrupt()
        try:
            async with asyncio.timeout(self.settle_s_max):
                await self._idle.wait()
        except TimeoutError:
            return False
        return True

    # --- one job ----------------------------------------------------------------------------------

    async def _retry(self, job: Job) -> None:
        wait_s = RETRY_S_MIN
        while True:
            try:
                await self._do(job)
            except Exception as error:  # any failure: a node goes on learning when it is over
                # Other models may still merge.
                if isinstance(job, Merge) and isinstance(error, TrainerError):
                    log.log(
                        log_level_for(error),
                        "a merge of %d models failed and isn't tried again: %s",
                        len(job.inputs),
                        error,
                    )
                    self._post_event(
                        Merged(*self._last_model, kept=False, used=(), faults=(), loss=math.nan)
                    )
                    return
                if self._closing:
                    return
                self._failures[ANY_JOB] = last_line(error)
                again = (
                    ""
                    if isinstance(error, LoopEnded)
                    else f"training fails and is tried again in {wait_s:.0f} s: "
                )
                log.log(log_level_for(error), "%s%s", again, error)
                await self._wait(wait_s)
                if self._closing:
                    return
                wait_s = min(2 * wait_s, RETRY_S_MAX)
            else:
                self._failures.pop(ANY_JOB, None)
                return

    async def _wait(self, seconds: float) -> None:
        """Wait so long, or less when the node stops.

        Writes the model meanwhile for callers that want it.
        """
        until = time.monotonic() + seconds
        while not self._closing and (left := until - time.monotonic()) > 0:
            self._stirred.clear()
            # Outside the timeout: to cancel it would end the training process.
            await self._write_meanwhile()
            with suppress(TimeoutError):
                async with asyncio.timeout(left):
                    await self._stirred.wait()

    async def _write_meanwhile(self) -> None:
        """Do the queued saves at once: learning may never work again, and the model can be written
        without it.
        """
        waiting = [self._queue.get_nowait() for _ in range(self._queue.qsize())]
        for job in waiting:
            if not isinstance(job, _Save):
                self._queue.put_nowait(job)
        for job in waiting:
            if isinstance(job, _Save):
                await self._write(job)

    async def _write(self, job: _Save) -> None:
        """Write the model, and tell the caller how that went, unless it has gone."""
        error = None
        try:
            if job.path is None:
                await self._make_checkpoint()
            else:
                await self._trainer.ask(SaveModel(job.path, self._metadata(), job.for_me))
        except Exception as failure:
            error = failure
        if not job.done.done():
            job.done.set_result(None) if error is None else job.done.set_exception(error)

    async def _do(self, job: Job) -> None:
        self.metrics.tested = self.metrics.tested and isinstance(
            job, Fingerprint | Compact | AccountPrivacy
        )
        match job:
            case Train(steps, age):
                await self._train(steps, age)
            case Merge():
                await self._merge(job)
            case AccountPrivacy():
                self._post_event(spent := await self._trainer.ask(job))
                self._note_spent(spent)
            case _Restore():
                await self.ledger_jobs.restore()
            case _:
                began = time.monotonic()
                steps = self.ledger_jobs.made.steps
                self._note_failure(type(job).__name__, await self.ledger_jobs.do(job))
                self.spent_s["learning" if isinstance(job, TrainLocally) else "exchanging"] += (
                    time.monotonic() - began
                )
                if isinstance(job, TrainLocally):
                    made = self.ledger_jobs.made
                    self._entry_step_s = (time.monotonic() - began) / max(
                        1, made.steps - steps if steps else job.count
                    )
                    self.metrics.train_loss = _finite(made.loss)
                    self.metrics.samples = made.samples or self.metrics.samples
                    self._note_trouble(made.trouble)
                    self._note_spent(made.spent)
                    self.unsaved_steps += job.count
                    if 0 < self._hurry_until <= made.steps:  # a test decides whether it goes on
                        self._evaluate_at = 0.0

    def _note_failure(self, kind: str, why: str) -> None:
        """Note that a job of this `kind` was done, except for the failure `why`, if any."""
        if why and kind not in self._failures:
            log.error("%s; it is tried again until it succeeds", why)
        if not why:
            self._failures.pop(kind, None)
        else:
            self._failures[kind] = why

    async def _train(self, steps: int, age: int) -> None:
        began = time.monotonic()
        if not (self._config.local_steps or self._is_private):
            steps = self._length.of(steps, self._last_model[1])
        result = await self._trainer.ask(Train(steps, age))
        learning_s = result.learning_s or result.seconds
        handing_s = time.monotonic() - began - learning_s
        self.spent_s["learning"] += learning_s
        self.spent_s["exchanging"] += handing_s
        self._length.trained(result.steps, learning_s, handing_s, result.loss)
        self._blobs.own(result.digest, result.leaves)
        # The trainer is back at the model before this round.
        diverged = not math.isfinite(result.loss)
        self._divergences = self._divergences + 1 if diverged else 0
        if diverged and self._divergences < DIVERGENCES_MAX:
            log.warning("training diverged; it continues from the model before")
        self._note_trouble(result.trouble)
        self._note_failure(
            "Diverge", why_in_vain(result.trouble) if self._divergences >= DIVERGENCES_MAX else ""
        )
        self.metrics.samples = result.samples or self.metrics.samples
        # An immediate retry would diverge too.
        if (too_many := self._divergences - DIVERGENCES_MAX) >= 0:
            await self._wait(min(RETRY_S_MIN * 2**too_many, RETRY_S_MAX))
        self._last_model = result.digest, result.size
        self._note_failure("Train", result.write_error)
        if not result.write_error:
            # There is room again, and without peers no merge would clear the failure.
            self._failures.pop("Merge", None)
            self.metrics.samples_per_second = (
                result.steps * self._batch_size / result.seconds if result.seconds > 0 else None
            )
        self.unsaved_steps += result.steps
        self.metrics.train_loss = _finite(result.loss)
        self._note_spent(result.spent)
        result = (
            replace(result, samples=coarse(result.samples))
            if self._is_private and result.samples
            else result
        )
        self._post_event(replace(result, steps=0) if diverged else result)

    def _note_spent(self, spent: PrivacySpent | None) -> None:
        """Log the end of the privacy budget once."""
        if spent is not None and spent.is_over and not self._is_over:
            self._is_over = True
            log.warning("%s; %s", said_of_budget(spent), IS_OVER)

    def _note_trouble(self, trouble: str) -> None:
        """Log unused samples once, and keep the reason in the status."""
        if trouble and not self.metrics.trouble:
            log.warning("%s; correct the data", trouble)
        self.metrics.trouble = trouble or self.metrics.trouble

    async def _merge(self, job: Merge) -> None:
        began = time.monotonic()
        result = await self._trainer.ask(job)
        took_s = time.monotonic() - began
        self.spent_s["exchanging"] += took_s
        self._length.merged(took_s, result.loss)
        self._last_model = result.digest, result.size
        self._note_failure("Merge", result.write_error)
        self._blobs.own(result.digest, result.leaves)
        self._post_event(result)

    # --- tests ------------------------------------------------------------------------------------

    async def _evaluate_and_checkpoint_if_due(self) -> None:
        """Test and save the model if that is due."""
        began = time.monotonic()
        if began >= self._evaluate_at:
            took_s = None
            try:
                took_s = await self._evaluate()
                await self._keep_if_best()
            except Exception as error:
                log.log(
                    log_level_for(error), "the model can't be tested: %s", str(error) or repr(error)
                )
            # Training the copy is part of the test.
            share = 1.0 if self._config.evaluate_alone else TESTS_SHARE_MAX
            self._evaluate_at = self._due_again(began, self._config.evaluate_every_s, share, took_s)
            self._evaluate_idle_at = began + self._config.evaluate_every_s
            began = time.monotonic()
        enough = 0 < self._config.checkpoint_every_steps <= self.unsaved_steps
        if began >= self._checkpoint_after and (enough or began >= self._checkpoint_at):
            try:
                await self._make_checkpoint()
            except Exception as error:
                log.log(
                    log_level_for(error),
                    "the checkpoint failed, and the one before stays: %s",
                    error,
                )

    @staticmethod
    def _due_again(
        began: float, every_s: float, share: float, took_s: float | None = None
    ) -> float:
        """Return when work that began at `began` and has just ended is due again, if it may take
        `share` of the time.

        `took_s`: seconds of the work itself, without the start of a new training process; None: all
        the time since `began`.
        """
        return max(
            began + every_s,
            began + (time.monotonic() - began if took_s is None else took_s) / share,
        )

    async def _evaluate(self) -> float:
        """Test the model. Return the seconds that the test took."""
        result = await self._trainer.ask(EvaluateModel())
        metrics = self.metrics
        metrics.test_loss = _finite(result.test_loss)
        metrics.test_metric = _finite(result.test_metric)
        metrics.alone_metric = _finite(result.alone_metric)
        metrics.local_metric = _finite(result.local_metric)
        self._note_trouble(result.trouble and f"test data: {result.trouble}")
        metrics.tested = True
        metrics.tested_at = time.monotonic()
        if metrics.start_loss is None:
            metrics.start_loss = metrics.test_loss
        self._on_evaluated()
        config = self._config
        if (
            config.mode == "sparse"
            and config.cycle_s == CYCLE_S
            and config.task != CUSTOM_LOOP
            and not self._is_private
        ):
            self._set_pace(result.test_loss)
        return result.seconds

    def _set_pace(self, loss: float) -> None:
        """Have rounds follow each other without waiting while the test loss falls.

        Afterwards they would only cost traffic.
        """
        steps = self.ledger_jobs.made.steps
        if loss < self._lowest_loss - HURRY_GAIN * abs(loss):
            self._lowest_loss = loss
            self._hurry_until = steps + max(HURRY_STEPS, steps - self._first_steps)
        elif steps >= self._hurry_until:
            self._hurry_until = 0
        self._post_event(ModelImproving(self._hurry_until > 0))

    async def _keep_if_best(self) -> None:
        """Save the model that was just tested as the best one, if it is better.

        May take as much time as checkpoints.
        """
        score = self.best.score_of(self.metrics.test_metric, self.metrics.test_loss)
        began = time.monotonic()
        if score is None or not score.beats(self.best.score):
            self.best.state = "ok"  # an earlier best model that couldn't be saved is gone
            return
        if self._is_private:  # the score is for people here; no file may follow from it
            self.best.score = score
        if self._closing or self._is_private or began < self._keep_best_after:
            return
        try:
            await self._trainer.ask(
                SaveModel(self.best.path, self._metadata() | self.best.told(score))
            )
        except (ConfigError, DiskError, TrainerError) as error:
            if self.best.state == "ok":
                log.log(
                    log_level_for(error),
                    "the best model can't be kept, and is tried again after the next test: %s",
                    error,
                )
            self.best.state = f"failing: {error}"
        else:
            self.best.state = "ok"
            self.best.score = score
        self._keep_best_after = self._due_again(
            began, self._pause_s(self._last_model[1]), UPKEEP_SHARE_MAX
        )

    # --- checkpoints ------------------------------------------------------------------------------

    def _checkpoint_every_s(self, size: int) -> float:
        """Return the seconds until the next checkpoint, where the last one has `size` bytes."""
        return self._config.checkpoint_every_s or max(CHECKPOINT_S_MIN, self._pause_s(size))

    def _pause_s(self, size: int) -> float:
        """Return the seconds to wait after a file of `size` bytes, to spare the disk.

        Those of small boards wear out sooner.
        """
        return min(
            CHECKPOINT_S_MAX, size / WEAR_BYTES_PER_S * (2 if self._config.limits == "edge" else 1)
        )

    async def _make_checkpoint(self) -> None:
        """Make a checkpoint. On an error, raise it and try again soon, later each time."""
        began = time.monotonic()
        try:
            result = await self._trainer.ask(
                WriteCheckpoint(self._checkpoint_writer.begin(), self._metadata())
            )
            await self._checkpoint_writer.commit(result.sha256, result.size, result.steps)
        except Exception as error:
            self.checkpoint_state = f"failing: {error}"
            self._checkpoint_after = self._checkpoint_at = (
                time.monotonic() + self._checkpoint_wait_s
            )
            self._checkpoint_wait_s = min(2 * self._checkpoint_wait_s, RETRY_S_MAX)
            raise
        self.checkpoint_state = "ok"
        self.unsaved_steps = 0
        self._checkpoint_wait_s = RETRY_S_MIN
        self._checkpoint_s = time.monotonic() - began
        self._checkpoint_after = self._due_again(began, 0.0, UPKEEP_SHARE_MAX)
        self._checkpoint_at = max(
            self._checkpoint_after, began + self._checkpoint_every_s(result.size)
        )

    def _metadata(self) -> dict[str, str]:
        seen = self._snapshot()
        # The training process adds steps and schema.
        return {"sequence": str(seen.sequence), "age": str(seen.age)}
