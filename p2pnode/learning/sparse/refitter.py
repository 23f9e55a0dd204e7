"""Refit the last layer of a ledger's sum, and choose between the fitted and the kept model."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from hashlib import sha256

from p2pnode.learning.host import Host
from p2pnode.learning.refit.census import Census, Memory
from p2pnode.learning.refit.comparison import Comparison, comparison_id
from p2pnode.learning.refit.observing import RefitSource
from p2pnode.learning.refit.refitter import (
    LAST_SAMPLES_MIN,
    Refitter,
    Snapshot,
    Work,
    pack_whole_model,
    unpack_layer,
)
from p2pnode.learning.refit.solver import Quorum
from p2pnode.learning.scoring.guard import ACCEPTED_REGRESSION, SEVERE_REGRESSION, ModelGuard
from p2pnode.learning.scoring.scorer import Scorer, regression
from p2pnode.learning.sparse.authors import Authors
from p2pnode.learning.sparse.keeper import Keeper
from p2pnode.learning.sparse.live_model import LiveModel
from p2pnode.learning.sparse.vote import DriftVote
from p2pnode.protocols.api.jobs import (
    LayerMeasured,
    LayerSolved,
    LayerUsed,
    MeasureLayer,
    PooledStatistics,
    SolveLayer,
    UseLayer,
    Verdict,
)
from p2pnode.protocols.api.refit import (
    AVERAGES,
    COMPARISON,
    LAYER_BYTES_MAX,
    FittedLayer,
    ModelCut,
    RefitObstacle,
    RefitOutcome,
    RefitReport,
)
from p2pnode.protocols.encoding.streamed import StreamedModel, sources_of
from p2pnode.protocols.encoding.tensors import Model

# A member observes a fraction of the samples on which it has trained since the last refit, within
# these limits. A forward pass takes about a quarter of a step.
SAMPLES_MIN = 1024
SAMPLES_MAX = 4096
OBSERVED_FRACTION = 1 / 3
_WITHOUT_LAYER = (RefitOutcome.NO_GAIN, RefitOutcome.HARMS_CLASSES)


class SparseRefitter(Refitter):
    """The `Refitter` of a `SparseLearner`.

    Args:
        host: Observes the samples, and holds the copy of a large model.
        model: The sum.
        authors: Knows this member's averaging weight, and who else has trained.
        scorer: Checks a peer's layer on local data.
        guard: May have a good model to check it against.
        keeper: Gets the model of each refit.
        vote: Knows whether the members' data differ.
        find_obstacle: Returns what is known to keep this member from sending sums.
    """

    def __init__(
        self,
        host: Host,
        model: LiveModel,
        *,
        authors: Authors,
        scorer: Scorer,
        guard: ModelGuard,
        keeper: Keeper,
        vote: DriftVote,
        find_obstacle: Callable[[], RefitObstacle],
    ) -> None:
        super().__init__(host.refit_source)
        self._host = host
        self._model = model
        self._authors = authors
        self._scorer = scorer
        self._guard = guard
        self._keeper = keeper
        self._vote = vote
        self._find_known_obstacle = find_obstacle
        self._fitted: Snapshot | None = None
        self._fitted_names: list[str] = []
        self._fitted_id = b""
        self._is_whole = False
        self._failed_version: int | None = None  # Of the sum, if it had no samples for a refit.
        self._observed_at = 0  # In trained samples.

    @property
    def weights(self) -> Model | None:
        """The model to serve instead of the sum, if any. See `Learner.shared_weights`.

        The members of a planned run must have the same, so they get a kept model as a result.
        """
        if self._fitted is not None and self._is_fitted:
            return self._fitted.weights
        return None if self._authors.is_planned else self._keeper.preferred

    @property
    def layer_id(self) -> bytes:
        """Identifies the values of the fitted layer, or is empty."""
        return self._fitted_id if self._is_fitted else b""

    @property
    def names(self) -> list[str]:
        """The names of that layer's tensors."""
        return self._fitted_names if self._is_fitted else []

    @property
    def is_whole(self) -> bool:
        """True if a member's kept model has replaced all tensors."""
        return self._is_whole and self._is_fitted

    @property
    def _is_fitted(self) -> bool:
        return self._fitted is not None and self._is_valid(self._fitted)

    # The model

    def _take_snapshot(self, cut: ModelCut) -> Snapshot | None:
        model = self._model
        weights = model.shared_view()
        statistics = self._host.statistics.pooled.values
        if not cut.is_copied:
            return None if cut.beyond else Snapshot(weights, model.version, statistics)
        with ExitStack() as stack:
            for entries in reversed(cut.beyond):
                stack.enter_context(model.without(entries))
            return Snapshot(self._host.stash(weights), None, statistics)

    def _is_valid(self, snapshot: Snapshot) -> bool:
        has_same_statistics = snapshot.statistics == self._host.statistics.pooled.values
        return has_same_statistics and snapshot.version in (None, self._model.version)

    def follow_statistics(self, former: PooledStatistics) -> None:
        """Make the copy of a running refit fit the statistics that have replaced `former`."""
        work = self._work
        if work is None or work.snapshot.version is not None:
            return
        if work.snapshot.statistics != former.values:
            return
        statistics = self._host.statistics
        if (weights := statistics.carry_over(work.snapshot.weights, former)) is not None:
            work.snapshot = Snapshot(weights, None, statistics.pooled.values)

    def _use(self, job: UseLayer, work: Work | None) -> LayerUsed:
        keeper = self._keeper
        serves_kept = self._is_fitted and self.weights is keeper.weights
        self._fitted = None
        restored = b"" if job.attachment else self._restore_attachment(job.layer)
        job = replace(job, attachment=job.attachment or restored)
        if job.releases_absent:
            keeper.release()
        is_earlier = job.outcome is RefitOutcome.EARLIER_IS_BETTER
        # A sum on probation may be rolled back, and nothing must remain of it then.
        is_suspect = job.is_checked and self._guard.verdict is Verdict.SUSPECT
        is_worse_here = job.is_checked and self._guard.kept is not None
        if is_suspect or (is_earlier and not job.layer.is_whole and keeper.weights is not None):
            keeper.prefer()
        elif job.layer.weight:
            held = None if work is None else work.snapshot
            snapshot = held if job.cut is None else self._take_snapshot(job.cut)
            if snapshot is not None:
                self._serve(job, snapshot)
        elif job.outcome in _WITHOUT_LAYER and work is not None:
            trained = work.snapshot.weights
            is_spoiled = is_worse_here and self._is_far_worse(trained, trained)
            # The members of a planned run notice a departure in time to copy a later model.
            is_spare = self._authors.is_planned and keeper.has_other_data
            self._keep(None if is_spoiled else work.snapshot, is_from_refit=not is_spare)
        elif job.outcome is RefitOutcome.LATEST_IS_BEST:
            self._keep(
                None if work is None or is_worse_here else work.snapshot, is_from_refit=False
            )
        elif job.outcome is RefitOutcome.LACKS_MEMBERS and serves_kept and keeper.has_other_data:
            keeper.prefer_briefly()  # The rounds show the absence only later.
        elif self._has_lost(job.outcome, work):
            keeper.demote()
        return LayerUsed(
            is_refused=self._fitted is None,
            prefers_kept=keeper.preferred is not None,
            attachment=restored,
        )

    def _restore_attachment(self, layer: FittedLayer) -> bytes:
        if not layer.is_attached or (kept := self._keeper.weights) is None:
            return b""
        values = pack_whole_model(kept, self._model.shapes).values
        return values if layer.names(values) else b""

    def _has_lost(self, outcome: RefitOutcome | None, work: Work | None) -> bool:
        """Return True if a result without a model shows that the kept one is no longer better."""
        if outcome is None or outcome is RefitOutcome.UNCOMPARED:
            return False
        is_compared_next = self._keeper.may_compare and not self._keeper.misses_members
        if outcome.lacks_sums and is_compared_next:
            return False
        return work is None or work.kept_records is not None

    def _serve(self, job: UseLayer, trained: Snapshot) -> None:
        layer, averages = self._host.averages.take_from(job.layer)
        is_attached = layer.is_attached
        if is_attached:
            layer = replace(layer, values=job.attachment)
        parameters = unpack_layer(layer, self._model.shapes)
        if not (parameters or (averages and not layer.weight)):
            return
        tensors = parameters | averages
        if not is_attached:  # A GPU may lack the room for that.
            tensors = {name: value.to(self._model.device) for name, value in tensors.items()}
        weights: Model = StreamedModel(sources_of(trained.weights) | tensors)
        if job.is_checked and self._is_far_worse(weights, trained.weights):
            return
        if is_attached:
            kept = self._host.stash(parameters)
            self._keeper.adopt(kept)
            weights = StreamedModel(sources_of(kept) | averages)
        fitted = Snapshot(weights, trained.version, trained.statistics)
        if job.outcome is RefitOutcome.KEPT:
            self._keep(fitted)
        if fitted.version is not None or not self._authors.is_planned:
            self._fitted = fitted
            self._fitted_names = list(tensors)
            self._is_whole = job.layer.is_whole
            self._fitted_id = sha256(job.layer.values).digest()

    def _keep(self, snapshot: Snapshot | None, *, is_from_refit: bool = True) -> None:
        if snapshot is None or not (self._keeper.may_keep and self._is_valid(snapshot)):
            self._keeper.drop()
            return
        is_copy = snapshot.version is None
        copy = snapshot.weights if is_copy else self._host.stash(snapshot.weights)
        self._keeper.keep(copy, is_from_refit=is_from_refit)

    def _is_far_worse(self, fitted: Model, trained: Model) -> bool:
        """A fitted or kept model takes the place of the guard's, so it must be about as good."""
        if not self._scorer.is_cheap:
            return False
        good = self._guard.kept
        scores = self._scorer.score(good or trained, fitted)
        regression_max = SEVERE_REGRESSION if good is None else ACCEPTED_REGRESSION
        return scores is not None and regression(*scores) > regression_max

    # A member's sums

    def _measure(self, job: MeasureLayer) -> LayerMeasured:
        if job.compares or job.layer.startswith(COMPARISON):
            return self._compare(job)
        is_last_model = job.cut is None or not job.cut.is_copied
        if job.layer.startswith(AVERAGES) or (
            not job.layer and is_last_model and self._host.averages.names
        ):
            return self._measure_with_averages(job)
        result = super()._measure(job)
        if result.sums or job.layer or not self._keeper.may_compare:
            return result
        return replace(self._compare(job), obstacle=result.obstacle)  # It can't lead a refit.

    def _measure_with_averages(self, job: MeasureLayer) -> LayerMeasured:
        """The first question brings the pooled averages, with which the refit then begins."""
        averages = self._host.averages
        source = self._source
        sends = job.sends and not self._find_obstacle().is_silencing
        work = self._hold(job, is_measured=sends)
        if not sends or source is None or work is None:
            return LayerMeasured()
        work.is_pooling = not job.question
        if work.is_pooling:
            work.pooled_question = b""
            weight = self._own_weight(source) if job.layer in (b"", averages.id) else 0
            return LayerMeasured(sums=averages.measure(weight), layer=averages.id)
        if not work.pooled_question:
            try:
                work.averages = averages.mean(job.question)
            except ValueError:
                return LayerMeasured()
            work.pooled_question = job.question
            work.obstacle = work.records = None
            weights = StreamedModel(sources_of(work.snapshot.weights) | work.averages)
            work.snapshot = replace(work.snapshot, weights=weights)
        is_first = job.question == work.pooled_question
        result = super()._measure(MeasureLayer(question=b"" if is_first else job.question))
        if not (result.sums or result.is_pending):
            self._failed_version = work.snapshot.version
        return result

    def _compare(self, job: MeasureLayer) -> LayerMeasured:
        keeper = self._keeper
        source = self._source
        sends = job.sends and keeper.may_compare and not self._find_obstacle().is_silencing
        work = self._hold(job, is_measured=sends)
        if not sends or source is None or work is None or not self._is_valid(work.snapshot):
            return LayerMeasured()
        work.is_compared = True
        kept = keeper.weights
        name = next(reversed(self._model.shapes))
        own_id = comparison_id(kept, name)
        scores = None
        if kept is not None and job.layer in (b"", own_id, comparison_id(None, name)):
            scores = self._scorer.score(work.snapshot.weights, kept)
        sums = Comparison.of_member(
            scores and scores[:2], samples=self._own_weight(source), is_waiting=keeper.is_waiting
        )
        return LayerMeasured(sums=sums.pack(), layer=own_id)

    def _find_obstacle(self) -> RefitObstacle:
        return self._find_known_obstacle()

    def _count_samples(self, snapshot: Snapshot, source: RefitSource) -> int:
        trained = source.trained_samples
        is_last = snapshot.version is not None and self._host.steps >= self._authors.plan
        count = int(OBSERVED_FRACTION * (trained - self._observed_at))
        self._observed_at = trained
        return min(SAMPLES_MAX, max(LAST_SAMPLES_MIN if is_last else SAMPLES_MIN, count))

    def _own_weight(self, source: RefitSource) -> int:
        return source.size or self._authors.samples or 1

    def _rival(self) -> Model | None:
        keeper = self._keeper
        return keeper.weights if keeper.may_compare or keeper.misses_members else None

    def _recall(self, work: Work) -> Memory:
        census = self._keeper.census
        label_skew = 0.0
        if census is not None and work.records is not None:
            label_skew = census.distance_to(work.records.fitted.sum_by_class())
        return Memory(
            census=census,
            label_skew=label_skew,
            scores=None if work.kept_records is None else work.kept_records.score_classes(),
            misses_members=self._keeper.misses_members,
            is_released=self._keeper.is_released,
        )

    def _remember(self, census: Census) -> None:
        self._keeper.remember(census)

    # The leader's steps

    @property
    def _has_drift(self) -> bool:
        return self._vote.has_measured_drift

    def _find_quorum(self, job: SolveLayer) -> Quorum:
        return Quorum(*self._authors.count_recent())

    def _solve(self, job: SolveLayer) -> LayerSolved:
        work = self._work
        if not job.totals:
            return self._pack_kept_model()
        if work is not None and work.is_pooling:
            return self._pool(work, job.totals)
        if work is not None and work.is_compared:
            outcome = Comparison.unpack(job.totals).decide(self._find_quorum(job))
            return LayerSolved(report=RefitReport(outcome))
        result = super()._solve(job)
        if work is None or result.report is None or not work.pooled_question:
            return result
        return replace(result, layer=self._host.averages.add_to(result.layer, work.averages))

    def _pool(self, work: Work, totals: bytes) -> LayerSolved:
        has_failed = self._failed_version == work.snapshot.version
        if self._find_obstacle() is RefitObstacle.NONE and not has_failed:
            return LayerSolved(question=totals)
        averages = self._host.averages
        try:
            layer = averages.add_to(FittedLayer(), averages.mean(totals))
        except ValueError:
            return LayerSolved()
        return LayerSolved(report=RefitReport(RefitOutcome.UNCOMPARED), layer=layer)

    def _pack_kept_model(self) -> LayerSolved:
        if not self._keeper.can_send or (kept := self._keeper.final_model()) is None:
            return LayerSolved()
        report = RefitReport(RefitOutcome.EARLIER_IS_BETTER)
        layer = pack_whole_model(kept, self._model.shapes)
        attachment = layer.values if len(layer.values) > LAYER_BYTES_MAX else b""
        if attachment:
            layer = FittedLayer.naming(attachment)
        if averages := self._host.averages.read(kept):
            layer = self._host.averages.add_to(layer, averages)
        return LayerSolved(report=report, layer=layer, attachment=attachment)
