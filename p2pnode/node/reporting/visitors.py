"""Describe the members outside of a node's run."""

from collections.abc import Iterable

from p2pnode.notices import printable
from p2pnode.protocols.membership.run_choice import is_on_the_way
from p2pnode.protocols.membership.visits import Visitor
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.messages import RunNotice, RunStage
from p2pnode.protocols.wire.quoting import quote
from p2pnode.status.node import VisitorStatus


def collect_visitors(own: RunNotice, visitors: Iterable[Visitor]) -> tuple[VisitorStatus, ...]:
    """Return the visitors that are not coming to the run in `own`."""
    return tuple(
        VisitorStatus(
            id=peer_text(visitor.peer),
            name=printable(visitor.name),
            run=printable(visitor.notice.name),
            text=describe_visitor(own, visitor),
            is_split=_is_split(own, visitor.notice),
        )
        for visitor in sorted(visitors, key=lambda visitor: visitor.name)
        if _is_elsewhere(own, visitor)
    )


def describe_visitor(own: RunNotice, visitor: Visitor) -> str:
    """Describe where a member is, if it is not coming to this member's run."""
    notice = visitor.notice
    verb = "waits for" if notice.stage is RunStage.CHOOSING else "is in"
    if own.run in notice.left and own.run not in notice.ended:
        return f"{quote(visitor.name)} has left this run, and {verb} another"
    if notice.run in own.left:
        run = "a run that you have finished"
    elif notice.run in own.rollback.replaces:
        run = "a run that was rolled back"
    elif notice.name == own.name:
        run = "another run"
    else:
        run = f"the run {notice.name!r}" if notice.name else "a run without a name"
    return f"{quote(visitor.name)} {verb} {run}"


def _is_elsewhere(own: RunNotice, visitor: Visitor) -> bool:
    # Members that train keep no link across runs, so only their absence is normal.
    is_online = visitor.absent_s is None or visitor.notice.stage is RunStage.TRAINING
    return is_online and visitor.notice.run != own.run and not is_on_the_way(own, visitor)


def _is_split(own: RunNotice, other: RunNotice) -> bool:
    has_moved_on = _has_left(own, other.run) or _has_left(other, own.run)
    return other.stage is RunStage.TRAINING and other.name == own.name and not has_moved_on


def _has_left(notice: RunNotice, run: bytes) -> bool:
    return run in notice.left or run in notice.rollback.replaces
