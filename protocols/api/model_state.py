"""The identity and history of a node's local model."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from hashlib import sha256
from typing import Protocol

from p2pnode.protocols.api.jobs import LabelCheck, PooledStatistics, PrivacySpent
from p2pnode.protocols.api.phases import EndReason, Phase
from p2pnode.protocols.wire.identity import LogId, PeerId
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import RunKind


@dataclass(frozen=True, slots=True, kw_only=True)
class Pace:
    """What a planned run requires of this node. The defaults are those of an open-ended run.

    Attributes:
        kind: That of the run.
        plan: This node's number of steps in the whole run, or 0 if it has no plan.
        longest_plan: The largest of all members' plans.
        members: The number of members that are waited for, including this node.
        trainers: Without a ledger, the number of those that train, once the run has an end.
        steps_max: Once it has taken this many steps, it must wait.
        first_step: Its steps up to this one are repeated or missed, and must be discarded.
        resume_step: Where a loop starts if it skips what it has missed.
        partners: The members that advance with it, even if none of their updates is arriving.
        absent: The members without which the run goes on, however recent their updates are.
        final_sources: The members whose frozen ledger must replace this node's, if that differs.
        has_quorum: False while too few members are present.
        has_end: True if the members are going to end with one model: the run is planned, or the
            swarm's creator has ended it.
        have_all_stopped: True once the run ends, and nobody that is waited for has steps left.
        needs_all_links: True if no step is possible without a link to each member.
    """

    kind: RunKind = RunKind.OPEN_ENDED
    phase: Phase = Phase.TRAINING
    end_reason: EndReason = EndReason.NONE
    plan: int = 0
    longest_plan: int = 0
    members: int = 0
    trainers: int = 0
    steps_max: float = math.inf
    first_step: int = 0
    resume_step: int = 0
    partners: tuple[PeerId, ...] = ()
    absent: tuple[PeerId, ...] = ()
    final_sources: tuple[PeerId, ...] = ()
    has_quorum: bool = True
    has_end: bool = False
    have_all_stopped: bool = False
    needs_all_links: bool = False

    @property
    def has_stopped(self) -> bool:
        """True once this node has trained for the last time."""
        return self.end_reason is not EndReason.NONE

    @property
    def has_missed_end(self) -> bool:
        """See `EndReason.MISSED`."""
        return self.end_reason is EndReason.MISSED

    @property
    def is_frozen(self) -> bool:
        """True if this node's ledger no longer changes."""
        return self.phase in (Phase.FROZEN, Phase.OVER)

    @property
    def has_ended_for_all(self) -> bool:
        """True if a quorum has agreed on the end, or the creator has ordered it."""
        return self.is_frozen or (self.has_end and self.kind is RunKind.OPEN_ENDED)

    @property
    def has_run_ended(self) -> bool:
        """True if this node's further steps in a planned run don't count."""
        return self.phase is Phase.OVERRUN or self.has_missed_end


OPEN_ENDED = Pace()
OWN_MODELS = b"none"  # The `end_digest` of members that end with models of their own.


class Logs(Protocol):
    """What other modes may read of a ledger."""

    own_log: LogId

    def count(self, log: LogId, /) -> int:
        """Return the number of signed entries of a log."""


class SetupCheck(Enum):
    """Whether this node's setup allows it to publish updates."""

    PENDING = auto()
    PASSED = auto()
    FAILED = auto()


@dataclass(slots=True)
class ModelState:
    """The local model, as far as the core knows it. Modes learn of each other only through this.

    All modes may read every field, but each field has one owner that writes it, as listed below.
    `tests/project/house_rules.py` enforces that. A mode that must act on another's change compares
    the field in its `deadline`, because the core may have called it before the owner.

    Attributes:
        digest: Name of the blob that holds the model.
        size: Size of that blob in bytes.
        age: Optimizer steps that the model has seen, on any node.
        steps: Optimizer steps that this node took itself.
        sequence: The newest number under which this node published a model. A new core begins
            with a number derived from its start time, so nothing has to be saved across restarts.
        privacy: What the trainer last reported of its privacy budget, or None if it has none.
        end_digest: What the members must agree on to end the run now, or empty if the model is
            not ready for that. It is the digest of a ledger or of a last model, or `OWN_MODELS`.
        is_apart: True if this node's last model is not close to those of the others.
        refit_digest: `end_digest` with a fitted last layer, or empty while that may change. It is
            None unless `FinalRefitMode` runs.
        has_finished: True once this node has published its last update. Without a ledger, the
            mode sets this to end a plan before this node has taken all steps itself.
        entries: The number of entries in the ledger.
        logs: That ledger in `sparse` mode, whose model has `parameters` parameters.
        has_published: True if that ledger had entries of this node when it started.
        copy_s: The time in which this node can send one copy of an update, or 0 if unknown.
        is_refit: True if the members' data differ, and the latest refit has improved the model.
        sends_final_model: True while a peer fetches a large kept model, so the node must stay.
        keeps_links: True during a refit, which loses a whole subtree with each link that changes.
        routes: The forwarder of its updates for each peer that has one; see `planned.routes`.
        satisfied: The peers that have stated that they need no training; see `resting`.
    """

    # `LearnedModel`, or a user's mode. Beside a ledger, these keep their first values.
    digest: Digest
    size: int
    age: int = 0
    steps: int = 0
    sequence: int = 0
    # `Core`
    privacy: PrivacySpent | None = None
    # The mode that trains, of which a node has one
    end_digest: bytes = b""
    has_finished: bool = False
    is_apart: bool = False
    # `LedgerMode` or `FinalRefitMode`
    keeps_links: bool = False
    # `FinalRefitMode`
    refit_digest: bytes | None = None
    # `LedgerMode`
    sends_final_model: bool = False
    entries: int = 0
    logs: Logs | None = field(default=None, repr=False, compare=False)
    parameters: int = 0
    has_published: bool = False
    copy_s: float = 0.0
    is_refit: bool = False
    # `ProgressMode`. The simulator may do without it, and send `PaceSet`.
    pace: Pace = OPEN_ENDED
    routes: Mapping[PeerId, PeerId] = field(default_factory=dict)
    satisfied: frozenset[PeerId] = frozenset()
    # `RunningStatisticsMode`, `SetupMode` and `LabelMode`
    statistics: PooledStatistics = field(default_factory=PooledStatistics)
    setup_check: SetupCheck = SetupCheck.PASSED
    label_check: LabelCheck = LabelCheck.OFF

    @property
    def shared_digest(self) -> bytes:
        """Like `end_digest`, but it also covers the fitted layer and the running statistics."""
        digest = (self.refit_digest or self.end_digest) if self.may_end else b""
        values = self.statistics.values
        return sha256(digest + values).digest() if digest and values else digest

    @property
    def may_end(self) -> bool:
        """True if the model is ready for the end of the run."""
        return bool(self.end_digest) and self.refit_digest != b""

    @property
    def has_spent_budget(self) -> bool:
        """True if the privacy budget forbids local steps and new offers."""
        return self.privacy is not None and self.privacy.is_over
