"""A read-only view of how far the members are."""

from dataclasses import dataclass

from p2pnode.protocols.api.events import Activity
from p2pnode.protocols.api.gradients import GradientStatus
from p2pnode.protocols.api.model_state import Pace

CRASH_LOOP_RESTARTS = 2  # Without an update in between.


@dataclass(frozen=True, slots=True, kw_only=True)
class Wait:
    """Why a member holds this member up. Times are on the node's monotonic clock.

    Attributes:
        until: When the patience ends, unless it advances. Without a quorum, the wait goes on.
        silent_since: When it was last heard, if its node has stopped or does not answer.
        is_heard: False if it has not been heard since this node's start.
        stepped_at: When it last stepped, or waited for an update or in a call.
        first_step: It is catching up until it has taken this many steps.
        restarts: Since it last published an update.
        is_released: True if a person has released it here, but other members still wait for it.
        is_in_transit: True if an update is still on its way from it, or to it.
        is_linked: False if this node has no link to it.
    """

    until: float
    silent_since: float | None
    is_heard: bool
    stepped_at: float
    first_step: int
    restarts: int
    is_released: bool = False
    is_in_transit: bool = False
    is_linked: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberProgress:
    """What a member has last reported about its training.

    Attributes:
        id: The member's peer id.
        name: The name that it has chosen, or the end of its id.
        activity: What it does now.
        plan: The number of steps that it has planned, or 0 if it has no plan.
        steps: The number of steps that it has taken.
        published_steps: The step of its latest update.
        counted_steps: Those that are in the shared model, or on their way into it.
        dropped_steps: Those that it has discarded, because their rounds were far too long.
        missed_steps: Those that it has skipped or discarded, because the run was past them.
        has_left: True if its node has stopped.
        is_absent: True if this member has given up waiting for it.
        may_be_replaced: True if a new member seems to have come with its checkpoint.
        has_same_ledger: True if it has ended with the same updates as this member. Without a
            ledger, it is enough that it has ended.
        is_stepping: True if it has a plan, and has not finished.
        makes_calls: False if it takes no part in `mean`: it trains a task, or has missed the end.
        is_private: True if it has a privacy budget.
        wait: Set while it holds this member up.
    """

    id: str
    name: str
    activity: Activity = Activity.TRAINING
    plan: int = 0
    steps: int = 0
    published_steps: int = 0
    counted_steps: int = 0
    dropped_steps: int = 0
    missed_steps: int = 0
    has_left: bool = False
    is_absent: bool = False
    may_be_replaced: bool = False
    has_same_ledger: bool = False
    is_stepping: bool = False
    makes_calls: bool = True
    is_private: bool = False
    wait: Wait | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgressStatus:
    """How far the members are.

    Attributes:
        members: This node, and those that have reported any progress, in the order of their keys.
        quorum: The number of members that a planned run needs now, of which `present` count.
        is_ending: True once the creator has ended an open-ended run.
        ends_run: True if this member is that creator.
        gradients: None unless this member shares gradients.
    """

    members: tuple[MemberProgress, ...]
    pace: Pace
    quorum: int
    present: int
    is_ending: bool = False
    ends_run: bool = False
    gradients: GradientStatus | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Contribution:
    """What one member has reported about its part in a planned run.

    Attributes:
        id: The member's peer id.
        name: The name that it has chosen, or the end of its id.
        steps: The number of its steps that have counted: not those that it has missed or dropped.
        plan: The number that it had planned.
        is_partial: True if it has stopped before the others, or has missed or dropped many steps.
        is_missing: True if it was not there for the end, so that it lacks the final model.
        dropped_steps: The steps of the rounds that it has dropped, because they were far too long.
        missed_steps: The steps for which the others have not waited.
    """

    id: str
    name: str
    steps: int
    plan: int
    is_partial: bool
    is_missing: bool
    dropped_steps: int = 0
    missed_steps: int = 0

    @property
    def taken_steps(self) -> int:
        """How far it is in its plan."""
        return self.steps + self.dropped_steps + self.missed_steps
