"""Change a node's sum of entries, and protect it from a peer's bad checkpoint.

A peer's checkpoint is an untrusted model. But an honest model that was trained on other data also
performs poorly on local data, so only an implausible checkpoint is refused. `guard` decides what
happens if any other checkpoint is worse than the previous model.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from p2pnode.ipc.messages import RebuildSum, RestoreResult, RestoreSum
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.files.sum_file import SumFileError
from p2pnode.learning.files.sum_store import SumStore
from p2pnode.learning.host import Host
from p2pnode.learning.learner import Learner
from p2pnode.learning.scoring.guard import SEVERE_REGRESSION, ModelGuard
from p2pnode.learning.scoring.scorer import Scorer, assess_scores, describe_lack_of_progress
from p2pnode.protocols.api.jobs import (
    Adopt,
    Adopted,
    Applied,
    Apply,
    Fingerprint,
    Fingerprinted,
    Inspect,
    Inspected,
    Request,
    SaveSum,
    Verdict,
)
from p2pnode.protocols.encoding.streamed import copy_into
from p2pnode.protocols.encoding.tensors import Model, blocks
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.spsa.sums import fits_int32
from p2pnode.protocols.wire.entries import FORGOTTEN_LOGS, counts_of
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.storage.exports import ServedModel

# Training moves the average parameter by less than 1. A larger change than this is implausible,
# unless it helps on local data, or this node's own parameters have moved nearly as far.
ABSURD_CHANGE = 16.0
ABSURD_CHANGE_FACTOR = 4.0
ALONE_UPDATES_MIN = 3  # Fewer may just have been under way when a link failed.


class LedgerLearner(Learner):
    """The work between two rounds, which is the same in both ledger modes.

    `counts` are a checkpoint's entry counts, and `values` its flat int32 or int64 sum. None stands
    for a sum of zero.

    Args:
        host: Scores sums on local data.
        model: The model and its sum.
        store: Holds ledger checkpoints.
        update_entries: The number of entries that make up one update.
    """

    has_ledger = True

    def __init__(
        self, host: Host, model: SpsaModel | SparseModel, store: SumStore, *, update_entries: int
    ) -> None:
        self.host = host
        self.model = model
        self.store = store
        self._update_entries = update_entries
        self.digest = store.compatibility
        self.scorer = Scorer(model, host)
        self.guard = ModelGuard(
            host,
            self.scorer,
            shared_model=self._shared_model,
            update_bytes=update_entries * model.width,
        )

    def answer(self, request: Request[Any]) -> Any:
        match request:
            case Apply():
                self.apply(request)
                return Applied(self.guard.verdict)
            case Fingerprint():
                return Fingerprinted(self.model.digest)
            case SaveSum(vector):
                vector = tuple(prefix for prefix in vector if prefix.count)
                self.model.follow_vector(vector)
                return self.store.save(vector, self.model.sums.narrow())
            case RestoreSum():
                return self._restore_own(request)
            case RebuildSum(checkpoint, vector):
                return self.store.save(vector, self._sum_of(CheckpointFile(checkpoint)))
            case Inspect(digest):
                return self._inspect_fetched(digest)
            case Adopt():
                return self._adopt_fetched(request)
        raise AssertionError(f"unexpected request {type(request).__name__}")

    @property
    def is_on_probation(self) -> bool:
        """True if the sum comes from a checkpoint that has not passed its probation yet."""
        return self.guard.verdict is Verdict.SUSPECT

    @property
    def served_model(self) -> ServedModel:
        return ServedModel.SHARED if self.guard.kept is None else ServedModel.LAST_GOOD

    def describe_lack_of_progress(self) -> str:
        scores = self.scorer.score(self._shared_model()) if self.model.counts else None
        return describe_lack_of_progress(*scores) if scores else ""

    def apply(self, job: Apply) -> None:
        """Carry out `Apply`.

        Raises:
            ValueError: This would leave a gap in a log.
        """
        if job.guards_model:
            self.guard.protect()
        self.model.forget(job.forget)
        if self.model.add(*job.add):
            self._after_apply()
            self.guard.on_applied(job.add)
        if job.is_at_rest:
            self.guard.accept_small_loss()
        if job.is_final:
            self.guard.reset()

    def inspect(self, values: Tensor) -> tuple[Verdict, str]:
        """Return the verdict on a peer's sum, and the evidence if it is `BAD`."""
        if not self.model.can_hold(values):
            return Verdict.BAD, "its values are out of range"
        scores = self.scorer.score(self._shared_model(), self.model.weights_of(values))
        assessment = assess_scores(scores)
        if assessment.absurdity:
            return Verdict.BAD, assessment.absurdity
        change = self._mean_change(values)
        own_change = self._mean_change(self.model.sums.values)
        # Without a loss or a model of its own, a newcomer can't tell large weights from absurd.
        can_judge = own_change > 0 or assessment.has_loss
        is_far = can_judge and change > max(ABSURD_CHANGE, ABSURD_CHANGE_FACTOR * own_change)
        if is_far and not assessment.is_useful:
            return Verdict.BAD, f"it moves the average parameter by {change:.3g}"
        lost = assessment.regression
        if scores is not None and assessment.has_loss:
            lost = max(lost, self.guard.regression_since_best(*scores))
        return Verdict.SUSPECT if lost > SEVERE_REGRESSION else Verdict.GOOD, ""

    def adopt(
        self,
        counts: Mapping[LogId, int],
        values: Tensor,
        *,
        keep: float = 0.0,
        probation_rounds: int = 0,
        guards_model: bool = False,
    ) -> None:
        """Carry out `Adopt`, for a sum that has passed `inspect`."""
        if guards_model and self.model.counts:
            self.guard.protect()
        if probation_rounds:
            self.guard.begin_probation(probation_rounds)
        if self._returns_to_group(counts):
            self.guard.accept_unless_suspect()
        self._replace_sum(counts, values, keep)
        self.guard.check()

    def _returns_to_group(self, counts: Mapping[LogId, int]) -> bool:
        """Return True if this node has trained alone, and several others have made that sum."""
        own = self.model.counts
        here = _entries_beyond(own, counts)
        is_only_own = here.keys() == {author_of(self.model.log)}
        is_long = here.total() >= ALONE_UPDATES_MIN * self._update_entries
        return is_only_own and is_long and len(_entries_beyond(counts, own)) > 1

    def restore(
        self, counts: Mapping[LogId, int], values: Tensor | None, ends: Mapping[LogId, int]
    ) -> None:
        """Start from this node's own checkpoint. `apply` then adds the entries up to `ends`."""
        self.guard.reset()
        self.model.load_sum(counts, values)
        self.model.materialize()

    def roll_back(self, counts: Mapping[LogId, int], values: Tensor | None) -> None:
        """Return to this node's own checkpoint, and discard local progress and any probation."""
        self.restore(counts, values, ends={})

    def _restore_own(self, request: RestoreSum) -> RestoreResult:
        counts: dict[LogId, int] = {}
        values = None
        description = None
        if request.ledger_checkpoint is not None:
            file, description = self.store.open_own(request.ledger_checkpoint)
            counts = counts_of(file.prefixes)
            values = file.values
            sums = self.model.sums.values
            if values.dtype == sums.dtype:
                values = copy_into(sums, file.source)
        if request.discard_progress:
            self.roll_back(counts, values)
        else:
            self.restore(counts, values, dict(request.ends))
        return RestoreResult(description)

    def _sum_of(self, checkpoint: CheckpointFile) -> Tensor:
        """Return the sum that comes closest to the model that a checkpoint serves."""
        initial = self.scorer.initial_weights()
        parts = []
        for name, shape in self.model.shapes.items():
            served = checkpoint.served(name).read(0, shape.numel()).double()
            change = served - initial[name].flatten().cpu().double()
            parts.append(change.div_(self.model.unit).round_().long())
        values = torch.cat(parts)
        return values.int() if fits_int32(values) else values

    def _inspect_fetched(self, digest: Digest) -> Inspected:
        try:
            file = self.store.open_fetched(digest)
        except SumFileError as error:
            return Inspected((), Verdict.BAD, str(error))
        return Inspected(file.prefixes, *self.inspect(file.values))

    def _adopt_fetched(self, job: Adopt) -> Adopted:
        try:
            file = self.store.open_fetched(job.digest)
        except SumFileError as error:
            return Adopted(str(error))
        counts = counts_of(file.prefixes)
        self.adopt(
            counts,
            file.values,
            keep=job.keep,
            probation_rounds=job.probation_rounds,
            guards_model=job.guards_model,
        )
        return Adopted(verdict=self.guard.verdict)

    def _shared_model(self) -> Model:
        return self.model.weights_of(self.model.sums.values)

    def _after_apply(self) -> None:
        self.model.materialize()

    def _replace_sum(self, counts: Mapping[LogId, int], values: Tensor, keep: float) -> None:
        """Load a peer's sum. Without a local model, there is no place for the work to `keep`."""
        self.model.load_sum(counts, values)
        self.model.materialize()

    def _mean_change(self, values: Tensor) -> float:
        """Return the mean distance of a sum's parameters from the initial weights."""
        total = sum(float(block.to(torch.float32).abs_().sum()) for block in blocks(values))
        return total * self.model.unit / values.numel()


def _entries_beyond(counts: Mapping[LogId, int], other: Mapping[LogId, int]) -> Counter[PeerId]:
    """Return how many entries of each author the other sum lacks."""
    entries = Counter[PeerId]()
    for log, count in (Counter(counts) - Counter(other)).items():
        if log != FORGOTTEN_LOGS:
            entries[author_of(log)] += count
    return entries
