"""Answer a node's jobs for a refit. A subclass for each kind of learner holds and serves models.

The fitted layer stays beside the trained weights. So it never becomes an update, and training never
sees it. No failure in here may end the training: the member then just sends no sums.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from hashlib import sha256

import numpy as np
import torch

from p2pnode.learning.hooks.last_layer import NamedLayer
from p2pnode.learning.refit.census import Census, Memory, Question
from p2pnode.learning.refit.leader import Leader
from p2pnode.learning.refit.objective import read_objective
from p2pnode.learning.refit.observing import RefitSource, to_array
from p2pnode.learning.refit.records import Records
from p2pnode.learning.refit.solver import Quorum
from p2pnode.protocols.api.jobs import (
    LayerMeasured,
    LayerSolved,
    LayerUsed,
    MeasureLayer,
    RefitJob,
    SolveLayer,
    UseLayer,
)
from p2pnode.protocols.api.refit import (
    LAYER_ID_BYTES,
    WHOLE_MODEL,
    FittedLayer,
    ModelCut,
    RefitObstacle,
)
from p2pnode.protocols.encoding.tensors import Model, State
from p2pnode.protocols.refit.sums import Floats, Sums

LAST_SAMPLES_MIN = 2048  # For a model that is likely to be the last. That gains about a point.
LAGGING_GAIN_MIN = 0.1  # Of the loss, for a model that is served while training goes on.

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A shared model. Unless it is a copy, it is valid only for one `version` of the sum."""

    weights: Model
    version: int | None
    statistics: bytes = field(repr=False)


@dataclass(slots=True)
class Work:
    """This member's state in the refits of one model."""

    snapshot: Snapshot
    is_awaited: bool = False  # The node waits for the script to observe.
    obstacle: RefitObstacle | None = None  # None until it has observed.
    records: Records | None = None
    kept_records: Records | None = None  # The same samples, as the kept model sees them.
    leader: Leader | None = None
    is_compared: bool = False  # True if the last sums were for a comparison.
    is_pooling: bool = False  # True if they were those of the moving averages.
    averages: State = field(default_factory=State)  # Pooled. The snapshot then has them too.
    pooled_question: bytes = b""  # That has brought them.


class Refitter(ABC):
    """Carries out a `RefitJob`."""

    def __init__(self, source: RefitSource | None) -> None:
        self._source = source
        self._has_plain_loss = False
        self._work: Work | None = None

    def answer(self, job: RefitJob) -> LayerMeasured | LayerSolved | LayerUsed:
        """Return the job's result."""
        with np.errstate(all="ignore"):  # Peers choose the numbers, and each result is checked.
            match job:
                case MeasureLayer():
                    return self._measure(job)
                case SolveLayer():
                    return self._solve(job)
                case UseLayer():
                    work = self._work
                    self._work = None
                    return self._use(job, work)

    @property
    def is_awaited(self) -> bool:
        """True if the thread that takes the steps must call `observe`."""
        return self._work is not None and self._work.is_awaited

    def observe(self) -> None:
        """Run the model of the refit on this member's samples."""
        work = self._work
        source = self._source
        if work is None or work.obstacle is not None or source is None:
            return
        work.is_awaited = False
        work.obstacle = RefitObstacle.NONE
        if not self._is_valid(work.snapshot):
            return
        try:
            with np.errstate(all="ignore"):
                self._observe(work, source)
        except Exception:  # It runs the user's code, and may lack memory.
            log.debug("could not observe the samples for a refit", exc_info=True)
            work.obstacle = RefitObstacle.NO_INPUTS

    # What depends on the learner

    @abstractmethod
    def _find_obstacle(self) -> RefitObstacle:
        """Return what is known to keep this member from sending sums."""

    @abstractmethod
    def _take_snapshot(self, cut: ModelCut) -> Snapshot | None: ...

    @abstractmethod
    def _use(self, job: UseLayer, work: Work | None) -> LayerUsed: ...

    def _is_valid(self, snapshot: Snapshot) -> bool:
        return True

    def _count_samples(self, snapshot: Snapshot, source: RefitSource) -> int:
        """Return how many samples to observe now."""
        return LAST_SAMPLES_MIN

    def _own_weight(self, source: RefitSource) -> int:
        return source.size or 1

    def _find_quorum(self, job: SolveLayer) -> Quorum:
        return Quorum(job.members)

    def _rival(self) -> Model | None:
        """Return the kept model, if the refit must compare its result with that."""
        return None

    def _recall(self, work: Work) -> Memory:
        return Memory()

    def _remember(self, census: Census) -> None:  # noqa: B027 - optional
        """Called for each question."""

    @property
    def _has_drift(self) -> bool:
        """See `Census`."""
        return False

    # A member's sums

    def _measure(self, job: MeasureLayer) -> LayerMeasured:
        obstacle = self._find_obstacle()
        source = self._source
        layer = source.layer if source and job.sends and obstacle is RefitObstacle.NONE else None
        work = self._hold(job, is_measured=layer is not None)
        if work is None or source is None or layer is None or job.layer not in (b"", _id_of(layer)):
            return LayerMeasured(obstacle=obstacle)
        if source.is_immediate:
            self.observe()
        if work.obstacle is None:
            work.is_awaited = True
            return LayerMeasured(is_pending=True)
        if not job.question:
            work.leader = None
            work.is_compared = False
        sums = self._sums_at(work, job.question)
        return LayerMeasured(sums=sums, layer=_id_of(layer), obstacle=work.obstacle)

    def _hold(self, job: MeasureLayer, *, is_measured: bool) -> Work | None:
        if job.cut is not None:
            self._work = None  # First, because it may hold a copy.
            is_needed = is_measured or (job.cut.is_copied and bool(job.layer))
            snapshot = self._take_snapshot(job.cut) if is_needed else None
            self._work = None if snapshot is None else Work(snapshot)
        return self._work

    def _observe(self, work: Work, source: RefitSource) -> None:
        count = self._count_samples(work.snapshot, source)
        records = self._make_records(source, work.snapshot.weights, count)
        if isinstance(records, RefitObstacle):
            work.obstacle = records
            return
        work.records = records
        if (rival := self._rival()) is not None:
            kept = self._make_records(source, rival, count)
            work.kept_records = kept if isinstance(kept, Records) else None

    def _make_records(
        self, source: RefitSource, weights: Model, count: int
    ) -> Records | RefitObstacle:
        observed = source.observe(weights, count)
        if not observed or source.layer is None:
            is_known = source.obstacle is not RefitObstacle.NONE
            return source.obstacle if is_known else RefitObstacle.FEW_SAMPLES
        if (objective := read_objective([each.feedback for each in observed])) is None:
            return RefitObstacle.OTHER_LOSS
        features = np.concatenate([each.features for each in observed])
        values = _values_of(source.layer, weights)
        sizes = [len(each.features) for each in observed]
        records = Records(
            features,
            features @ values[:-1] + values[-1],
            objective,
            is_validation=np.repeat([each.is_validation for each in observed], sizes),
            samples=self._own_weight(source),
        )
        # A model that is sure of all local samples gives no evidence, which would prevent refits.
        is_known = objective.is_verified or (self._has_plain_loss and objective.is_plain)
        self._has_plain_loss = is_known and objective.is_plain
        is_usable = is_known and len(records.fitted.labels)
        return records if is_usable else RefitObstacle.FEW_SAMPLES

    def _sums_at(self, work: Work, packed: bytes) -> bytes:
        """Return nothing if the question doesn't fit the layer, or if a sum overflows."""
        if (records := work.records) is None:
            return b""
        features = records.fitted.features.shape[1]
        classes = records.fitted.logits.shape[1]
        try:
            if packed:
                question = Question.unpack(packed, features=features, classes=classes)
                self._remember(question.census)
                sums = records.measure(question.change, question.factors).pack()
            else:
                totals = Sums.unpack(records.measure(None).pack())
                sums = self._recall(work).add_to(totals, classes=classes).pack()
            Sums.unpack(sums)
        except ValueError:
            return b""
        return sums

    # The leader's steps

    def _solve(self, job: SolveLayer) -> LayerSolved:
        work = self._work
        layer = self._source.layer if self._source else None
        if work is None or work.records is None or layer is None:
            return LayerSolved()
        try:
            if work.leader is None:
                will_lag = work.snapshot.version is None  # Training goes on beside the copy.
                work.leader = Leader(
                    work.records.fitted,
                    job.totals,
                    self._find_quorum(job),
                    has_drift=self._has_drift,
                    has_bias=bool(layer.bias),
                    relative_gain_min=LAGGING_GAIN_MIN if will_lag else 0.0,
                    exchanges=2 if work.pooled_question else 1,
                )
            else:
                work.leader.update(job.totals)
            if question := work.leader.ask():
                return LayerSolved(question=question)
            report, change = work.leader.conclude()
        except ValueError, ArithmeticError:  # A member has sent absurd numbers.
            log.debug("could not solve a refit", exc_info=True)
            return LayerSolved()
        if change is None:
            return LayerSolved(report=report)
        if not self._is_valid(work.snapshot):
            return LayerSolved()
        return LayerSolved(report=report, layer=_changed(layer, work.snapshot.weights, change))


def unpack_layer(layer: FittedLayer, shapes: Mapping[str, torch.Size]) -> State:
    """Return nothing unless the values fit the names, which any member can choose."""
    names = [layer.weight, layer.bias] if layer.bias else [layer.weight]
    if layer.is_whole:
        names = list(shapes)
    sizes = [shapes[name].numel() for name in names if name in shapes]
    if len(sizes) < len(names) or 4 * sum(sizes) != len(layer.values):
        return {}
    values = torch.from_numpy(np.frombuffer(layer.values, "<f4").astype(np.float32))
    parts = zip(names, torch.split(values, sizes), strict=True)
    return {name: part.view(shapes[name]) for name, part in parts}


def pack_whole_model(weights: Model, shapes: Mapping[str, torch.Size]) -> FittedLayer:
    """Undo `unpack_layer` for all tensors."""
    values = np.concatenate([to_array(weights[name]) for name in shapes], axis=None, dtype="<f4")
    return FittedLayer(WHOLE_MODEL, "", values.tobytes())


def _id_of(layer: NamedLayer) -> bytes:
    return sha256(repr((layer.weight, layer.bias)).encode()).digest()[:LAYER_ID_BYTES]


def _values_of(layer: NamedLayer, weights: Model) -> Floats:
    """Return the trained layer in the form of a change; see `totals`."""
    matrix = to_array(weights[layer.weight]).T
    bias = weights[layer.bias] if layer.bias else layer.module.bias
    return np.vstack([matrix, np.zeros_like(matrix[0]) if bias is None else to_array(bias)])


def _changed(layer: NamedLayer, weights: Model, change: Floats) -> FittedLayer:
    values = _values_of(layer, weights)
    values += change[:, 1:] - change[:, :1] if values.shape[1] == 1 else change
    parts = [values[:-1].T, values[-1]] if layer.bias else [values[:-1].T]
    return FittedLayer(
        layer.weight, layer.bias, np.concatenate(parts, axis=None, dtype="<f4").tobytes()
    )
