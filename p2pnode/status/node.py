"""The status of a node, as typed records.

The node collects a `NodeStatus`, and `p2pnode status --json` prints its JSON form, in
which each field name is a key. Sizes are in bytes. A name that ends in `_s` is a duration, or the
time since an event, in seconds. None means unknown or not applicable.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from p2pnode.protocols.api.events import Activity
from p2pnode.protocols.api.gradients import GradientStatus
from p2pnode.protocols.api.jobs import Drift, NoisySteps, Strides
from p2pnode.protocols.api.refit import RefitStatus
from p2pnode.protocols.api.setup import RefusedMember
from p2pnode.protocols.core.status import DownloadStatus, LinkStatus, Participation
from p2pnode.protocols.records.label_status import LabelStatus
from p2pnode.protocols.rounds.planned.status import Contribution
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.scores import NO_SCORES, Scores
from p2pnode.status.alerts import Alert
from p2pnode.status.evaluation import SwarmEvaluation
from p2pnode.status.holdup import Holdup
from p2pnode.status.network import AccessState, DiscoveryStatus, FailedDial, JoinStatus, NatStatus

SHORT_ID_LENGTH = 8  # The last characters of a peer id, which are also a node's default name.
MAX_VISITORS_NAMED = 3


class NodeState(StrEnum):
    """The stage of a node's life cycle."""

    NEW = "new"  # `start` has not been called.
    STARTING = "starting"  # It loads the task, restores the model and opens its ports.
    RUNNING = "running"  # Startup has succeeded.
    STOPPING = "stopping"  # It saves the model and leaves the swarm.
    STOPPED = "stopped"  # It has stopped or failed to start, and cannot be started again.


class TrainerState(StrEnum):
    """Whether the training process completes its jobs."""

    WORKING = "working"  # It completes its jobs.
    FAILING = "failing"  # `TrainerStatus.failure` has the reason.
    IDLE = "idle"  # The test loss has stopped falling, and no peer has woken this node.
    FINISHED = "finished"  # The run has ended, and the node only serves its final model.
    EVALUATING = "evaluating-only"  # The setting `evaluate_only` is on.
    NO_SAMPLES = "no-samples"  # The task's `SampleBuffer` has too few, so the node only receives.


class StoragePart(StrEnum):
    """Something that a node writes to its data directory."""

    STATE = "state"  # The database, with the ledger, the members and the known peers.
    MODEL = "model"  # Checkpoints of the model.
    BLOBS = "blobs"  # Files that are exchanged with peers.
    DATED = "dated"  # A dated model.
    HISTORY = "history"  # The learning curves.
    SAMPLES = "samples"  # The content of a `SampleBuffer`.


class DataCapState(StrEnum):
    """Which traffic the daily data cap still allows."""

    FREE = "free"  # All traffic.
    NO_MODELS = "no models"  # Only control traffic, because the cap is nearly reached.
    SPENT = "spent"  # No traffic until the end of the day.


class PrivacyState(StrEnum):
    """Whether the privacy budget allows training."""

    LEARNING = "learning"  # Part of the budget is left.
    SPENT = "spent"  # The node takes no more steps on its data.


class RefusalKind(StrEnum):
    """Why there is no link to a peer."""

    BANNED = "banned"  # The peer reports that this node is banned.
    HANDSHAKE = "handshake"  # One side rejected the other's swarm, model, version or conduct.
    NOT_ADMITTED = "not-admitted"  # The admission check failed.
    BAD_ADDRESS = "bad-address"  # The host name does not resolve, or the address is this node's.
    REPLACED = "replaced"  # Another identity answers at a member's address.


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainerStatus:
    """The training process."""

    state: TrainerState = TrainerState.WORKING  # Whether it completes its jobs.
    failure: str | None = None  # Why it is not working.
    restarts: int = 0  # Number of restarts since the node started.
    pid: int | None = None  # Its process id.


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointStatus:
    """The newest checkpoint.

    Attributes:
        number: Its sequence number, which is also in its file name.
        age_s: Time since it was written.
        bytes: Its size on disk.
        steps: The local steps that it includes.
    """

    number: int | None = None
    age_s: float | None = None
    bytes: int | None = None
    steps: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SinkStatus:
    """A metric sink."""

    sink: str  # Its name.
    recorded: int = 0  # Number of measurements that it has accepted.
    dropped: int = 0  # Number of measurements that were discarded because its queue was full.
    error: str | None = None  # The current failure, which the next success clears.


@dataclass(frozen=True, slots=True, kw_only=True)
class DataCapStatus:
    """Today's traffic."""

    used: int  # Bytes that count toward the cap.
    limit: int  # The cap, in bytes per day.
    state: DataCapState  # Which traffic is still allowed.
    until: str  # The end of the day, in ISO 8601 format (UTC).


@dataclass(frozen=True, slots=True, kw_only=True)
class ActiveHoursStatus:
    """The node's daily schedule."""

    hours: str  # The hours in which the node is active, in local time.
    idle: bool  # True outside those hours.
    until: str  # The local time at which `idle` next changes.


@dataclass(frozen=True, slots=True, kw_only=True)
class RateLimits:
    """Bandwidth limits, in bytes per second."""

    upload: int | None = None  # The upload limit, or None if there is none.
    download: int | None = None  # The download limit, or None if there is none.


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivacyStatus:
    """The privacy budget.

    Attributes:
        state: Whether the budget allows training.
        text: Epsilon and delta, rounded up for display.
        epsilon: The budget spent so far.
        epsilon_max: The total budget.
        delta: The probability with which the bound on epsilon may fail.
        steps: The number of DP-SGD steps so far.
        steps_max: None for a custom training loop, which chooses its own number of steps.
        history: All steps, so that an independent accountant can verify `epsilon`.
    """

    state: PrivacyState
    text: str
    epsilon: float
    epsilon_max: float
    delta: float
    steps: int = 0
    steps_max: int | None = None
    history: tuple[NoisySteps, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Refusal:
    """The last failed attempt to link with a peer."""

    peer_id: str  # The peer's id.
    name: str  # The peer's name, or the end of its id.
    kind: RefusalKind  # The cause, for programs.
    reason: str  # The cause, for people.
    hints: tuple[str, ...]  # The things that a user can do about it.
    seconds_ago: float  # Time since the attempt.


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberStatus:
    """What a member last reported about itself.

    Attributes:
        id: Its peer id.
        name: Its display name.
        age: Its model's age in steps.
        metric: The name of its evaluation metric.
        value: The latest value of that metric.
        test_loss: The shared model's loss on its validation data.
        train_loss: Its recent mean training loss.
        stride: How far its steps move the weights, in `sparse` mode.
        dropped_rounds: The number of rounds that it has dropped.
        version: Its p2pnode version.
        seconds_ago: The age of this report.
        links: The ids of its active peers.
        activity: What it has last reported that it does, if anything.
        is_absent: True if it has left, or no member that this node reaches has a link to it.
        has_left: True if it is absent, because its node has stopped on purpose.
    """

    id: str
    name: str
    age: int = 0
    metric: str | None = None
    value: float | None = None
    test_loss: float | None = None
    train_loss: float | None = None
    stride: float | None = None
    dropped_rounds: int = 0
    version: str = ""
    seconds_ago: float = 0.0
    links: tuple[str, ...] = ()
    activity: Activity | None = None
    is_absent: bool = False
    has_left: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class VisitorStatus:
    """A member of the swarm that is in another run, or waits for one."""

    id: str  # The member's peer id.
    name: str  # Its display name.
    run: str  # The name of its run, or an empty string if that has none.
    text: str  # A description for the user.
    is_split: bool = False  # True if both runs have the same name, and neither side has finished.


@dataclass(frozen=True, slots=True, kw_only=True)
class AbsentMember:
    """A member whose data the shared model is forgetting."""

    id: str  # Its peer id.
    name: str  # The name that it has chosen, or the end of its id.
    dated_model: int | None = None  # The number of the last dated model from before it left.
    may_be_replaced: bool = False  # True if a new member seems to have its checkpoint.


@dataclass(frozen=True, slots=True, kw_only=True)
class Contributor:
    """A member whose updates have arrived since the start."""

    id: str  # The member's peer id.
    name: str  # Its display name.
    merges: int  # Number of merges that included its updates.


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeReport:
    """A node's main figures. A value is None if it is unknown or does not apply.

    Attributes:
        age: Local steps of all nodes that the model reflects. In `sparse` mode it is an estimate.
        steps: Local steps of this node.
        merges: Number of times that peers' updates or models were merged.
        peers: Number of active peers.
        members_absent: Number of members that have recently left, or can't be reached.
        train_loss: The recent mean training loss.
        test_loss: The loss at the latest evaluation.
        test_accuracy: `test_metric`, if that is an accuracy between 0 and 1.
        alone_accuracy: `alone_metric`, if that is an accuracy.
        samples_per_second: Training throughput.
        bytes_sent: All bytes written to sockets since the node started.
        bytes_received: All bytes read from them.
        uptime_s: Seconds since the node was created.
        ledger_entries: Entries of all authors, in `sparse` and `scalars` mode.
        test_metric: The task's metric on its test data.
        alone_metric: The same metric for a copy of the model that never merges.
    """

    age: int = 0
    steps: int = 0
    merges: int = 0
    peers: int = 0
    members_absent: int = 0
    train_loss: float | None = None
    test_loss: float | None = None
    test_accuracy: float | None = None
    alone_accuracy: float | None = None
    samples_per_second: float | None = None
    bytes_sent: int = 0
    bytes_received: int = 0
    uptime_s: float = 0.0
    ledger_entries: int | None = None
    test_metric: float | None = None
    alone_metric: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus(NodeReport):
    """Everything that a node reports about itself, including the fields of `NodeReport`.

    `p2pnode status --json` prints it. The fields that the reference lists are stable, and the
    others are diagnostics.

    Until the node has started, `peer_id` is None and the fields after `alerts` have their default
    values, except for `joining`, `fetches`, `addresses`, `nat` and `failed_dials`.

    Attributes:
        reported_metrics: Metrics from a training loop or a task's `MetricCollection`. A value that
            is not finite is None.
        model_differences: By peer id, how a member's model differs from this node's, apart from its
            weights.
        storage_failures: The error of each part that currently cannot be written.

    Example:
        ```python
        status = swarm.status()
        print(status.peers, status.merges)
        for alert in status.alerts:
            print(alert.code, alert.message)
        ```
    """

    name: str = ""  # The display name.
    pid: int | None = None  # The node's process id.
    peer_id: str | None = None  # The node's libp2p identity.
    swarm: str = ""  # The swarm's name.
    run: str = ""  # The run's name, or else a local label such as "unnamed-3".
    task: str = ""  # The name of the task function.
    state: NodeState  # The stage of the node's life cycle.
    data_dir: str = ""  # The path of the data directory.
    is_rolled_back: bool = False  # True if the swarm's creator has replaced this node's run.
    run_dir: str = ""  # The path of the run's directory. Empty until the node has entered a run.
    errors: int = 0  # Unexpected exceptions since the start.
    alerts: tuple[Alert, ...] = ()  # The most severe first.

    # Training
    mode: str | None = None  # "sparse", "models", "modest" or "scalars".
    is_custom_loop: bool = False  # True if a script trains the model through `join`.
    device: str | None = None  # The torch device used for training.
    parameters: int | None = None  # Number of trainable parameters; of shared ones in a loop.
    samples: int | None = None  # Number of local training samples.
    buffered_samples: int | None = None  # In the task's `SampleBuffer`, including test data.
    paused: bool = False  # True after `p2pnode pause` or `Node.pause(True)`.
    stepped_s: float | None = None  # Since the last round with a step, in modes with a ledger.
    phase: str | None = None  # In model gossip: "resting", "training" or "merging".
    participation: Participation | None = None  # Only in `modest` mode.
    sequence: int = 0  # Orders the versions of this node's model that peers are offered.
    merges_refused: int = 0  # Merges that failed the validation check.
    merged_with: tuple[str, ...] = ()  # Names of the authors of the last merge.
    contributors: tuple[Contributor, ...] = ()  # Members whose updates have arrived.
    trainer: TrainerStatus = TrainerStatus()  # The training process.
    strides: Strides = Strides()  # This node's stride, and the rounds that it has dropped.
    gradients: GradientStatus | None = None  # None without `share_gradients`.
    labels: LabelStatus = LabelStatus()  # The comparison of the members' class means.
    data_problem: str | None = None  # Which samples are skipped, and why.
    privacy: PrivacyStatus | None = None  # None without a privacy budget.

    # Evaluation
    metric: str | None = None  # Name of the task's metric.
    start_loss: float | None = None  # The first test loss since the node's start.
    worse_than_start: str | None = None  # Both figures, if the initial weights are clearly better.
    scores: Scores = NO_SCORES  # The latest evaluation. A value that is not finite is None.
    evaluated: bool = False  # True if the model has not changed since then.
    reported_metrics: Mapping[str, float | None] = field(default_factory=dict)
    evaluated_s: float | None = None  # Time since the latest evaluation.
    evaluation: SwarmEvaluation = SwarmEvaluation()  # Of all members, and pooled.

    # Ledger; None in the modes that exchange whole models
    ledger: LedgerStatus | None = None  # Counters and conditions of the ledger.
    ledger_digest: str | None = None  # Equal on members that have the same entries.
    state_digest: str | None = None  # Equal on members that have the same shared model.
    bytes_per_gradient: float | None = None  # All received bytes, per received ledger entry.

    # Membership
    access: AccessState | None = None  # Whether this node is a member.
    joining: JoinStatus | None = None  # None once a member has admitted this node.
    banned: tuple[str, ...] = ()  # The ids of the peers that are banned from the swarm.
    members: tuple[MemberStatus, ...] = ()  # This node first.
    visitors: tuple[VisitorStatus, ...] = ()  # Members that were just seen outside of this run.
    drift: Drift = Drift.NONE  # Whether the members' data differ, and what is done about that.
    progress: tuple[Contribution, ...] = ()  # The members that train in a planned run.
    refit: RefitStatus | None = None  # What has become of a classifier's last layer.
    previous_run: str = ""  # The earlier run whose model answers `predict` for now.
    answers_untrained: bool = False  # The program has asked a model that nobody has trained yet.
    holdup: Holdup | None = None  # For whom it waits, in a planned run or at the end of any run.
    absent_members: tuple[AbsentMember, ...] = ()  # Members whose data the model is forgetting.
    refused_members: tuple[RefusedMember, ...] = ()  # Their setup is unlike the run's.
    harmful: tuple[str, ...] = ()  # Peers whose models repeatedly cause refused merges.
    faults: Mapping[str, int] = field(default_factory=dict)  # Protocol violations, by reason.
    identity_in_use_s: float | None = None  # Since a peer saw another node with this identity.

    # Network
    addresses: tuple[str, ...] = ()  # The multiaddrs at which this node can be dialed.
    join: str | None = None  # The best address to give to others.
    peers_known: int = 0  # Number of other known peers, kept as replacements.
    peer_list: tuple[LinkStatus, ...] = ()  # Active peers first.
    failed_dials: tuple[FailedDial, ...] = ()  # The newest first.
    refusals: tuple[Refusal, ...] = ()  # The newest first.
    model_differences: Mapping[str, str] = field(default_factory=dict)
    discovery: tuple[DiscoveryStatus, ...] = ()  # The sources of peers' addresses.
    nat: NatStatus | None = None  # How peers can reach this node.
    fetches: tuple[DownloadStatus, ...] = ()  # Downloads in progress.
    rates: RateLimits = RateLimits()  # The configured bandwidth limits.
    data_cap: DataCapStatus | None = None  # None without a daily data cap.
    active: ActiveHoursStatus | None = None  # None without a daily schedule.

    # Storage and metric sinks
    storage_failures: Mapping[StoragePart, str] = field(default_factory=dict)
    checkpoint: CheckpointStatus = CheckpointStatus()  # The newest checkpoint.
    metrics: tuple[SinkStatus, ...] = ()  # The metric sinks.


def describe_visitors(visitors: Sequence[VisitorStatus]) -> str:
    """Describe in one line where the members outside of this run are."""
    parts = [visitor.text for visitor in visitors[:MAX_VISITORS_NAMED]]
    if len(visitors) > MAX_VISITORS_NAMED:
        parts.append(f"and {len(visitors) - MAX_VISITORS_NAMED} more")
    return ", ".join(parts)
