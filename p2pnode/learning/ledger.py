"""Change a node's sum of entries, and protect it from a peer's bad checkpoint.

A peer's checkpoint is an untrusted model. But an honest model that was trained on other data also
performs poorly on local data, so only an implausible checkpoint is refused. Any other checkpoint
that loses this node's progress is put on *probation*: training repairs the shared model if the
peers are honest, and the node returns to its own checkpoint if it does not. A node that is not
training declines it instead; see `protocols.ledger.adoption`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from p2pnode.ipc.messages import Fingerprint, Request, RestoreResult, RestoreSum
from p2pnode.learning.files.sum_file import SumFileError
from p2pnode.learning.files.sum_store import SumStore
from p2pnode.learning.host import Host
from p2pnode.learning.learner import Learner
from p2pnode.learning.scorer import Scorer
from p2pnode.protocols.api.jobs import (
    Adopt,
    Adopted,
    Applied,
    Apply,
    Fingerprinted,
    Inspect,
    Inspected,
    SaveSum,
    TrainedLocally,
    TrainLocally,
    Verdict,
)
from p2pnode.protocols.encoding.streamed import copy_into
from p2pnode.protocols.encoding.tensors import blocks
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import FORGOTTEN_LOGS, PrefixHash
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import Digest

# Training moves the average parameter by less than 1. A larger change than this is implausible,
# unless it helps on local data, or this node's own parameters have moved nearly as far. Not tuned.
ABSURD_CHANGE = 16.0
ABSURD_CHANGE_FACTOR = 4.0
# Fractions of a node's progress that a checkpoint loses. More than the first puts it on probation,
# and it must lose no more than the second when that ends.
MILD_REGRESSION = 0.1
SEVERE_REGRESSION = 0.5
# Rounds between two evaluations during a probation. Each costs about as much as one step.
PROBATION_CHECK_ROUNDS = 4


@dataclass(slots=True)
class _Probation:
    measure_regression: Callable[[], float]
    rounds_left: int
    is_tolerable: bool = False  # True while the model is still worse, but not much.


class LedgerLearner(Learner):
    """The work between two rounds, which is the same in both ledger modes. A subclass trains.

    `counts` are a checkpoint's entry counts, and `values` its flat int32 or int64 sum. None stands
    for a sum of zero.

    Args:
        host: Scores sums on local data.
        model: The model and its sum.
        store: Holds ledger checkpoints.
    """

    has_ledger = True

    def __init__(self, host: Host, model: SpsaModel | SparseModel, store: SumStore) -> None:
        self.host = host
        self.model = model
        self.store = store
        self.digest = store.compatibility
        self.scorer = Scorer(model, host)
        self._probation: _Probation | None = None

    def answer(self, request: Request[Any]) -> Any:
        match request:
            case TrainLocally():
                if request.log:
                    self.model.log = LogId(request.log)
                return self.train(request)
            case Apply():
                self.apply(request)
                return Applied(self.keeps_model)
            case Fingerprint():
                return Fingerprinted(self.model.digest)
            case SaveSum(vector):
                if self.is_on_probation:  # The core has ended it, because training has stopped.
                    self._pass_probation()
                vector = tuple(prefix for prefix in vector if prefix.count)
                self._set_vector(vector)
                return self.store.save(vector, self.model.sums.narrow())
            case RestoreSum():
                return self._restore_own(request)
            case Inspect(digest):
                return self._inspect_fetched(digest)
            case Adopt():
                return self._adopt_fetched(request)
        raise AssertionError(f"unexpected request {type(request).__name__}")

    @abstractmethod
    def train(self, job: TrainLocally) -> TrainedLocally:
        """Make the requested entries. Each entry is added to the sum at once."""

    @abstractmethod
    def steps_for(self, job: TrainLocally) -> int:
        """Return the number of local steps that `train` would take now."""

    @property
    def is_on_probation(self) -> bool:
        """True if the sum comes from a checkpoint that has not passed its probation yet."""
        return self._probation is not None

    @property
    def keeps_model(self) -> bool:
        """True if an earlier model stands in for the sum; see `Apply.guards_model`."""
        return False

    def apply(self, job: Apply) -> None:
        """Carry out `Apply`.

        Raises:
            ValueError: This would leave a gap in a log.
        """
        self.model.forget(job.forget)
        if self.model.add(*job.add):
            self._after_apply()

    def _set_vector(self, vector: Sequence[PrefixHash]) -> None:
        """Replace the entry counts with those of the version vector of a `SaveSum`.

        Raises:
            ValueError: The vector lists a log with another number of entries than the sum has.
        """
        for prefix in vector:
            count = self.model.counts.get(prefix.log, 0)
            if prefix.log != FORGOTTEN_LOGS and prefix.count != count:
                raise ValueError(f"expected {prefix.count} entries of a log, found {count}")
        self.model.counts = counts_of(vector)

    def inspect(self, values: Tensor) -> tuple[Verdict, str]:
        """Return the verdict on a peer's sum, and the evidence for it. Nothing changes."""
        if not self.model.can_hold(values):
            return Verdict.BAD, "its values are out of range"
        assessment = self.scorer.assess(values)
        if assessment.absurdity:
            return Verdict.BAD, assessment.absurdity
        change = self._mean_change(values)
        own_change = self._mean_change(self.model.sums.values)
        # Without a loss or a model of its own, a newcomer can't tell large weights from absurd.
        can_judge = own_change > 0 or assessment.has_loss
        is_far = can_judge and change > max(ABSURD_CHANGE, ABSURD_CHANGE_FACTOR * own_change)
        if is_far and not assessment.is_useful:
            return Verdict.BAD, f"it moves the average parameter by {change:.3g}"
        if assessment.regression > MILD_REGRESSION:
            lost = min(assessment.regression, 1.0)
            return Verdict.SUSPECT, f"it loses {lost:.0%} of the progress on local data"
        return Verdict.GOOD, ""

    def adopt(
        self,
        counts: Mapping[LogId, int],
        values: Tensor,
        *,
        keep: float = 0.0,
        probation_rounds: int = 0,
    ) -> None:
        """Carry out `Adopt`, for a sum that has passed `inspect`."""
        if probation_rounds and self._probation is None:
            self._probation = _Probation(self.scorer.make_monitor(), probation_rounds)
        if self._probation is not None:
            self._probation.is_tolerable = False
        self._replace_sum(counts, values, keep)

    def restore(
        self, counts: Mapping[LogId, int], values: Tensor | None, ends: Mapping[LogId, int]
    ) -> None:
        """Start from this node's own checkpoint. `apply` then adds the entries up to `ends`."""
        self._probation = None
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
            # `roll_back` still needs the previous sum.
            if not request.discard_progress and values.dtype == sums.dtype:
                values = copy_into(sums, file.source)
        if request.discard_progress:
            self.roll_back(counts, values)
        else:
            self.restore(counts, values, dict(request.ends))
        return RestoreResult(description)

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
        self.adopt(counts, file.values, keep=job.keep, probation_rounds=job.probation_rounds)
        return Adopted()

    def _after_apply(self) -> None:
        self.model.materialize()

    def _replace_sum(self, counts: Mapping[LogId, int], values: Tensor, keep: float) -> None:
        """Load a peer's sum. Without a local model, there is no place for the work to `keep`."""
        self.model.load_sum(counts, values)
        self.model.materialize()

    def _advance_probation(self) -> Verdict | None:
        """Count a round, and return its `TrainedLocally.probation`."""
        probation = self._probation
        if probation is None:
            self.scorer.count_round()
            return None
        probation.rounds_left -= 1
        if not probation.rounds_left % PROBATION_CHECK_ROUNDS:
            regression = probation.measure_regression()
            is_over = probation.rounds_left <= 0
            if is_over and regression > SEVERE_REGRESSION:
                self._probation = None
                return Verdict.BAD
            probation.is_tolerable = MILD_REGRESSION < regression <= SEVERE_REGRESSION
            if is_over or regression <= MILD_REGRESSION:
                self._pass_probation()
                return Verdict.GOOD
        return Verdict.SUSPECT if probation.is_tolerable else None

    def _pass_probation(self) -> None:
        """If the model has stayed worse, later checkpoints need only be as good as it is now."""
        if self._probation is not None and self._probation.is_tolerable:
            self.scorer.forget_best()
        self._probation = None

    def _mean_change(self, values: Tensor) -> float:
        """Return the mean distance of a sum's parameters from the initial weights."""
        total = sum(float(block.to(torch.float32).abs_().sum()) for block in blocks(values))
        return total * self.model.unit / values.numel()


def counts_of(vector: Sequence[PrefixHash]) -> dict[LogId, int]:
    """Return the number of entries of each log that has any."""
    return {prefix.log: prefix.count for prefix in vector if prefix.count}
