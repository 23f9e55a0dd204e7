"""Decide when to write a checkpoint, within limits on time and disk wear."""

from __future__ import annotations

import time
from contextlib import suppress

from p2pnode.config.config import Config
from p2pnode.node.checkpointing import CheckpointWriter
from p2pnode.node.progress import TrainingProgress
from p2pnode.node.scheduling import (
    RETRY_S_MAX,
    RETRY_S_MIN,
    SAVE_TIME_SHARE_MAX,
    checkpoint_interval_s,
    next_due_time,
)
from p2pnode.training.messages import WriteCheckpoint
from p2pnode.training.trainer import Trainer


class CheckpointScheduler:
    """Has the trainer write checkpoints, and retries failed ones with exponential backoff.

    Attributes:
        failure: Why the last checkpoint failed, or None.
        last_duration_s: Duration of the last successful checkpoint, or 0 if there was none.
    """

    def __init__(
        self, config: Config, trainer: Trainer, writer: CheckpointWriter, progress: TrainingProgress
    ) -> None:
        self.failure: str | None = None
        self.last_duration_s = 0.0
        self._config = config
        self._trainer = trainer
        self._writer = writer
        self._progress = progress
        self._not_before = time.monotonic()  # Also holds for checkpoints that are due by steps.
        self._due_at = self._not_before + checkpoint_interval_s(config, size=0)
        self._retry_delay_s = RETRY_S_MIN

    async def write_if_due(self) -> None:
        """Write a checkpoint if enough time or enough steps have passed. Errors are only logged."""
        now = time.monotonic()
        is_due_by_steps = 0 < self._config.checkpoint_every_steps <= self._progress.unsaved_steps
        if now < self._not_before or not (is_due_by_steps or now >= self._due_at):
            return
        with suppress(Exception):  # `failure` records it, and the node raises an alert.
            await self.write()

    async def write(self) -> None:
        """Write a checkpoint now. On failure, schedule a retry and raise the error."""
        started = time.monotonic()
        try:
            request = WriteCheckpoint(self._writer.begin(), self._progress.model_metadata())
            result = await self._trainer.ask(request)
            await self._writer.commit(result.sha256, size=result.size, steps=result.steps)
        except Exception as error:
            self.failure = str(error)
            self._not_before = time.monotonic() + self._retry_delay_s
            self._due_at = self._not_before
            self._retry_delay_s = min(2 * self._retry_delay_s, RETRY_S_MAX)
            raise
        self.failure = None
        self.last_duration_s = time.monotonic() - started
        self._progress.unsaved_steps = 0
        self._retry_delay_s = RETRY_S_MIN
        self._not_before = next_due_time(started, interval_s=0.0, time_share=SAVE_TIME_SHARE_MAX)
        interval_s = checkpoint_interval_s(self._config, result.size)
        self._due_at = max(self._not_before, started + interval_s)
