"""A read-only view of how far the members are."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnode.protocols.api.events import Activity
from p2pnode.protocols.api.model_state import Pace


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberProgress:
    """What a member has last reported about its training.

    Attributes:
        id: The member's peer id.
        name: The name that it has chosen, or the end of its id.
        activity: What it does now.
        plan: The number of steps that it has planned, or 0 if it has no plan.
        steps: The number of steps that it has taken.
        dropped_steps: Those of them that it has discarded instead of publishing them.
        has_left: True if its node has stopped.
        is_absent: True if this member has given up waiting for it.
        has_same_ledger: True if it has ended with the same updates as this member.
        is_stepping: True if it has a plan, and has not finished.
        is_daemon: True if it trains a task, and so makes no calls of `mean`.
        is_private: True if it has a privacy budget.
        awaited_until: While it holds this member up, the time on the node's monotonic clock at
            which the patience ends.
    """

    id: str
    name: str
    activity: Activity = Activity.TRAINING
    plan: int = 0
    steps: int = 0
    dropped_steps: int = 0
    has_left: bool = False
    is_absent: bool = False
    has_same_ledger: bool = False
    is_stepping: bool = False
    is_daemon: bool = False
    is_private: bool = False
    awaited_until: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgressStatus:
    """This node, and the members that have reported any progress, in the order of their keys."""

    members: tuple[MemberProgress, ...]
    pace: Pace


@dataclass(frozen=True, slots=True, kw_only=True)
class Contribution:
    """What one member has reported about its part in a planned run.

    Attributes:
        id: The member's peer id.
        name: The name that it has chosen, or the end of its id.
        steps: The number of steps that it has taken, without those that it has dropped.
        plan: The number that it had planned.
        is_partial: True if it has stopped before the others, has joined too late to catch up,
            or has dropped many steps.
        is_missing: True if it was not there for the end, so that it lacks the final model.
        dropped_steps: The steps of the rounds that it has dropped, because they were far too long.
    """

    id: str
    name: str
    steps: int
    plan: int
    is_partial: bool
    is_missing: bool
    dropped_steps: int = 0

    @property
    def taken_steps(self) -> int:
        """How far it is in its plan."""
        return self.steps + self.dropped_steps
