"""Explain whom a member is waiting for, and how a person can end the wait.

Members wait for each other in a planned run, and at the end of an open-ended run.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum, auto
from pathlib import Path
from typing import TYPE_CHECKING

from p2pnode.config.config import command
from p2pnode.errors import with_hints
from p2pnode.protocols.rounds.planned.status import CRASH_LOOP_RESTARTS, MemberProgress, Wait
from p2pnode.protocols.wire.quoting import list_names

if TYPE_CHECKING:
    from p2pnode.status.progress import SwarmProgress

BUSY_S = 15.0  # A member that takes no step for this long is named as busy.
GET_FINAL_MODEL = (
    "if the run has ended, have a member that has finished it repeat its command with "
    "P2PNODE_SERVE=true"
)


class HoldupCause(StrEnum):
    """Why a member waits. Of several causes, the first in this list is shown."""

    REFUSED = auto()  # Another member's setup was refused.
    REPLACED = auto()  # Its node has stopped, and a new member seems to have its checkpoint.
    SILENT = auto()  # Its node has stopped, or does not answer.
    RESTARTING = auto()  # It keeps restarting.
    TOO_FEW = auto()  # Members of the quorum have never come.
    CATCHING_UP = auto()  # It repeats steps, or has missed some.
    BUSY = auto()  # Its script takes no steps, or it is slow to end an open-ended run.
    IN_TRANSIT = auto()  # Its update is on a slow link.
    SLOWER = auto()  # It is behind, and advances.


@dataclass(frozen=True, slots=True, kw_only=True)
class Holdup:
    """What keeps a member from going on, or from ending its run.

    Attributes:
        cause: The most serious cause.
        member: The peer id of the awaited member that `message` describes, if there is one.
        message: Who is awaited, and since when.
        hints: The ways to end the wait. A routine wait has none.
    """

    cause: HoldupCause
    member: str = ""
    message: str
    hints: tuple[str, ...] = ()

    def __str__(self) -> str:
        return with_hints(self.message, *self.hints)


def find_holdup(progress: SwarmProgress, directory: Path, now: float) -> Holdup | None:
    """Return what the member in `directory` is waiting for, at the monotonic time `now`."""
    proceed = command("proceed", directory)
    quorum = f"{progress.present} of the {progress.quorum} members in min_members are here"
    causes = {each: _find_cause(each, progress, now) for each in progress.members if each.wait}
    if not causes:
        if progress.present >= progress.quorum:
            return None
        hints = (f"to go on without the others, run {proceed}",)
        return Holdup(cause=HoldupCause.TOO_FEW, message=f"waiting: only {quorum}", hints=hints)

    cause = min(causes.values(), key=list(HoldupCause).index)
    members = [member for member in causes if causes[member] is cause]
    last = min(members, key=lambda member: member.steps / max(1, member.plan))
    names = list_names([member.name for member in members])
    subject = "which" if len(members) == 1 else f"of which {list_names([last.name])}"
    message = f"waiting for {names}, {subject} {_describe(last, cause, now)}"
    if cause in (HoldupCause.IN_TRANSIT, HoldupCause.SLOWER):
        return Holdup(cause=cause, member=last.id, message=message)

    go_on = f"to go on without {names}, run {proceed}"
    remaining = progress.present - sum(each.is_stepping for each in members)
    left_s = _wait_of(last).until - now
    if _wait_of(last).is_released:
        go_on = "run `p2pnode proceed` on the creator, or on each member that still waits"
    elif cause is HoldupCause.REPLACED:
        go_on = f"to stop waiting for the old machine, run {proceed}"
    elif cause is not HoldupCause.CATCHING_UP and remaining < progress.quorum:
        message += f" (min_members is {progress.quorum})"
    elif cause in (HoldupCause.REFUSED, HoldupCause.SILENT) and 0 < left_s < math.inf:
        message += f" (the patience ends in {format_duration(left_s)})"
    first = []
    if cause is HoldupCause.SILENT and not _wait_of(last).is_released:
        first.append(f"start {names} again")
    if cause is HoldupCause.SILENT and _may_have_ended(members, progress):
        first.append(GET_FINAL_MODEL)
    return Holdup(cause=cause, member=last.id, message=message, hints=(*first, go_on))


def _wait_of(member: MemberProgress) -> Wait:
    assert member.wait is not None, "the member is awaited"
    return member.wait


def _find_cause(member: MemberProgress, progress: SwarmProgress, now: float) -> HoldupCause:
    wait = _wait_of(member)
    if member.may_be_replaced and member.id not in progress.refused:
        return HoldupCause.REPLACED
    if wait.silent_since is not None or progress.absent_at.get(member.id, math.inf) <= now:
        return HoldupCause.REFUSED if member.id in progress.refused else HoldupCause.SILENT
    if wait.restarts >= CRASH_LOOP_RESTARTS:
        return HoldupCause.RESTARTING
    if wait.is_in_transit:
        return HoldupCause.IN_TRANSIT
    if (member.is_stepping or progress.is_ending) and now - wait.stepped_at >= BUSY_S:
        return HoldupCause.BUSY
    is_catching_up = member.is_stepping and member.steps < wait.first_step
    return HoldupCause.CATCHING_UP if is_catching_up else HoldupCause.SLOWER


def _describe(member: MemberProgress, cause: HoldupCause, now: float) -> str:
    wait = _wait_of(member)
    step = f"step {member.steps:,}" + (f" of {member.plan:,}" if member.plan else "")
    silence = format_duration(now - (wait.silent_since or now))
    match cause:
        case HoldupCause.REFUSED:
            return f"was refused {silence} ago"
        case HoldupCause.REPLACED:
            return f"stopped at {step}, and seems to have moved to a new machine"
        case HoldupCause.SILENT if wait.silent_since is None:
            return f"is absent, at {step}"
        case HoldupCause.SILENT if not wait.is_heard:
            return f"has not answered since this member's start, {silence} ago"
        case HoldupCause.SILENT if member.has_left:
            return f"stopped {silence} ago, at {step}"
        case HoldupCause.SILENT:
            return f"has been silent for {silence}, at {step}"
        case HoldupCause.RESTARTING:
            return f"has restarted {wait.restarts} times without advancing"
        case HoldupCause.CATCHING_UP:
            return f"is catching up from step {member.steps:,} to step {wait.first_step:,}"
        case HoldupCause.IN_TRANSIT:
            return f"has an update in transit, at {step}"
        case HoldupCause.BUSY if member.is_stepping:
            return f"has taken no step for {format_duration(now - wait.stepped_at)}, at {step}"
    return f"is at {step}" if member.is_stepping else "lacks the final model"


def _may_have_ended(silent: Sequence[MemberProgress], progress: SwarmProgress) -> bool:
    if progress.ends_run:
        return False  # Nobody else has a final model for the member that ends the run.
    has_finished = any(not member.is_stepping for member in silent)
    reaches_nobody = not progress.online and not any(_wait_of(each).is_heard for each in silent)
    return has_finished or reaches_nobody


def format_duration(seconds: float) -> str:
    """Return a rough duration, such as "3 min"."""
    if seconds < 100:
        return f"{max(0.0, seconds):.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"
