"""Save a dated copy of the shared model from time to time, and before each adoption."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from p2pnode.config.config import Config
from p2pnode.errors import ConfigError, DiskError
from p2pnode.ipc.errors import TrainerError
from p2pnode.ipc.messages import SaveModel
from p2pnode.node.jobs.progress import TrainingProgress
from p2pnode.node.scheduling import DATED_MODEL_BYTES_PER_S, DATED_MODEL_S_MIN
from p2pnode.node.trainers.trainer import Trainer
from p2pnode.storage import dated_models, durable
from p2pnode.storage.dated_models import Occasion


class DatedModelSaver:
    """Writes and thins out the dated models in a run's `directory`.

    Attributes:
        failure: Why the last model could not be written, or None.
    """

    def __init__(
        self, config: Config, trainer: Trainer, directory: Path, progress: TrainingProgress
    ) -> None:
        self._bytes_max = config.dated_models_bytes
        self._trainer = trainer
        self._directory = directory
        self._progress = progress
        self._due_at = 0.0
        self.failure: str | None = None

    @property
    def is_due(self) -> bool:
        """True if the limits on disk space and wear allow a periodic model."""
        return time.monotonic() >= self._due_at and self._progress.model_size <= self._bytes_max

    async def save(self, occasion: Occasion) -> None:
        """Save the shared model. A failure is only recorded, because learning must go on."""
        progress = self._progress
        if progress.model_size > self._bytes_max and occasion is not Occasion.LOSS:
            return
        interval_s = max(DATED_MODEL_S_MIN, progress.model_size / DATED_MODEL_BYTES_PER_S)
        metrics = progress.metrics
        loss = metrics.scores.test_loss if metrics.tested and not progress.is_private else None
        metadata = progress.model_metadata() | dated_models.metadata_for(
            occasion, saved_at=time.time(), test_loss="" if loss is None else f"{loss:.4g}"
        )
        try:
            path = await asyncio.to_thread(dated_models.next_path, self._directory)
            await self._trainer.ask(SaveModel(path, metadata))
            await asyncio.to_thread(self._remove_excess)
        except (OSError, ConfigError, DiskError, TrainerError) as error:
            self.failure = str(error)
        else:
            self.failure = None
            self._due_at = time.monotonic() + interval_s

    def _remove_excess(self) -> None:
        models = dated_models.list_models(self._directory)
        for model in dated_models.thin_out(models, self._bytes_max):
            durable.unlink(model.path)
