"""Jobs for the trainer, and their results.

A job is both an effect of the core and a request to the trainer. Its result is both the trainer's
answer and an event. Models are not part of either: they are blobs, referred to by digest.
"""

import math
from dataclasses import dataclass, field
from enum import Enum, auto

from p2pnode.protocols.api.refit import (
    FittedLayer,
    ModelCut,
    RefitObstacle,
    RefitOutcome,
    RefitReport,
)
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import LogId, PeerId
from p2pnode.protocols.wire.merkle import Digest


class Request[Result]:
    """A request to the trainer. The type parameter is that of the answer, or None."""

    __slots__ = ()


# Privacy


@dataclass(frozen=True, slots=True)
class NoisySteps:
    """DP-SGD steps with one noise multiplier and one sampling rate, as in Opacus' accountants."""

    noise: float  # The standard deviation of the noise, divided by the clipping norm.
    rate: float  # The probability that a sample is in a batch.
    steps: int  # Number of steps.


@dataclass(frozen=True, slots=True)
class PrivacySpent:
    """A node's DP-SGD steps and their cost. If `is_over`, it must publish no further step."""

    history: tuple[NoisySteps, ...]
    epsilon: float
    epsilon_max: float
    delta: float
    is_over: bool
    steps_max: int = 0

    @property
    def steps(self) -> int:
        """The total number of steps."""
        return sum(part.steps for part in self.history)


# Models


@dataclass(frozen=True, slots=True)
class ModelTrained:
    """The result of `TrainModel`.

    Attributes:
        digest: The blob that now holds the model, with its `size` and Merkle `leaves`.
        steps: Steps taken. There are fewer than requested after an interrupt.
        loss: Their mean loss. NaN if training diverged, in which case the model is unchanged.
        samples: The new number of training samples, or 0 if it is unchanged.
        seconds: Duration of the job, of which `learning_s` was spent on the steps.
        trouble: A notice for the user about skipped samples.
        write_error: Why the model could not be written. The blob is then the previous one, and
            `steps` is 0; the steps are counted when a later model is written.
        spent: The privacy spent so far, including these steps, or None without differential
            privacy.
    """

    digest: Digest
    size: int
    steps: int
    loss: float
    samples: int = 0
    leaves: tuple[bytes, ...] = ()
    seconds: float = 0.0
    learning_s: float = 0.0
    trouble: str = ""
    write_error: str = ""
    spent: PrivacySpent | None = None


@dataclass(frozen=True, slots=True)
class TrainModel(Request[ModelTrained]):
    """Take optimizer steps and write the model. Learning rate schedules use its `age`."""

    steps: int
    age: int = 0


@dataclass(frozen=True, slots=True)
class Merged:
    """The result of `Merge`.

    Attributes:
        digest: The blob that now holds the model, with its `size` and Merkle `leaves`.
        kept: False if the merge was rolled back, so that the model is unchanged.
        used: The inputs that were merged.
        faults: Inputs that contradict their signed offers, with the reasons.
        loss: The merged model's loss on local data, or NaN if nothing was merged.
        harmful: Inputs that had to be left out, or that were rejected on their own.
        write_error: Why the merged model could not be written. The model is then unchanged.
        distance: See `MergeResult`.
        statistics: The kept model's running statistics on local data, as in `PooledStatistics`.
        seconds: Duration of the job.
    """

    digest: Digest
    size: int
    kept: bool
    used: tuple[Digest, ...]
    faults: tuple[tuple[Digest, str], ...] = ()
    loss: float = math.nan
    harmful: tuple[Digest, ...] = ()
    leaves: tuple[bytes, ...] = ()
    write_error: str = ""
    distance: float = math.nan
    statistics: bytes = field(default=b"", repr=False)
    seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class MergeInput:
    """A complete, verified blob to merge, and its positive, unnormalized averaging weight."""

    digest: Digest
    weight: float


@dataclass(frozen=True, slots=True)
class Merge(Request[Merged]):
    """Merge the local model with `inputs`, in order, skipping any blob that is gone.

    Attributes:
        own_weight: The local model's averaging weight. With 0, the only input replaces it exactly.
        judged: Keep the result only if it passes the validation check. If False, any result with a
            finite loss is kept.
    """

    own_weight: float
    inputs: tuple[MergeInput, ...]
    judged: bool = True


# Ledger mode: the model is a sum of entries


@dataclass(frozen=True, slots=True, kw_only=True)
class Strides:
    """How far a member's steps move its weights, and the rounds that it has dropped as too long.

    Attributes:
        latest: The stride of its last round, or 0 if it is unknown.
        dropped_rounds: The number of dropped rounds in this run.
        dropped_steps: The steps in those rounds.
        consecutive_drops: The dropped rounds since the last normal round, or since the start.
    """

    latest: float = 0.0
    dropped_rounds: int = 0
    dropped_steps: int = 0
    consecutive_drops: int = 0


class Drift(Enum):
    """Whether local steps lead away from the optimum of all data, and what is done about that."""

    NONE = "none"  # None is measured: data are alike, no peer trains, or the mode is not `sparse`.
    CORRECTED = "corrected"  # Some members' data differ, and the swarm corrects for that.
    AWAITS_FREEZE = "awaits-freeze"  # It will do so once the running statistics are frozen.
    # The data differ, and this keeps the member from voting for the correction:
    ONLY_AVERAGES = "only-averages"  # The setting `outer_step`.
    GAME = "game"  # Its optimizers take turns, as in a GAN.
    UNKNOWN_OPTIMIZER = "unknown-optimizer"
    BATCH_STATISTICS = "batch-statistics"  # Of layers that are never frozen.

    @property
    def shows_different_data(self) -> bool:
        """True if an absent member's data would be forgotten, and the run may prevent that."""
        return self in (Drift.CORRECTED, Drift.AWAITS_FREEZE, Drift.UNKNOWN_OPTIMIZER)


class Verdict(Enum):
    """How a shared model, or a peer's checkpoint, compares with earlier ones on local data.

    See `p2pnode.learning.scoring.guard`.
    """

    GOOD = "good"  # It passes, or there is no validation data.
    WORSE = "worse"  # The last good model is served, until the loss shrinks or is accepted.
    SUSPECT = "suspect"  # A checkpoint that has lost most of the progress. It needs a probation.
    BAD = "bad"  # A checkpoint that is useless, or has failed its probation.


@dataclass(frozen=True, slots=True)
class PooledStatistics:
    """The shared model's running statistics, such as BatchNorm's.

    Attributes:
        values: The mean and the variance of each channel, as little-endian 32-bit floats. Empty
            while a member's own statistics are as good.
        is_frozen: True if training normalizes with them too.
    """

    values: bytes = field(default=b"", repr=False)
    is_frozen: bool = False


LABEL_WINDOWS = 10  # Per plan.


class LabelCheck(Enum):
    """A member's part in the comparison of class means; see `records.label_mode`."""

    OFF = auto()
    ON = auto()
    OUTVOTED = auto()  # It drops its rounds.
    DISPUTED = auto()  # Its conflict lasts, and no dropped rounds resolve it.


@dataclass(frozen=True, slots=True)
class ClassMeans:
    """The summary of a member's classes in one window, or nothing if it has seen no labels."""

    window: int
    summary: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class StepsTaken:
    """What a trainer has done under some `Terms`. Its new entries are already in the sum.

    There are fewer than requested after an interrupt or a non-finite gradient.
    See `ModelTrained` for `samples`, `trouble` and `spent`.

    Attributes:
        first: Position of the first entry in this node's log.
        codes: The entries, which all have the same length.
        loss: The mean training loss, or NaN if there are no entries.
        steps: All local steps so far.
        published_steps: Those that this member's latest update covers, even from an earlier start.
        strides: In `sparse` mode, unless the round was skipped.
        verdict: On the shared model after a whole round, and else None.
        is_partial: True if the round goes on. `codes` may hold a *fragment* of its update.
        is_waiting: True if the round can't go on until `TakeSteps.steps_max` rises.
        drift: Whether the members' data differ, and whether that is being corrected.
        statistics: The running statistics at the end of a round, as in `PooledStatistics`, or empty
            if training measures none.
        may_freeze: False if drift would not be corrected after the freeze, as in a GAN.
        is_last: True if training has ended, and nothing is left to publish.
        class_means: At the end of a window.
        poll: The `Aggregated.poll` that `codes` answers, or 0. If so, they are a whole update, and
            are neither in the sum nor in the log.
        has_new_variate: True if `codes` is of the first update of a control variate.
        refit_obstacle: Why the trainer would send no sums for a refit, or None if unknown.
        prefers_kept: True if an earlier model that the trainer has kept is the better one.
        may_compare: True if the trainer can compare the shared model with a kept one.
        has_averages: True if its model has moving averages to pool.
    """

    first: int
    codes: bytes
    loss: float
    seconds: float = 0.0
    steps: int = 0
    published_steps: int = 0
    samples: int = 0
    trouble: str = ""
    strides: Strides | None = None
    spent: PrivacySpent | None = None
    verdict: Verdict | None = None
    is_partial: bool = False
    is_waiting: bool = False
    drift: Drift = Drift.NONE
    statistics: bytes = field(default=b"", repr=False)
    may_freeze: bool = True
    is_last: bool = False
    class_means: ClassMeans | None = None
    poll: int = 0
    has_new_variate: bool = False
    refit_obstacle: RefitObstacle | None = None
    prefers_kept: bool = False
    may_compare: bool = False
    has_averages: bool = False


UNKNOWN_SAMPLES = 1024  # A header states this number exactly.


@dataclass(frozen=True, slots=True, kw_only=True)
class Aggregated:
    """Stands for the members' headers while their updates are added up in the network.

    See `protocols.aggregation`. Fields that `UpdateHeader` has too are means, or 0 if unknown.

    Attributes:
        poll: Rises whenever the node wants an update.
        is_wanted: False if it has withdrawn that request.
        members: The number of members that contribute, including this one.
        samples: Those of all of them.
        votes: True if any of them votes to correct drift.
        lost_weight: The total weight of the control variates that were lost since the node's start.
        shift_max: The largest scale that an update may have; see `sparse.scales`.
    """

    poll: int = 0
    is_wanted: bool = True
    members: int = 0
    samples: int = 0
    steps: int = 0
    total_steps: int = 0
    gradient_scale: float = 0.0
    stride: float = 0.0
    votes: bool = False
    lost_weight: float = 0.0
    shift_max: int = 1

    @property
    def usual_samples(self) -> int:
        """What a member states if it does not know its number of samples."""
        return round(self.samples / max(1, self.members)) or UNKNOWN_SAMPLES


@dataclass(frozen=True, slots=True)
class Terms:
    """What a node allows its trainer to publish. They hold for one fragment.

    Attributes:
        first: Position of the first new entry in `log`.
        count: Number of entries in an update, or 0 while updates are withheld.
        authors: Number of authors in the swarm, including this node.
        peers: The other authors that `authors` counts.
        links: Number of active peers, which need not have published yet.
        plan: See `Pace`, also for `longest_plan` and `first_step`.
        is_finishing: True if training has ended, and only the last updates are left.
        round_steps: The shortest round, in an open-ended run. 0 stands for the usual length.
        compute_s: The steps behind a fragment must have taken this long, unless the plan requires
            the fragment. It is infinite while the links are not ready.
        interval_s: Goes into the update's header; see `UpdateHeader`.
        is_on_hold: True while the node works on the sum. Even a required fragment waits for that.
        accepted_changes: The number of `AcceptChange` events since the node's start.
        label_check: Whether to summarize classes, and whether to drop rounds because of them.
        is_refit: See `ModelState`.
        aggregated: If set, updates go to the node when it asks for them, and not into the log.
    """

    first: int
    count: int
    authors: int = 1
    log: LogId = LogId(b"")
    peers: tuple[PeerId, ...] = ()
    links: int = 0
    plan: int = 0
    longest_plan: int = 0
    first_step: int = 0
    is_finishing: bool = False
    round_steps: int = 0
    compute_s: float = 0.0
    interval_s: float = 0.0
    is_on_hold: bool = False
    accepted_changes: int = 0
    label_check: LabelCheck = LabelCheck.OFF
    aggregated: Aggregated | None = None
    is_refit: bool = False

    @property
    def polled(self) -> Aggregated:
        """Like `aggregated`, but with no poll and no members if there is none."""
        return self.aggregated or Aggregated()


@dataclass(frozen=True, slots=True)
class TakeSteps(Terms, Request[StepsTaken]):
    """Take a task's next few steps under these terms. A training loop needs no such request.

    Attributes:
        steps_max: See `Pace`.
        cycle_s: The time between two rounds, which a short round fills with further steps.
        statistics: As in `Apply`. They are repeated for a trainer that has been restarted.
    """

    steps_max: float = math.inf
    cycle_s: float = 0.0
    statistics: PooledStatistics | None = None


@dataclass(frozen=True, slots=True)
class Applied:
    """Answer to `Apply`: the sum has changed, and `verdict` is on the new shared model."""

    verdict: Verdict = Verdict.GOOD


@dataclass(frozen=True, slots=True)
class Apply(Request[Applied]):
    """Add entries to the sum. This is idempotent.

    Attributes:
        add: Entries to add.
        forget: Logs whose entries stay in the sum, but which are dropped from its entry counts
            before anything is added.
        guards_model: Whether to keep the shared model, in case the sum becomes worse.
        statistics: The shared model's running statistics, or None if they are unchanged.
        is_at_rest: True if all members have stopped training, so that a small loss is accepted.
        is_final: True if the run ends with this sum, which is then served even if it is worse.
    """

    add: tuple[EntryRange, ...]
    forget: tuple[LogId, ...] = ()
    guards_model: bool = False
    statistics: PooledStatistics | None = None
    is_at_rest: bool = False
    is_final: bool = False


@dataclass(frozen=True, slots=True)
class Fingerprinted:
    """Hash of `ScalarsConfig` and sum (16 bytes)."""

    state: bytes


@dataclass(frozen=True, slots=True)
class Fingerprint(Request[Fingerprinted]):
    """Hash the sum. This follows every change of a paused node's sum."""


@dataclass(frozen=True, slots=True)
class SumSaved:
    """The result of `SaveSum`: the ledger checkpoint is durable, and is also blob `digest`.

    If there is a `reason`, it could not be written.
    """

    digest: Digest
    size: int
    reason: str = ""
    leaves: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True)
class SaveSum(Request[SumSaved]):
    """Write the current sum as a ledger checkpoint.

    Attributes:
        vector: Describes exactly the entries in the sum, and replaces its entry counts. It may be
            empty, and may include `FORGOTTEN_LOGS`.
    """

    vector: tuple[PrefixHash, ...]


@dataclass(frozen=True, slots=True)
class Inspected:
    """The result of `Inspect`.

    Attributes:
        vector: The checkpoint's version vector, or empty if the file is unusable.
        verdict: `BAD` also if the file is unusable.
        reason: The evidence for `BAD`, for the user.
    """

    vector: tuple[PrefixHash, ...]
    verdict: Verdict
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Inspect(Request[Inspected]):
    """Validate a peer's ledger checkpoint, and evaluate it on local data. No model changes."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class Adopted:
    """The result of `Adopt`. If there is a `reason`, nothing has changed."""

    reason: str = ""
    verdict: Verdict = Verdict.GOOD


@dataclass(frozen=True, slots=True)
class Adopt(Request[Adopted]):
    """Replace the sum with a peer's inspected checkpoint. Nothing is written to disk.

    Attributes:
        digest: The checkpoint's blob.
        keep: The fraction, from 0 to 1, of the difference between the previous and the new shared
            model that this node should publish again in later updates. Unpublished progress is kept
            in any case.
        probation_rounds: If positive, the checkpoint is on probation: later verdicts are `SUSPECT`
            until the shared model has recovered, or `BAD` after this many rounds. A probation that
            is under way continues in any case, with its original baseline.
        guards_model: As in `Apply`.
        is_lossy: True if the checkpoint lacks other members' work, or more entries than it adds.
    """

    digest: Digest
    keep: float = 0.0
    probation_rounds: int = 0
    guards_model: bool = False
    is_lossy: bool = False


@dataclass(frozen=True, slots=True)
class RolledBack:
    """The sum is that of the last `SaveSum` that `TrimLedger` has confirmed, or else zero.

    This is the result of `RollBack`. It may also answer any other ledger job, if the training
    process has crashed and its sum cannot be rebuilt. That job has then not been done.
    """


@dataclass(frozen=True, slots=True)
class RollBack(Request[RolledBack]):
    """Return to this node's own ledger checkpoint, and discard local progress and any probation."""


# The refit of the last layer; see `protocols.refit`


@dataclass(frozen=True, slots=True, kw_only=True)
class LayerMeasured:
    """The result of `MeasureLayer`.

    Attributes:
        sums: Packed `Sums`, or nothing.
        layer: A hash of the layer's tensor names.
        obstacle: As in `StepsTaken`.
        is_pending: True if the script has yet to run its model. The job must then be repeated.
    """

    sums: bytes = field(default=b"", repr=False)
    layer: bytes = b""
    obstacle: RefitObstacle | None = None
    is_pending: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasureLayer(Request[LayerMeasured]):
    """Compute this member's sums for a refit.

    Attributes:
        cut: The model, or None for that of the last job.
        layer: The leader's `LayerMeasured.layer`, or empty if this member is about to lead.
        question: The change of the layer, or empty in the first exchange.
        sends: False if the trainer must only hold the model, for a later `UseLayer`.
        compares: True if this member is about to lead a comparison instead of a refit.
    """

    cut: ModelCut | None = None
    layer: bytes = b""
    question: bytes = field(default=b"", repr=False)
    sends: bool = True
    compares: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class LayerSolved:
    """The result of `SolveLayer`: the next question or a report, unless the refit was lost."""

    question: bytes = field(default=b"", repr=False)
    report: RefitReport | None = None
    layer: FittedLayer = field(default_factory=FittedLayer)
    attachment: bytes = field(default=b"", repr=False)  # See `FittedLayer.is_attached`.


@dataclass(frozen=True, slots=True)
class SolveLayer(Request[LayerSolved]):
    """Take a step as a refit's leader.

    Attributes:
        totals: All members' packed `Sums` for the last question. If they are empty, the result
            is the whole model that the trainer has kept.
        members: The number of members that train, as far as the core knows.
    """

    totals: bytes = field(repr=False)
    members: int = 0


@dataclass(frozen=True, slots=True)
class LayerUsed:
    """The result of `UseLayer`. See `StepsTaken` for `prefers_kept`."""

    is_refused: bool = False  # True if the job's layer is not served.
    prefers_kept: bool = False
    attachment: bytes = field(default=b"", repr=False)  # If the job has lacked it.


@dataclass(frozen=True, slots=True)
class UseLayer(Request[LayerUsed]):
    """Serve a model with a fitted layer, or else the shared model as it was trained.

    Attributes:
        cut: That model, or None for the one of the last `MeasureLayer`. Unless it is copied, it is
            served only until the sum changes.
        is_checked: Whether to refuse a layer that is far worse on local data.
        outcome: That of the refit, unless the trainer only has to give a copy up.
        releases_absent: True if the trainer must forget the members that are absent.
        attachment: The model that `layer` names. After a restart, only the trainer has that.
    """

    layer: FittedLayer
    cut: ModelCut | None = None
    is_checked: bool = False
    outcome: RefitOutcome | None = None
    releases_absent: bool = False
    attachment: bytes = field(default=b"", repr=False)


RefitJob = MeasureLayer | SolveLayer | UseLayer
LedgerJob = TakeSteps | Apply | Fingerprint | SaveSum | Inspect | Adopt | RollBack | RefitJob
