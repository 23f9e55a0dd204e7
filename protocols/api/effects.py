"""Effects: what a core asks its driver to do.

The driver executes them in order and answers with events. It never waits for a peer: a frame that
does not fit into the peer's bounded queue is dropped.
"""

from dataclasses import field
from enum import Enum

from p2pnode.protocols.api.gradients import Gradient, StepKind
from p2pnode.protocols.api.jobs import LedgerJob, PooledStatistics, Terms
from p2pnode.protocols.api.model_state import Pace
from p2pnode.protocols.errors import Violation

from p2pnode.protocols.api.jobs import (  # isort: skip
    Adopt as Adopt,
    Apply as Apply,
    Fingerprint as Fingerprint,
    Inspect as Inspect,
    MergeInput as MergeInput,
    Merge as Merge,
    RollBack as RollBack,
    SaveSum as SaveSum,
    TrainModel as TrainModel,
    TakeSteps as TakeSteps,
)
from dataclasses import dataclass

from p2pnode.protocols.wire.entries import PrefixHash, SignedBatch
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.members import MembershipRecord
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import RecordKind, SignedRecord


@dataclass(frozen=True, slots=True)
class Dial:
    """Open a link. Answered by `PeerUp` or `DialFailed`."""

    peer: PeerId
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Hangup:
    """Close the link once its queued frames are sent, or after a short deadline."""

    peer: PeerId
    reason: str


@dataclass(frozen=True, slots=True)
class Send:
    """Queue one control frame for `peer`."""

    peer: PeerId
    data: bytes


@dataclass(frozen=True, slots=True)
class SendBlob:
    """Queue `count` chunks of a blob, starting at `first`, behind any control frames.

    `blob_frames` builds the frames. If the driver no longer has the blob, it sends `Gone` instead.
    """

    peer: PeerId
    digest: Digest
    first: int
    count: int


@dataclass(frozen=True, slots=True)
class SendBulk:
    """Queue the frames of one gradient for `peer`, behind any control frames.

    The driver may drop the frames of all but the last two such effects.
    """

    peer: PeerId
    frames: tuple[bytes, ...] = field(repr=False)


@dataclass(frozen=True, slots=True)
class WriteChunk:
    """Store a verified chunk at byte `offset` of a blob of `size` bytes.

    `leaf` is the chunk's Merkle hash, so that the blob can be served without being read again.
    """

    digest: Digest
    size: int
    offset: int
    data: bytes | memoryview
    leaf: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Discard:
    """Delete blob `digest`, whole or partial."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class StoreRecord:
    """Store a membership record."""

    kind: RecordKind
    record: SignedRecord
    content: MembershipRecord


@dataclass(frozen=True, slots=True)
class AppendLedger:
    """Store batches.

    The core does not wait, and the driver may skip batches to spare the disk: peers restore what a
    crash loses.
    """

    batches: tuple[SignedBatch, ...]


@dataclass(frozen=True, slots=True)
class TrimLedger:
    """Make the file of the last `SaveSum` the node's ledger checkpoint, and drop old batches.

    Attributes:
        vector: The version vector of that file.
        retained: For each log with uncompacted entries, its base and its entry count. Stored
            batches outside these ranges are deleted.
    """

    vector: tuple[PrefixHash, ...]
    retained: tuple[tuple[PrefixHash, int], ...] = ()


class ReportKind(Enum):
    """The subject of a `Report`. The driver turns reports into log lines and counters."""

    PEER_FAULT = "peer_fault"  # A peer broke the protocol.
    REFUSED = "refused"  # The swarm, schema or version differs. Both sides report it.
    BANNED = "banned"  # A peer refused this node because the swarm has banned it.
    OTHER_CLASSES = "other_classes"  # A peer names some classes differently. Learning continues.
    OTHER_KIND = "other_kind"  # A member has a plan in an open-ended run, or none in a planned run.
    OTHER_FUNCTION = "other_function"  # A peer's model has other traits. Learning continues.
    SAME_FUNCTION = "same_function"  # A peer's model has no trait that differs.
    JOINED = "joined"  # A peer entered the active view.
    LEFT = "left"  # A peer left the active view.
    COPIED = "copied"  # Another running node has this node's identity.
    OUTDATED = "outdated"  # A peer knew higher sequence numbers of this node, so they were raised.
    MERGED = "merged"  # A merge was kept.
    MERGE_REFUSED = "merge_refused"  # A merge was rolled back.
    HARMFUL = "harmful"  # A member's models have repeatedly spoiled merges.
    TRANSFER_FAILED = "transfer_failed"  # A blob could not be fetched from any peer.
    # Equal ledgers gave different sums: a bug, or faulty hardware on one side.
    DIVERGED = "diverged"
    CHECKPOINT_ADOPTED = "checkpoint_adopted"  # A peer's checkpoint replaced the shared model.
    CHECKPOINT_REJECTED = "checkpoint_rejected"  # It was unusable, or failed validation.
    CHECKPOINT_PROVEN = "checkpoint_proven"  # An adopted checkpoint has passed its probation.
    ROLLED_BACK = "rolled_back"  # The shared model returned to this node's own checkpoint.


@dataclass(frozen=True, slots=True)
class Report:
    """A notice for logs and metrics.

    Attributes:
        text: For people only. Programs read the other fields.
        penalty: The points given for a `PEER_FAULT`.
        authors: The authors of the models concerned, or the sources of a checkpoint.
        violation: The cause of a `PEER_FAULT`.
        hints: The things that a user can do about a refusal.
        peer_name: What a refused peer has called itself, if anything. It is untrusted.
    """

    kind: ReportKind
    peer: PeerId | None
    text: str
    penalty: float = 0.0
    authors: tuple[PeerId, ...] = ()
    violation: Violation | None = None
    hints: tuple[str, ...] = ()
    peer_name: str = ""


@dataclass(frozen=True, slots=True)
class PaceChanged:
    """For a driver whose trainer takes steps, or stops, by itself."""

    pace: Pace


@dataclass(frozen=True, slots=True)
class StatisticsPooled:
    """For a driver without a ledger, whose trainer must now serve its model with `statistics`."""

    statistics: PooledStatistics


@dataclass(frozen=True, slots=True)
class TermsChanged:
    """For a driver whose trainer publishes by itself. It posts `StepsTaken` when it has."""

    terms: Terms


@dataclass(frozen=True, slots=True)
class MeanReturned:
    """The answer to `MeanCalled` or `DigestStated`.

    Attributes:
        values: The weighted mean, or nothing if no call had any weight.
        callers: The number of calls that have matched, including this node's.
        is_unanimous: True if all calls had the same values.
        unmatched: The names of the members that should have made this call, but did not.
        non_finite: The names of members with a value that was left out, such as NaN.
        is_repeated: True if the others have made this call earlier. The result is then theirs, or
            has no `callers` if it is no longer known.
        other_callers: The number of callers of the run's other means, or 0 if all have `callers`.
        is_open: True if the `callers` have only arrived, and now need this member's digest.
    """

    values: tuple[float, ...]
    callers: int
    is_unanimous: bool
    unmatched: tuple[str, ...]
    non_finite: tuple[str, ...] = ()
    is_repeated: bool = False
    other_callers: int = 0
    is_open: bool = False


@dataclass(frozen=True, slots=True)
class GradientsGathered:
    """The answer to `GradientComputed`.

    Attributes:
        gradients: Those of a shared step that are not empty.
        has_own: True if this member's is among them.
    """

    kind: StepKind
    gradients: tuple[Gradient, ...] = ()
    has_own: bool = False


@dataclass(frozen=True, slots=True)
class RecipientsAdded:
    """Gradients are about to be sent to these members for the first time since this start."""

    names: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class SetupChecked:
    """The answer to `SetupMeasured`. If it describes a `difference`, the node must leave."""

    difference: str


@dataclass(frozen=True, slots=True)
class LabelsDisputed:
    """The check of labels has become `LabelCheck.DISPUTED`, so the member must stop training."""


@dataclass(frozen=True, slots=True)
class RefitSettled:
    """The answer to `RefitWanted`: the trainer serves the result, if there is any."""


@dataclass(frozen=True, slots=True)
class CheckpointWanted:
    """Write a checkpoint soon: the ledger alone can't restore the model that is served."""


Effect = (
    Dial
    | Hangup
    | Send
    | SendBlob
    | SendBulk
    | WriteChunk
    | Discard
    | TrainModel
    | Merge
    | Report
    | PaceChanged
    | StatisticsPooled
    | TermsChanged
    | MeanReturned
    | GradientsGathered
    | RecipientsAdded
    | SetupChecked
    | LabelsDisputed
    | RefitSettled
    | CheckpointWanted
    | StoreRecord
    | AppendLedger
    | TrimLedger
    | LedgerJob
)
