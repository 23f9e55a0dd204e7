"""The calls that a training loop makes to its node, and the events that the node sends back.

They share one socket with the node's requests (`messages.py`). Calls begin in the order in which
they were made, and a slow call does not delay the next.
"""

import math
from dataclasses import dataclass
from typing import Any, Literal

from p2pnode.config.config import Config
from p2pnode.ipc.messages import Evaluation
from p2pnode.protocols.api.effects import GradientsGathered, MeanReturned, PaceChanged, TermsChanged
from p2pnode.protocols.api.jobs import Request, StepsTaken, Terms
from p2pnode.protocols.api.setup import Setup
from p2pnode.protocols.records.statistics import Statistics
from p2pnode.protocols.records.statistics_mode import MemberRecord
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.status.node import NodeStatus
from p2pnode.status.progress import SwarmProgress
from p2pnode.storage.gradient_terms import GradientTerms
from p2pnode.storage.runs import Run


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStarted:
    """The result of `StartNode`.

    Attributes:
        members: The number of members that the swarm has admitted, or None if it is open.
        run: The run that the node has entered, if it has a model.
        is_resumed: Whether it has been in that run before.
        last_plan: Its plan at that time, if this start has changed it, and otherwise 0.
        is_finished: Whether it has finished that run before.
        peer_id: The node's id.
    """

    members: int | None
    peer_id: str = ""
    run: Run | None = None
    is_resumed: bool = False
    last_plan: int = 0
    is_finished: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class StartNode(Request[NodeStarted]):
    """Start the node. This is always the first call. If it fails, the node's process exits.

    Attributes:
        has_model: False for a member that exchanges only records, before its model exists.
        header: A safetensors header with the metadata that this member proposes, if any.
        continue_finished: See `join`, also for `resume_step`, `min_members` and `timeout_s`.
        is_next_trial: True if the script has caught an error, and comes with a new model.
        covers_plan: False if the remaining privacy budget can't cover the plan from step 0.
        gradient_terms: None unless the script has asked to share gradients of `gradient_bytes`.
    """

    config: Config
    has_model: bool = True
    header: bytes = b""
    continue_finished: bool = False
    resume_step: int | Literal["run"] = "run"
    is_next_trial: bool = False
    covers_plan: bool = True
    min_members: int = 1
    timeout_s: float = math.inf
    gradient_terms: GradientTerms | None = None
    gradient_bytes: int = 0


@dataclass(frozen=True, slots=True)
class AwaitUpdates(Request[None]):
    """Wait for a new run's `min_members`, and until the model has the peers' updates."""


@dataclass(frozen=True, slots=True)
class ApplyArrived(Request[None]):
    """Wait until the sum holds every entry that the node has received so far."""


@dataclass(frozen=True, slots=True)
class AwaitRefit(Request[None]):
    """Wait until the members have tried to refit the last layer of the shared model."""


@dataclass(frozen=True, slots=True)
class ReadStatus(Request[NodeStatus]):
    """Return the whole status."""


@dataclass(frozen=True, slots=True)
class DeclareChange(Request[bool]):
    """See `Node.accept_change`."""


@dataclass(frozen=True, slots=True)
class ReadProgress(Request[SwarmProgress]):
    """Return how far the members are."""


@dataclass(frozen=True, slots=True)
class ReportSteps(Request[None]):
    """State the loop's step count; see `LoopAdvanced`. Unless it `is_joining`, rounds may begin."""

    steps: int
    published_steps: int = 0
    is_joining: bool = False


@dataclass(frozen=True, slots=True)
class Publish(Request[None]):
    """Sign and broadcast what the loop has made under some terms."""

    terms: Terms
    result: StepsTaken


@dataclass(frozen=True, slots=True)
class CheckSetup(Request[None]):
    """Wait for the check of the loop's setup, which may raise ConfigError; see `SetupMeasured`."""

    setup: Setup
    may_wait: bool


@dataclass(frozen=True, slots=True)
class CallMean(Request[MeanReturned]):
    """Wait for the result of a collective call; see `MeanCalled`."""

    layout: str
    weight: float
    values: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class StateDigest(Request[MeanReturned]):
    """Like `CallMean`, to compare a digest; see `DigestStated`."""

    layout: str
    digest: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class ShareGradient(Request[GradientsGathered]):
    """Report the step count, and wait for the members' next gradients; see `GradientComputed`."""

    step: int
    data: bytes
    compute_ms: int


@dataclass(frozen=True, slots=True)
class FinishUpdates(Request[None]):
    """Publish the last updates; see `Finish`. `LedgerStatus.departure` shows the progress."""

    will_resume: bool


@dataclass(frozen=True, slots=True)
class SaveCheckpoint(Request[None]):
    """Write a checkpoint now."""


@dataclass(frozen=True, slots=True)
class SaveProgress(Request[None]):
    """Make the shared model survive a kill, by writing the new updates if those suffice.

    Attributes:
        has_local_state: True if the model holds training that no update does.
    """

    has_local_state: bool = False


@dataclass(frozen=True, slots=True)
class CreateInvitation(Request[str]):
    """Return an invitation with the default limits."""


@dataclass(frozen=True, slots=True)
class ReportEvaluation(Request[None]):
    """Record an evaluation now, and not only when the node next asks for it."""

    evaluation: Evaluation


@dataclass(frozen=True, slots=True)
class ShareStatistics(Request[None]):
    """Publish what a `StatisticsDisclosure` has returned."""

    statistics: Statistics


@dataclass(frozen=True, slots=True, kw_only=True)
class StatisticsRecords:
    """The members' statistics, sorted by author.

    Attributes:
        local_peer: This member.
    """

    records: tuple[MemberRecord, ...]
    local_peer: PeerId


@dataclass(frozen=True, slots=True)
class ReadStatistics(Request[StatisticsRecords]):
    """Return the statistics that have arrived."""


@dataclass(frozen=True, slots=True)
class StopNode(Request[None]):
    """Begin to save a checkpoint, leave the swarm and exit."""


@dataclass(frozen=True, slots=True)
class Banned:
    """The node stops, because it is banned. `message` is that of the script's error."""

    message: str


@dataclass(frozen=True, slots=True)
class Notice:
    """A line for the user of the loop. It may contain a peer's text."""

    text: str
    hints: tuple[str, ...] = ()


CALLS: tuple[type[Request[Any]], ...] = (
    StartNode,
    AwaitUpdates,
    ApplyArrived,
    AwaitRefit,
    ReadStatus,
    DeclareChange,
    ReadProgress,
    ReportSteps,
    Publish,
    CheckSetup,
    CallMean,
    StateDigest,
    ShareGradient,
    FinishUpdates,
    SaveCheckpoint,
    SaveProgress,
    CreateInvitation,
    ReportEvaluation,
    ShareStatistics,
    ReadStatistics,
    StopNode,
)
NodeEvent = Notice | Banned | PaceChanged | TermsChanged
