"""Events: everything that a core learns about the outside world.

The driver passes them to `Core.handle`, one at a time.
"""

from dataclasses import field

from p2pnode.protocols.api.model_state import Pace
from p2pnode.protocols.api.setup import Setup
from p2pnode.protocols.wire.messages import RunNotice

from p2pnode.protocols.api.jobs import (  # isort: skip
    Adopted as Adopted,
    Applied as Applied,
    Fingerprinted as Fingerprinted,
    Inspected as Inspected,
    LayerMeasured as LayerMeasured,
    LayerSolved as LayerSolved,
    LayerUsed as LayerUsed,
    Merged as Merged,
    RolledBack as RolledBack,
    SumSaved as SumSaved,
    ModelTrained as ModelTrained,
    StepsTaken as StepsTaken,
)
from dataclasses import dataclass
from enum import Enum, StrEnum

from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.members import Invite


@dataclass(frozen=True, slots=True)
class PeerUp:
    """An authenticated link opened; `dialed` if we opened it. A peer has at most one link."""

    peer: PeerId
    address: str
    dialed: bool


@dataclass(frozen=True, slots=True)
class PeerDown:
    """The link to `peer` closed, on either side's initiative."""

    peer: PeerId
    reason: str


@dataclass(frozen=True, slots=True)
class IdentityShared:
    """A second process tried to connect with the identity of a connected peer, and was refused."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class DialFailed:
    """A `Dial` failed. `peer` is None if the address contained no peer id."""

    peer: PeerId | None
    addresses: tuple[str, ...]
    reason: str


@dataclass(frozen=True, slots=True)
class Frame:
    """A complete frame arrived from `peer`."""

    peer: PeerId
    data: bytes


@dataclass(frozen=True, slots=True)
class Tick:
    """The core's deadline passed without any other event."""


@dataclass(frozen=True, slots=True)
class Join:
    """The user or discovery supplied multiaddrs of possible members."""

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Reachable:
    """The multiaddrs at which this node can be dialed have changed. The best comes first."""

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RunChanged:
    """This node has come closer to a run, or has to choose again."""

    notice: RunNotice


@dataclass(frozen=True, slots=True)
class Leave:
    """Close all links gracefully. The driver stops the core afterwards."""


@dataclass(frozen=True, slots=True)
class Admit:
    """`peer` proved with `ticket` that it holds an invitation, at Unix time `at`."""

    peer: PeerId
    invite: Invite
    ticket: bytes = field(repr=False)
    at: float


@dataclass(frozen=True, slots=True)
class BanPeer:
    """The swarm's creator has banned `peer` on this node. `secret` is the swarm's next key."""

    peer: PeerId
    secret: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class BulkAllowed:
    """The data cap allows or forbids model transfers.

    While they are forbidden, offers are still sent, but requests are answered with `Gone`.
    """

    bulk: bool


@dataclass(frozen=True, slots=True)
class BandwidthAllowed:
    """The rate limits and the data cap allow this many bytes per second in each direction.

    Infinity means no limit. In `sparse` mode, updates become as sparse as this requires.
    """

    bytes_per_s: float


class PauseReason(Enum):
    """Why a node takes no steps, which decides how far it follows its peers."""

    USER = "user"  # It keeps its last good model while the shared model is worse.
    IDLE = "idle"  # The same, but it trains with peers that are not satisfied; see `waking`.
    WAITING = "waiting"  # It follows them in any case, because it must agree or has no data.


@dataclass(frozen=True, slots=True)
class Pause:
    """Pause or resume local steps.

    Entries are still spread and applied, and models are still served. Peers' models are fetched and
    merged too, unless the user has paused the node.

    Attributes:
        is_serving: True if an application predicts with the model. An idle node then also keeps its
            last good model while a peer has woken it.
    """

    paused: bool
    reason: PauseReason = PauseReason.USER
    is_serving: bool = False


@dataclass(frozen=True, slots=True)
class AcceptChange:
    """A person has found that this node's far longer steps, or a worse shared model, are right."""


@dataclass(frozen=True, slots=True)
class Finish:
    """Training is over in `sparse` mode, and the trainer has only its last updates to publish.

    Rounds follow each other as fast as the rate limits allow, until one has no entries. Entries are
    still spread and applied afterward. See `DepartureStatus` for when to `Leave`.

    Attributes:
        will_resume: True if training is only interrupted, so that the others should wait.
    """

    will_resume: bool = False


@dataclass(frozen=True, slots=True)
class RefitWanted:
    """The loop waits for a refit of the current shared model. `RefitSettled` follows."""


@dataclass(frozen=True, slots=True)
class SaveRequested:
    """The driver wants the sum on disk. A `SaveSum` follows once the current job has ended.

    Nothing follows while an adopted checkpoint is on probation, because the saved sum is the state
    to roll back to.
    """


@dataclass(frozen=True, slots=True)
class ModelImproving:
    """The model has started or stopped improving.

    While it improves, a round begins as soon as all members have caught up.
    """

    on: bool


@dataclass(frozen=True, slots=True)
class ModelEvaluated:
    """The model of the given `age` was evaluated. A figure is None if unknown or private.

    Attributes:
        sums: The encoded `Statistics` that members may pool, if there are any.
    """

    age: int
    value: float | None
    loss: float | None = None
    sums: bytes = b""


@dataclass(frozen=True, slots=True)
class SetupMeasured:
    """This node knows its setup. The effect `SetupChecked` follows, once in each start.

    Attributes:
        may_wait: False if training has ended, so that it can't wait for the run's setup.
    """

    setup: Setup
    may_wait: bool = True


class Activity(StrEnum):
    """What a member does. The wire has the position in this list, so new values go last."""

    TRAINING = "training"  # It takes its regular steps.
    SATISFIED = "satisfied"  # It finds that the shared model needs no further training.
    FINISHED = "finished"  # It takes no further step in this run.
    EVALUATING = "evaluating"  # It publishes no updates.


@dataclass(frozen=True, slots=True)
class ActivityChanged:
    """Report to the other members whether this node is training or satisfied."""

    activity: Activity


@dataclass(frozen=True, slots=True)
class LoopAdvanced:
    """A training loop has taken this many steps in its run. This cancels any wait of it.

    Attributes:
        published_steps: As in `StepsTaken`. Only the first report after a start needs it.
    """

    steps: int
    published_steps: int = 0


@dataclass(frozen=True, slots=True)
class Proceed:
    """A person has decided to go on without the members for which this node is waiting."""


@dataclass(frozen=True, slots=True)
class PaceSet:
    """From a driver that follows all members' progress itself, as the simulator can."""

    pace: Pace


@dataclass(frozen=True, slots=True)
class EndRun:
    """The swarm's creator ends an open-ended run for all members, on this node."""


@dataclass(frozen=True, slots=True)
class MeanCalled:
    """A member with a plan calls the collective `mean`. The effect `MeanReturned` follows.

    Attributes:
        layout: Names the caller and the shapes. Calls match only if it is equal.
        weight: Finite and not negative.
        values: At most `MEAN_VALUES_MAX`.
    """

    layout: str
    weight: float
    values: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class DigestStated:
    """Like `MeanCalled`, but the members only compare a digest.

    Attributes:
        digest: `CALL_DIGEST_BYTES` long. If it is empty, the call is *open*: the answer comes once
            all members and their updates have arrived, and this event must then follow again.
    """

    layout: str
    digest: bytes = b""


@dataclass(frozen=True, slots=True)
class GradientComputed:
    """A loop that has taken `step` steps shares its next gradient. `GradientsGathered` follows.

    `Gradient` describes the other fields.
    """

    step: int
    data: bytes
    compute_ms: int = 0


@dataclass(frozen=True, slots=True)
class PublishStatistics:
    """Replace this node's statistics with the encoded `Statistics` in `data`.

    `at` is the Unix time. It orders the records of different runs.
    """

    data: bytes
    at: float


RefitEvent = LayerMeasured | LayerSolved | LayerUsed | RefitWanted

LedgerEvent = (
    StepsTaken
    | Applied
    | Fingerprinted
    | SumSaved
    | Inspected
    | Adopted
    | RolledBack
    | RefitEvent
    | SaveRequested
    | Pause
    | AcceptChange
    | Finish
    | ModelImproving
    | BandwidthAllowed
)

Event = (
    PeerUp
    | PeerDown
    | IdentityShared
    | DialFailed
    | Frame
    | Tick
    | ModelTrained
    | Merged
    | Join
    | Reachable
    | RunChanged
    | PaceSet
    | Leave
    | Admit
    | BanPeer
    | BulkAllowed
    | ModelEvaluated
    | SetupMeasured
    | ActivityChanged
    | LoopAdvanced
    | MeanCalled
    | DigestStated
    | GradientComputed
    | Proceed
    | EndRun
    | PublishStatistics
    | LedgerEvent
)
