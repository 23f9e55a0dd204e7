"""Decide which run a starting member enters, from the other members' notices.

1. A member returns to an interrupted run in which it has met others, unless a member has seen that
   run end for all. It ignores all who are in another run, or must return to one.
2. If a member is in a run of the same name, join it. A run does not count if this member has left
   it, or if it is new to this member and another member that is choosing has seen it end.
3. Otherwise the members that are choosing have a leader, and the others wait for it. A member with
   an interrupted run leads, unless that run has ended. Among equals, the member that comes first in
   the roster leads, so the creator precedes its guests.

A member listens before it asks. So of two members that start at once, at least one reaches the
other, and both then have both notices. Members that cannot reach each other start separate runs.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from p2pnode.protocols.membership.visits import Visitor
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import RUN_BYTES, RunNotice, RunStage


@dataclass(frozen=True, slots=True)
class Follow:
    """Join the run of `leader`, once that member is training."""

    leader: Visitor


@dataclass(frozen=True, slots=True, kw_only=True)
class Lead:
    """Enter a run first.

    Attributes:
        resumes: Whether it is this member's interrupted run, and not a new run.
        followers: The number of members that are going to follow.
    """

    resumes: bool
    followers: int


def choose_run(
    me: Visitor, visitors: Sequence[Visitor], members: Sequence[PeerId]
) -> Follow | Lead:
    """Apply the rules in the module docstring.

    Args:
        me: This member, with its own notice.
        visitors: The other members' notices.
        members: The roster, in order of rank.
    """
    ranks = {peer: rank for rank, peer in enumerate(dict.fromkeys([*members, me.peer]))}
    partners = [each for each in visitors if each.peer in ranks and may_meet(me.notice, each)]
    if me.notice.is_shared and not any(me.notice.run in each.notice.ended for each in partners):
        partners = [each for each in partners if not _is_bound_elsewhere(me.notice, each.notice)]
    choosing = [me, *(each for each in partners if each.notice.stage is RunStage.CHOOSING)]
    left = {run for each in choosing for run in each.notice.left}
    ended = {run for each in choosing for run in each.notice.ended}
    closed = ended - {me.notice.run}
    entered = [each for each in partners if each not in choosing and each.notice.run not in closed]

    def preference(visitor: Visitor) -> tuple[bool, bool, int]:
        notice = visitor.notice
        return notice.run != me.notice.run, notice.stage is RunStage.STARTING, ranks[visitor.peer]

    if entered:
        return Follow(min(entered, key=preference))

    def resumes(visitor: Visitor) -> bool:
        # A member that has no partners to return to begins a run that all can enter.
        notice = visitor.notice
        return bool(notice.run) and notice.run not in (ended if notice.is_shared else left)

    def precedence(visitor: Visitor) -> tuple[bool, bool, bool, int]:
        notice = visitor.notice
        must_return = resumes(visitor) and notice.is_shared
        return not must_return, notice.takes_any, not resumes(visitor), ranks[visitor.peer]

    leader = min(choosing, key=precedence)
    return (
        Lead(resumes=resumes(me), followers=len(choosing) - 1) if leader is me else Follow(leader)
    )


def _is_bound_elsewhere(own: RunNotice, other: RunNotice) -> bool:
    is_free = other.stage is RunStage.CHOOSING and not other.is_shared
    return not is_free and other.run != own.run and other.run not in own.left


def may_meet(own: RunNotice, visitor: Visitor) -> bool:
    """Return True if a visitor is online, and could end up in one run with this member."""
    notice = visitor.notice
    if visitor.absent_s is not None:
        return False
    if notice.stage is not RunStage.CHOOSING and (
        len(notice.run) != RUN_BYTES or notice.run in own.left
    ):
        return False
    takes_any = notice.takes_any and notice.stage is RunStage.CHOOSING
    return notice.name == own.name or own.takes_any or takes_any


def is_on_the_way(own: RunNotice, visitor: Visitor) -> bool:
    """Return True if a visitor is about to enter the run that this member is in."""
    notice = visitor.notice
    if not may_meet(own, visitor) or own.run in notice.left:
        return False
    return notice.stage is RunStage.CHOOSING or notice.run == own.run
