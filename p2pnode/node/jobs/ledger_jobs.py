"""Run the jobs of the ledger modes: local rounds, peers' entries, fingerprints and checkpoints.

Each job's result goes to the core as an event. This module also tracks which ledger checkpoint is
current. The core is notified if the disk refuses a checkpoint, or if a crash of the training
process has set the sum back. All other errors propagate.
"""

import math
import time
from collections.abc import Callable, Iterable
from contextlib import suppress

from p2pnode.errors import DiskError
from p2pnode.ipc.disclosure import disclosed_round
from p2pnode.ipc.errors import SumLost
from p2pnode.ipc.messages import RestoreResult, RestoreSum
from p2pnode.node.jobs.absences import Absences
from p2pnode.node.trainers.client import TrainerClient
from p2pnode.protocols.api.events import Event, LedgerEvent
from p2pnode.protocols.api.jobs import (
    Applied,
    Apply,
    LedgerJob,
    RollBack,
    RolledBack,
    SaveSum,
    StepsTaken,
    Strides,
    SumSaved,
    TakeSteps,
    Terms,
)
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.ledger_store import LedgerCheckpointFile, ledger_checkpoint_path

FAILED_ROUNDS_MAX = 3  # This many consecutive failures indicate a persistent problem.


class LedgerJobs:
    """Runs ledger jobs, one at a time.

    Args:
        trainer: The started trainer.
        blobs: Serves ledger checkpoints to peers.
        post_event: Passes a result to the core.
        ledger_checkpoint: The current ledger checkpoint, if there is one.
        entries: Returns the entries in the sum above that checkpoint; see `LedgerMode.entries`.
        steps: Local steps taken in earlier starts.

    Attributes:
        last_round: The result of the last whole round.
        steps: All local steps so far, including those of an unfinished round.
        withheld_steps: Steps since the start in rounds for which the core requested no entries.
        merges: How often peers' entries have been applied.
        strides: What the trainer has last reported.
        absences: The members whose data the shared model is forgetting.
        is_in_round: True if the last result was only a part of a round.
        is_restored: True once `restore` has succeeded.
    """

    def __init__(
        self,
        trainer: TrainerClient,
        blobs: Blobs,
        *,
        post_event: Callable[[Event], None],
        is_private: bool,
        ledger_checkpoint: LedgerCheckpointFile | None,
        entries: Callable[[], Iterable[EntryRange] | None],
        steps: int = 0,
    ) -> None:
        self._trainer = trainer
        self._blobs = blobs
        self._post_event = post_event
        self._is_private = is_private
        self._entries = entries
        self.ledger_checkpoint = ledger_checkpoint
        self._newest = ledger_checkpoint
        # What the sum must hold before the core's first job. More entries may arrive meanwhile.
        self._initial_entries = entries()
        self.is_restored = False
        self._failed_rounds = 0
        self.last_round = StepsTaken(0, b"", math.nan, 0.0, steps)
        self.steps = steps
        self.stepped_at = time.monotonic()  # When `steps` last rose.
        self.withheld_steps = 0
        self.merges = 0
        self.strides = Strides()
        self.absences = Absences()
        self.is_in_round = False

    async def restore(self) -> None:
        """Load the ledger into the training process, now and after each restart of that process.

        The node is already running meanwhile, because applying the entries may take hours.
        """
        self._serve(await self._trainer.restore(self._contents))
        self.is_restored = True
        self._initial_entries = ()

    async def run(self, job: LedgerJob) -> str:
        """Run `job`. Return why the disk refused it or training keeps failing, if either is so."""
        result = await self._ask(job)
        failure = ""
        match result:
            case StepsTaken() if isinstance(job, TakeSteps):
                return self.record_round(job, result)
            case Applied() if isinstance(job, Apply) and job.add:
                self.merges += 1
                self.absences.record_updates(job)
            case SumSaved(digest, size, reason=""):
                self._blobs.own(digest, result.leaves)
                self._newest = digest, size
            case SumSaved(reason=reason):
                failure = reason
        self._post_event(result)
        self._remove_refused_checkpoint()
        return failure

    def skip_round(self, job: TakeSteps) -> None:
        """Report a round without steps or entries, so that the core issues its next job."""
        self._post_event(StepsTaken(job.first, b"", math.nan, 0.0, self.steps, is_partial=True))

    async def _ask(self, job: LedgerJob) -> LedgerEvent:
        try:
            if isinstance(job, RollBack):
                restore = RestoreSum(self._checkpoint_digest, (), discard_progress=True)
                self._serve(await self._trainer.ask(restore))
                return RolledBack()
            result: LedgerEvent = await self._trainer.ask(job)
        except SumLost:
            return RolledBack()
        except DiskError as error:
            if not isinstance(job, SaveSum):
                raise
            return SumSaved(Digest(b""), 0, str(error))
        return result

    def record_round(self, terms: Terms, result: StepsTaken) -> str:
        """Pass a result of training to the core. Return why training keeps failing, if it does."""
        if not terms.count:
            self.withheld_steps += max(0, result.steps - self.steps)
        if result.steps > self.steps:
            self.stepped_at = time.monotonic()
        self.steps = result.steps
        self.strides = result.strides or self.strides
        self.absences.record_round(terms, result)
        self.is_in_round = result.is_partial
        if not result.is_partial:
            self._record_whole_round(terms, result)
        self._post_event(disclosed_round(result, is_private=self._is_private))
        if self._failed_rounds < FAILED_ROUNDS_MAX:
            return ""
        return describe_failed_rounds(self.last_round.trouble)

    def _record_whole_round(self, terms: Terms, result: StepsTaken) -> None:
        self.last_round = result
        # A round may also be empty because the node has no work.
        is_silent = not terms.count or math.isfinite(result.loss)
        self._failed_rounds = 0 if result.codes or is_silent else self._failed_rounds + 1

    @property
    def _checkpoint_digest(self) -> Digest | None:
        return self.ledger_checkpoint[0] if self.ledger_checkpoint else None

    def _contents(self) -> tuple[Digest | None, Iterable[EntryRange] | None]:
        entries = self._entries() if self.is_restored else self._initial_entries
        return self._checkpoint_digest, entries

    def _serve(self, result: RestoreResult) -> None:
        if (saved := result.ledger_checkpoint) is not None:
            self._blobs.own(saved.digest, saved.leaves)

    def _remove_refused_checkpoint(self) -> None:
        """Delete the newest ledger checkpoint if the core has not accepted it."""
        if self._newest is not None and self._newest != self.ledger_checkpoint:
            with suppress(OSError):
                ledger_checkpoint_path(self._blobs.directory.parent, self._newest[0]).unlink(
                    missing_ok=True
                )
            self._newest = self.ledger_checkpoint

    def accept_newest(self) -> LedgerCheckpointFile:
        """Make the last ledger checkpoint that was written current, and return it."""
        assert self._newest is not None, "a trim follows a ledger checkpoint"
        self.ledger_checkpoint = self._newest
        return self.ledger_checkpoint


def describe_failed_rounds(trouble: str) -> str:
    """Explain why no round succeeds. `trouble` is a known problem with the data, if any."""
    if trouble:
        return f"every training round fails: {trouble}"
    return "training diverges: lower the learning rate, or set clip_norm in the task"
