"""Jobs of learning by a ledger: probes, entries of others, fingerprints, ledger checkpoints.

Owns the way from each of these effects to its event, and which ledger checkpoint stands for the
entries that were compacted last. Jobs run one at a time, in the queue of `training_queue`. The
caller handles failures, except for a full disk: then the core asks again later, and goes on
learning.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import suppress

from p2pnode.errors import DiskError
from p2pnode.protocols.api.effects import Adopt, Apply, Compact, Fingerprint, TrainLocally
from p2pnode.protocols.api.events import (
    Adopted,
    Applied,
    Compacted,
    Event,
    LedgerEvent,
    TrainedLocally,
)
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.ledger_store import LedgerCheckpointFile, ledger_checkpoint_path
from p2pnode.training.privacy.disclosure import Disclosure
from p2pnode.training.trainer import Trainer

log = logging.getLogger(__name__)

PROBES_IN_VAIN = 3  # in a row: more are no accident

LedgerJob = TrainLocally | Apply | Fingerprint | Compact | Adopt


class LedgerJobs:
    """Runner of ledger jobs: carries them out with `trainer` and answers through `post_event`.

    `ledger_checkpoint`: stands for compacted entries. `entries`: returns all above it, as the core
    has them. `steps`: made so far.
    """

    def __init__(
        self,
        trainer: Trainer,
        blobs: Blobs,
        *,
        post_event: Callable[[Event], None],
        disclosure: Disclosure,
        ledger_checkpoint: LedgerCheckpointFile | None,
        entries: Callable[[], tuple[EntryRange, ...]],
        steps: int = 0,
    ) -> None:
        self._trainer = trainer
        self._blobs = blobs
        self._post_event = post_event
        self._disclosure = disclosure
        self._entries = entries
        self.ledger_checkpoint = self._newest = ledger_checkpoint
        self._in_vain = 0  # probes in a row that made no entry
        # The result of the last probe.
        self.last_round = TrainedLocally(0, b"", math.nan, 0.0, steps)
        self.merges = 0  # times that entries of others were added to the model

    async def restore(self) -> None:
        """Give the training process the ledger's content, now and after each of its deaths; serve
        the ledger checkpoint to peers.

        The node is up meanwhile, since there may be hours of entries to apply. Raises TrainerError,
        ConfigError.
        """
        result = await self._trainer.restore(
            lambda: (self.ledger_checkpoint[0] if self.ledger_checkpoint else None, self._entries())
        )
        if result.ledger_checkpoint is not None:
            self._blobs.own(result.ledger_checkpoint.digest, result.ledger_checkpoint.leaves)

    async def run(self, job: LedgerJob) -> str:
        """Carry out `job`.

        Return why the disk refused it (the core is told too) or why training diverges; empty if all
        is well.

        Raises TrainerError, ConfigError.
        """
        try:
            done: LedgerEvent = await self._trainer.ask(job)  # type: ignore[arg-type]  # each has its own
        except DiskError as error:
            if isinstance(job, Compact):
                self._post_event(Compacted(Digest(b""), 0, str(error)))
            elif isinstance(job, Adopt):
                self._post_event(Adopted((), str(error), again=True))
            else:
                raise
            return str(error)
        match done:
            case TrainedLocally(codes=codes) if isinstance(job, TrainLocally):
                self.last_round = done
                # It has nothing to send, or ignores all others.
                is_silent = not job.count or math.isfinite(done.loss)
                self._in_vain = 0 if codes or is_silent else self._in_vain + 1
            case Applied():
                self.merges += bool(isinstance(job, Apply) and job.add)
            case Compacted(digest, size):
                self._blobs.own(digest, done.leaves)
                self._newest = digest, size
            case Adopted(reason="") if isinstance(job, Adopt):
                self._newest = job.digest, self._blobs.size(job.digest)
        self._post_event(self._disclosure.round(done) if isinstance(done, TrainedLocally) else done)
        if isinstance(done, Compacted | Adopted):
            self._remove_refused_checkpoint()
        diverges = isinstance(job, TrainLocally) and self._in_vain >= PROBES_IN_VAIN
        return describe_failed_rounds(self.last_round.trouble) if diverges else ""

    def _remove_refused_checkpoint(self) -> None:
        """Remove the ledger checkpoint that was made last if the core doesn't use it; the database
        never names it.
        """
        if self._newest is not None and self._newest != self.ledger_checkpoint:
            with suppress(OSError):
                ledger_checkpoint_path(self._blobs.directory.parent, self._newest[0]).unlink(
                    missing_ok=True
                )
            self._newest = self.ledger_checkpoint

    def accept_newest(self) -> LedgerCheckpointFile:
        """Have the ledger checkpoint that was made or adopted last stand for all compacted entries;
        return it.
        """
        assert self._newest is not None, "a trim follows a ledger checkpoint"
        self.ledger_checkpoint = self._newest
        return self.ledger_checkpoint


def describe_failed_rounds(trouble: str) -> str:
    """Return why no round of training succeeds.

    `trouble`: a known fault of the data or of batches, or empty.
    """
    if trouble:
        return f"no round of training succeeds: {trouble}"
    return "training diverges: lower the learning rate, or set clip_norm in the task"
