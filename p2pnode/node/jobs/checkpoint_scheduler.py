"""Decide when to write a checkpoint, within limits on time and disk wear."""

import time
from contextlib import suppress

from p2pnode.config.config import CUSTOM_LOOP, Config
from p2pnode.errors import DiskError
from p2pnode.ipc.messages import WriteCheckpoint
from p2pnode.node.jobs.progress import TrainingProgress
from p2pnode.node.persistence.checkpointing import CheckpointWriter
from p2pnode.node.scheduling import (
    EXTRA_CHECKPOINT_BYTES,
    RETRY_S_MAX,
    RETRY_S_MIN,
    SAVE_TIME_SHARE_MAX,
    checkpoint_interval_s,
    first_checkpoint_s,
    next_due_time,
)
from p2pnode.node.trainers.client import TrainerClient


class CheckpointScheduler:
    """Has the trainer write checkpoints, and retries failed ones with exponential backoff.

    In the ledger modes, each checkpoint follows a write of the sum. The limits cover both.

    Attributes:
        is_enabled: False after `keep_last`.
        unsaved_steps: Local steps since the last checkpoint.
    """

    def __init__(
        self,
        config: Config,
        trainer: TrainerClient,
        writer: CheckpointWriter,
        progress: TrainingProgress,
    ) -> None:
        self.is_enabled = True
        self.unsaved_steps = 0
        self._config = config
        self._trainer = trainer
        self._writer = writer
        self._progress = progress
        self._not_before = time.monotonic()  # Also holds for checkpoints that are due by steps.
        self._due_at = self._not_before + first_checkpoint_s(config, progress.model_size)
        self._is_requested = False
        self._retry_delay_s = RETRY_S_MIN
        self._model_failure: str | None = None
        self._model_s = 0.0
        self._sum_failure: str | None = None
        self._sum_s = 0.0
        self._sum_bytes = 0
        self._bytes = progress.model_size  # Of the last checkpoint with its sum.
        self._extra_bytes = 0

    @property
    def failure(self) -> str | None:
        """Why the last checkpoint or the last sum could not be written, or None."""
        return self._sum_failure or self._model_failure

    @property
    def last_duration_s(self) -> float:
        """Duration of the last successful checkpoint with its sum, or 0 if there was none."""
        return self._model_s + self._sum_s if self._model_s else 0.0

    @property
    def is_due(self) -> bool:
        """True if a checkpoint was requested, or enough time has passed since the last."""
        now = time.monotonic()
        is_allowed = self.is_enabled and now >= self._not_before
        return is_allowed and (self._is_requested or now >= self._due_at)

    def idle_timeout_s(self) -> float | None:
        """Return how long an idle node may wait before it saves its last steps, if it has any."""
        has_news = self.unsaved_steps or self._is_requested
        if not (self.is_enabled and has_news) or self._config.task == CUSTOM_LOOP:
            return None
        due_at = self._not_before if self._is_requested else self._due_at
        return max(RETRY_S_MIN, due_at - time.monotonic())

    def keep_last(self) -> None:
        """Write no more checkpoints, because the last one holds a run's final model."""
        self.is_enabled = False

    def request(self) -> None:
        """Have the next checkpoint written as soon as the limit on time allows."""
        self._is_requested = True

    def request_extra(self) -> None:
        """Like `request`, within a limit on disk wear, unless the user has chosen an interval."""
        if not self._config.checkpoint_every_s and self._extra_bytes < EXTRA_CHECKPOINT_BYTES:
            self._extra_bytes += self._bytes
            self.request()

    def record_steps(self, steps: int) -> None:
        """Count local steps toward the next checkpoint."""
        self.unsaved_steps += steps

    def record_sum(self, *, size: int, duration_s: float, failure: str) -> None:
        """Record a write of the sum. If it has failed, postpone the next checkpoint."""
        self._sum_failure = failure or None
        if failure:
            self._postpone()
        else:
            self._sum_bytes = size
            self._sum_s = duration_s

    def check_sum(self) -> None:
        """Raise DiskError if the last write of the sum has failed."""
        if self._sum_failure is not None:
            raise DiskError(self._sum_failure)

    async def write_if_due(self) -> bool:
        """Write a checkpoint if one is due, and return True if that has succeeded."""
        if self.is_due:
            with suppress(Exception):  # `failure` records it, and the node raises an alert.
                await self.write()
                return True
        return False

    async def write(self) -> None:
        """Write a checkpoint now. On failure, schedule a retry and raise the error."""
        if not self.is_enabled:
            return
        started = time.monotonic()
        self._is_requested = False
        try:
            request = WriteCheckpoint(self._writer.begin(), self._progress.model_metadata())
            result = await self._trainer.ask(request)
            await self._writer.commit(result.sha256, size=result.size, steps=result.steps)
        except Exception as error:
            self._model_failure = str(error)
            self._postpone()
            raise
        self._model_failure = None
        self._model_s = time.monotonic() - started
        self.unsaved_steps = 0
        self._retry_delay_s = RETRY_S_MIN
        self._not_before = next_due_time(
            started, interval_s=0.0, time_share=SAVE_TIME_SHARE_MAX, duration_s=self.last_duration_s
        )
        self._bytes = result.size + self._sum_bytes
        interval_s = checkpoint_interval_s(self._config, self._bytes)
        self._due_at = max(self._not_before, started + interval_s)

    def _postpone(self) -> None:
        self._not_before = time.monotonic() + self._retry_delay_s
        self._due_at = self._not_before
        self._retry_delay_s = min(2 * self._retry_delay_s, RETRY_S_MAX)
