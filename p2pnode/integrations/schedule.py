"""Check that the members' trainers wait for each other at matching points of their plans.

Trainers round their intervals to whole steps, so these points are rarely equal. Calls still match
if they are closer than every member's interval, and than `SPAN_MAX`. All members that start
together get the same verdict.
"""

import math
from dataclasses import dataclass

from p2pnode.loop.hooks import CallbackHooks
from p2pnode.protocols.rounds.planned.mean import SPAN_MAX
from p2pnode.protocols.rounds.planned.progress import EPSILON

SEARCH_CALLS_MAX = 16  # Each call drops about half of the members.


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """When a trainer waits for the other members.

    Attributes:
        epochs: Number of epochs, or 0 if it does not wait after them.
        evaluations: Number of evaluations that an interval of steps triggers. It is not rounded if
            members must evaluate at exactly the same points.
        position: The fraction of the plan at the evaluation that rounding shifts most.
        interval: The fraction of the plan between two evaluations.
    """

    epochs: float
    evaluations: float = 0
    position: float = 0.0
    interval: float = 1.0


def find_conflict(own: Schedule, hooks: CallbackHooks) -> str | None:
    """Describe why the members' schedules don't match, if so. This is a collective call."""
    counts = hooks.compare("schedule", [own.epochs, own.evaluations])
    if not counts.is_unanimous:
        here = _describe_counts(own.epochs, own.evaluations)
        return f"this trainer has {here}, and the members' mean is {_describe_counts(*counts.mean)}"
    if not own.evaluations:
        return None

    earliest = _find_minimum(own.position, "earliest evaluation", hooks)
    latest = -_find_minimum(-own.position, "latest evaluation", hooks)
    tolerance = _find_minimum(min(own.interval, SPAN_MAX), "evaluation interval", hooks)
    if latest - earliest < tolerance - EPSILON:
        return None
    return (
        f"an evaluation is at {own.position:.1%} here, and between {earliest:.1%} and "
        f"{latest:.1%} among the members"
    )


def _find_minimum(value: float, topic: str, hooks: CallbackHooks) -> float:
    """Members above the mean drop out by passing NaN, until the mean no longer falls."""
    minimum = math.inf
    for _ in range(SEARCH_CALLS_MAX):
        [mean] = hooks.compare(topic, [value if value <= minimum else math.nan]).mean
        if math.isnan(mean) or mean >= minimum:
            break
        minimum = mean
    return minimum


def _describe_counts(epochs: float, evaluations: float) -> str:
    by_steps = f"{evaluations:g} evaluations by steps"
    if not epochs:
        return by_steps
    return f"{epochs:g} epochs with {by_steps}" if evaluations else f"{epochs:g} epochs"
