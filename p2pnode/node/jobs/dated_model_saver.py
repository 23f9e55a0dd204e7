"""Save a dated copy of the shared model from time to time, and before it may lose something."""

import asyncio
import time
from collections.abc import Collection
from pathlib import Path

from p2pnode.config.config import Config
from p2pnode.errors import ConfigError, DiskError
from p2pnode.ipc.errors import TrainerError
from p2pnode.ipc.messages import SaveModel
from p2pnode.node.jobs.absences import MEMBERS_MAX
from p2pnode.node.jobs.progress import TrainingProgress
from p2pnode.node.scheduling import DATED_MODEL_BYTES_PER_S, DATED_MODEL_S_MIN
from p2pnode.node.trainers.client import TrainerClient
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember
from p2pnode.storage import dated_models, durable
from p2pnode.storage.dated_models import Occasion


class DatedModelSaver:
    """Writes and thins out the dated models in a run's `directory`.

    Attributes:
        failure: Why the last model could not be written, or None.
        before_departure: For members that have left, the number of the last model from before.
    """

    def __init__(
        self, config: Config, trainer: TrainerClient, directory: Path, progress: TrainingProgress
    ) -> None:
        self._bytes_max = config.dated_models_bytes
        self._trainer = trainer
        self._directory = directory
        self._progress = progress
        self._due_at = 0.0
        self._latest: int | None = None
        self._peers: frozenset[PeerId] = frozenset()
        self.failure: str | None = None
        self.before_departure: dict[PeerId, int] = {}

    @property
    def is_due(self) -> bool:
        """True if the limits on disk space and wear allow a periodic model."""
        return time.monotonic() >= self._due_at and self._progress.model_size <= self._bytes_max

    async def follow_peers(self, peers: Collection[PeerId]) -> None:
        """Save a model before the first round without a member."""
        missed = self._peers.difference(peers)
        self._peers = frozenset(peers)
        if missed:
            await self.save_early(Occasion.DEPARTURE)
        for peer in sorted(missed):
            if self._latest is not None:
                remember(self.before_departure, peer, self._latest, MEMBERS_MAX)

    async def save_early(self, occasion: Occasion) -> None:
        """Save a model in place of the next periodic one, so that peers cause no further writes."""
        due_at = max(time.monotonic(), self._due_at)
        if time.monotonic() >= due_at - self._interval_s:
            await self.save(occasion)
            if self.failure is None:
                self._due_at = due_at + self._interval_s

    @property
    def _interval_s(self) -> float:
        return max(DATED_MODEL_S_MIN, self._progress.model_size / DATED_MODEL_BYTES_PER_S)

    async def save(self, occasion: Occasion) -> None:
        """Save the shared model. A failure is only recorded, because learning must go on."""
        progress = self._progress
        if progress.model_size > self._bytes_max and occasion is not Occasion.LOSS:
            return
        metrics = progress.metrics
        loss = metrics.scores.test_loss if metrics.tested and not progress.is_private else None
        metadata = progress.model_metadata() | dated_models.metadata_for(
            occasion, saved_at=time.time(), test_loss="" if loss is None else f"{loss:.4g}"
        )
        try:
            path = await asyncio.to_thread(dated_models.next_path, self._directory)
            await self._trainer.ask(SaveModel(path, metadata, keeps_adapter=True))
            removed = await asyncio.to_thread(self._remove_excess)
        except (OSError, ConfigError, DiskError, TrainerError) as error:
            self.failure = str(error)
        else:
            self.failure = None
            self._due_at = time.monotonic() + self._interval_s
            self._latest = None if int(path.stem) in removed else int(path.stem)
            earlier = self.before_departure.items()
            self.before_departure = {peer: each for peer, each in earlier if each not in removed}

    def _remove_excess(self) -> set[int]:
        excess = dated_models.thin_out(dated_models.list_models(self._directory), self._bytes_max)
        for model in excess:
            durable.unlink(model.path)
        return {model.number for model in excess}
