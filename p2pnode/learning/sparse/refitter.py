"""Answer a node's jobs for a refit, and serve the model with the fitted layer.

That layer stays beside the sum. So it never becomes an update, and training never sees it. No
failure in here may end the training: the member then just sends no sums.
"""

import logging
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from hashlib import sha256

import numpy as np
import torch

from p2pnode.learning.hooks.last_layer import NamedLayer
from p2pnode.learning.host import Host
from p2pnode.learning.refit.objective import read_objective
from p2pnode.learning.refit.observing import RefitSource, to_array
from p2pnode.learning.refit.records import Records
from p2pnode.learning.refit.solver import Quorum, Solver
from p2pnode.learning.refit.totals import Totals
from p2pnode.learning.scoring.guard import SEVERE_REGRESSION
from p2pnode.learning.scoring.scorer import Scorer, regression
from p2pnode.learning.sparse.authors import Authors
from p2pnode.learning.sparse.live_model import LiveModel
from p2pnode.protocols.api.jobs import (
    LayerMeasured,
    LayerSolved,
    LayerUsed,
    MeasureLayer,
    RefitJob,
    SolveLayer,
    UseLayer,
)
from p2pnode.protocols.api.refit import LAYER_ID_BYTES, FittedLayer, ModelCut, RefitObstacle
from p2pnode.protocols.encoding.streamed import StreamedModel, sources_of
from p2pnode.protocols.encoding.tensors import Model, State
from p2pnode.protocols.refit.sums import Floats, Sums, unpack_coarse

# A member observes a fraction of the samples on which it has trained since the last refit, within
# these limits. A forward pass takes about a quarter of a step.
SAMPLES_MIN = 1024
SAMPLES_MAX = 4096
OBSERVED_FRACTION = 1 / 3
LAST_SAMPLES_MIN = 2048  # For a model that is likely to be the last. That gains about a point.
LAGGING_GAIN_MIN = 0.1  # Of the loss, for a model that is served while training goes on.

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """A shared model. Unless it is a copy, it is valid only for one `version` of the sum."""

    weights: Model
    version: int | None
    statistics: bytes = field(repr=False)


@dataclass(slots=True)
class _Work:
    """This member's state in the refits of one model."""

    snapshot: _Snapshot
    is_awaited: bool = False  # The node waits for the script to observe.
    obstacle: RefitObstacle | None = None  # None until it has observed.
    records: Records | None = None
    solver: Solver | None = None


class Refitter:
    """Carries out a `RefitJob`.

    Args:
        host: Observes the samples, and holds the copy of a large model.
        model: The sum.
        authors: Knows this member's averaging weight, and who else has trained.
        scorer: Checks a peer's layer on local data.
        find_obstacle: Returns what is known to keep this member from sending sums.
    """

    def __init__(
        self,
        host: Host,
        model: LiveModel,
        *,
        authors: Authors,
        scorer: Scorer,
        find_obstacle: Callable[[], RefitObstacle],
    ) -> None:
        self._host = host
        self._model = model
        self._authors = authors
        self._scorer = scorer
        self._find_obstacle = find_obstacle
        self._work: _Work | None = None
        self._served: _Snapshot | None = None
        self._served_layer = FittedLayer()
        self._observed_at = 0  # In trained samples.

    def answer(self, job: RefitJob) -> LayerMeasured | LayerSolved | LayerUsed:
        """Return the job's result."""
        with np.errstate(all="ignore"):  # Peers choose the numbers, and each result is checked.
            match job:
                case MeasureLayer():
                    return self._measure(job)
                case SolveLayer():
                    return self._solve(job)
                case UseLayer():
                    self._use(job)
                    return LayerUsed()

    @property
    def weights(self) -> Model | None:
        """The model with the fitted layer, if there is one. See `Learner.shared_weights`."""
        served = self._served
        return served.weights if served is not None and self._is_valid(served) else None

    @property
    def layer_id(self) -> bytes:
        """Identifies the values of that layer, or is empty."""
        return b"" if self.weights is None else sha256(self._served_layer.values).digest()

    @property
    def names(self) -> list[str]:
        """The names of that layer's tensors."""
        layer = FittedLayer() if self.weights is None else self._served_layer
        return [name for name in (layer.weight, layer.bias) if name]

    @property
    def is_awaited(self) -> bool:
        """True if the thread that takes the steps must call `observe`."""
        return self._work is not None and self._work.is_awaited

    def observe(self) -> None:
        """Run the model of the refit on this member's samples."""
        work = self._work
        source = self._host.refit_source
        if work is None or work.obstacle is not None or source is None:
            return
        work.is_awaited = False
        work.obstacle = RefitObstacle.NONE
        if not self._is_valid(work.snapshot):
            return
        try:
            with np.errstate(all="ignore"):
                work.obstacle = self._make_records(work, source)
        except Exception:  # It runs the user's code, and may lack memory.
            log.debug("could not observe the samples for a refit", exc_info=True)
            work.obstacle = RefitObstacle.NO_INPUTS

    # The model

    def _take_snapshot(self, cut: ModelCut) -> _Snapshot | None:
        model = self._model
        weights = model.view(model.shared_parameters)
        statistics = self._host.statistics.pooled.values
        if not cut.is_copied:
            return None if cut.beyond else _Snapshot(weights, model.version, statistics)
        with ExitStack() as stack:
            for entries in reversed(cut.beyond):
                stack.enter_context(model.without(entries))
            return _Snapshot(self._host.stash(weights), None, statistics)

    def _is_valid(self, snapshot: _Snapshot) -> bool:
        has_same_statistics = snapshot.statistics == self._host.statistics.pooled.values
        return has_same_statistics and snapshot.version in (None, self._model.version)

    def _use(self, job: UseLayer) -> None:
        snapshot = self._work.snapshot if self._work else None
        self._work = None
        self._served = None
        if not (tensors := self._unpack(job.layer)):
            return
        if job.cut is not None:
            snapshot = self._take_snapshot(job.cut)
        if snapshot is None:
            return
        fitted = StreamedModel(sources_of(snapshot.weights) | tensors)
        if not (job.is_checked and self._is_far_worse(fitted, snapshot.weights)):
            self._served = _Snapshot(fitted, snapshot.version, snapshot.statistics)
            self._served_layer = job.layer

    def _unpack(self, layer: FittedLayer) -> State:
        """Return nothing unless the values fit the names, which any member can choose."""
        names = [layer.weight, layer.bias] if layer.bias else [layer.weight]
        shapes = {name: self._model.shapes.get(name) for name in names}
        sizes = [shape.numel() for shape in shapes.values() if shape is not None]
        if len(sizes) < len(names) or 4 * sum(sizes) != len(layer.values):
            return {}
        values = torch.from_numpy(np.frombuffer(layer.values, "<f4").astype(np.float32))
        parts = zip(names, torch.split(values.to(self._model.device), sizes), strict=True)
        return {name: part.view(self._model.shapes[name]) for name, part in parts}

    def _is_far_worse(self, fitted: Model, trained: Model) -> bool:
        validation = self._host.validation
        if validation is None or not (validation.has_losses and validation.is_cheap):
            return False
        scores = self._scorer.score(trained, fitted)
        return scores is not None and regression(*scores) > SEVERE_REGRESSION

    # A member's sums

    def _measure(self, job: MeasureLayer) -> LayerMeasured:
        obstacle = self._find_obstacle()
        source = self._host.refit_source
        layer = source.layer if source and job.sends and obstacle is RefitObstacle.NONE else None
        if job.cut is not None:
            self._work = None  # First, because it may hold a copy.
            is_needed = layer is not None or (job.cut.is_copied and bool(job.layer))
            snapshot = self._take_snapshot(job.cut) if is_needed else None
            self._work = None if snapshot is None else _Work(snapshot)
        work = self._work
        if work is None or source is None or layer is None or job.layer not in (b"", _id_of(layer)):
            return LayerMeasured(obstacle=obstacle)
        if source.is_immediate:
            self.observe()
        if work.obstacle is None:
            work.is_awaited = True
            return LayerMeasured(is_pending=True)
        if not job.question:
            work.solver = None
        sums = b"" if work.records is None else _sums_at(work.records, job.question)
        return LayerMeasured(sums=sums, layer=_id_of(layer), obstacle=work.obstacle)

    def _make_records(self, work: _Work, source: RefitSource) -> RefitObstacle:
        trained = source.trained_samples
        is_last = work.snapshot.version is not None and self._host.steps >= self._authors.plan
        least = LAST_SAMPLES_MIN if is_last else SAMPLES_MIN
        count = int(OBSERVED_FRACTION * (trained - self._observed_at))
        self._observed_at = trained
        weights = work.snapshot.weights
        observed = source.observe(weights, min(SAMPLES_MAX, max(least, count)))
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
            samples=source.size or self._authors.samples or 1,
        )
        if not (objective.is_verified and len(records.fitted.labels)):
            return RefitObstacle.FEW_SAMPLES
        work.records = records
        return RefitObstacle.NONE

    # The leader's steps

    def _solve(self, job: SolveLayer) -> LayerSolved:
        work = self._work
        layer = self._host.refit_source.layer if self._host.refit_source else None
        if work is None or work.records is None or layer is None:
            return LayerSolved()
        own = work.records.fitted
        try:
            features = own.features.shape[1]
            totals = Totals.unpack(job.totals, features=features, classes=own.logits.shape[1])
            if work.solver is None:
                will_lag = work.snapshot.version is None  # Training goes on beside the copy.
                gain_min = LAGGING_GAIN_MIN if will_lag else 0.0
                quorum = Quorum(*self._authors.count_recent())
                work.solver = Solver(
                    own, totals, quorum, has_bias=bool(layer.bias), relative_gain_min=gain_min
                )
            else:
                work.solver.update(totals)
            if question := work.solver.ask():
                return LayerSolved(question=question)
            report, change = work.solver.conclude()
        except ValueError, ArithmeticError:  # A member has sent absurd numbers.
            log.debug("could not solve a refit", exc_info=True)
            return LayerSolved()
        if change is None:
            return LayerSolved(report=report)
        if not self._is_valid(work.snapshot):
            return LayerSolved()
        return LayerSolved(report=report, layer=_changed(layer, work.snapshot.weights, change))


def _sums_at(records: Records, question: bytes) -> bytes:
    """Return nothing if the question doesn't fit the layer, or if a sum overflows."""
    try:
        change = None
        if question:
            own = records.fitted
            change = unpack_coarse(question).reshape(own.features.shape[1] + 1, own.logits.shape[1])
        sums = records.measure(change).pack()
        Sums.unpack(sums)
    except ValueError:
        return b""
    return sums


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
