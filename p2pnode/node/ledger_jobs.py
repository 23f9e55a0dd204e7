"""Run the jobs of the ledger modes: local rounds, peers' entries, fingerprints and compaction.

Each job's result goes to the core as an event. This module also tracks which ledger checkpoint is
current. If the disk refuses a compaction or an adoption, the core is notified and retries it later.
All other errors propagate.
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

FAILED_ROUNDS_MAX = 3  # This many in a row are no accident.

LedgerJob = TrainLocally | Apply | Fingerprint | Compact | Adopt


class LedgerJobs:
    """Runs ledger jobs, one at a time.

    Args:
        trainer: The started trainer.
        blobs: Serves ledger checkpoints to peers.
        post_event: Passes a result to the core.
        ledger_checkpoint: The current ledger checkpoint, if the ledger has been compacted.
        entries: Returns the core's entries since that checkpoint.
        steps: Local steps taken in earlier runs.

    Attributes:
        last_round: The result of the last `TrainLocally` job.
        merges: How often peers' entries have been applied.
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
        self.ledger_checkpoint = ledger_checkpoint
        self._newest = ledger_checkpoint
        self._failed_rounds = 0
        self.last_round = TrainedLocally(0, b"", math.nan, 0.0, steps)
        self.merges = 0

    async def restore(self) -> None:
        """Load the ledger into the training process, now and after each restart of that process.

        The node is already running meanwhile, because applying the entries may take hours.
        """
        result = await self._trainer.restore(
            lambda: (self.ledger_checkpoint[0] if self.ledger_checkpoint else None, self._entries())
        )
        if result.ledger_checkpoint is not None:
            self._blobs.own(result.ledger_checkpoint.digest, result.ledger_checkpoint.leaves)

    async def run(self, job: LedgerJob) -> str:
        """Run `job`. Return why the disk refused it or training keeps failing, if either is so."""
        try:
            result: LedgerEvent = await self._trainer.ask(job)  # type: ignore[arg-type]
        except DiskError as error:
            if isinstance(job, Compact):
                self._post_event(Compacted(Digest(b""), 0, str(error)))
            elif isinstance(job, Adopt):
                self._post_event(Adopted((), str(error), again=True))
            else:
                raise
            return str(error)
        match result:
            case TrainedLocally(codes=codes) if isinstance(job, TrainLocally):
                self.last_round = result
                # A round may also be empty because the node ignores all others or has no work.
                is_silent = not job.count or math.isfinite(result.loss)
                self._failed_rounds = 0 if codes or is_silent else self._failed_rounds + 1
            case Applied():
                if isinstance(job, Apply) and job.add:
                    self.merges += 1
            case Compacted(digest, size):
                self._blobs.own(digest, result.leaves)
                self._newest = digest, size
            case Adopted(reason="") if isinstance(job, Adopt):
                self._newest = job.digest, self._blobs.size(job.digest)
        self._post_event(
            self._disclosure.round(result) if isinstance(result, TrainedLocally) else result
        )
        if isinstance(result, Compacted | Adopted):
            self._remove_refused_checkpoint()
        diverges = isinstance(job, TrainLocally) and self._failed_rounds >= FAILED_ROUNDS_MAX
        return describe_failed_rounds(self.last_round.trouble) if diverges else ""

    def _remove_refused_checkpoint(self) -> None:
        """Delete the newest ledger checkpoint if the core has not accepted it."""
        if self._newest is not None and self._newest != self.ledger_checkpoint:
            with suppress(OSError):
                ledger_checkpoint_path(self._blobs.directory.parent, self._newest[0]).unlink(
                    missing_ok=True
                )
            self._newest = self.ledger_checkpoint

    def accept_newest(self) -> LedgerCheckpointFile:
        """Make the last ledger checkpoint that was written or adopted current, and return it."""
        assert self._newest is not None, "a trim follows a ledger checkpoint"
        self.ledger_checkpoint = self._newest
        return self.ledger_checkpoint


def describe_failed_rounds(trouble: str) -> str:
    """Explain why no round succeeds. `trouble` is a known problem with the data, if any."""
    if trouble:
        return f"no round of training succeeds: {trouble}"
    return "training diverges: lower the learning rate, or set clip_norm in the task"
