"""Links to *visitors*: members of the swarm that are not in this node's run.

Such a link carries only the roster, contacts and each side's `RunNotice`. No learning mode ever
sees it, so no update crosses runs, while admissions and bans do. It is kept while either side is on
its way into a run. Between two members that are training, it is closed like any other idle link.
A training node without a free link keeps only the visitors that are entering its run.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

from p2pnode.protocols.api.links import Link, LinkState
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.wire.identity import PeerId, display_name
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.messages import RunNotice, RunStage

NOTICE_INTERVAL_S = 10.0  # Repeated notices show that a link is alive.
SILENCE_S_MAX = 60.0  # A notice may wait behind initial weights on a slow link.
REMEMBERED_S = 90.0  # Longer than the wait between two dials, `Limits.redial_s_max`.


@dataclass(frozen=True, slots=True, kw_only=True)
class Visitor:
    """A member outside of this node's run.

    Attributes:
        schema: The schema digest of its model, if it is training.
        absent_s: The time since its link was closed, or None while it is connected.
    """

    peer: PeerId
    notice: RunNotice
    schema: bytes = b""
    absent_s: float | None = None

    @property
    def name(self) -> str:
        """The name that the member has chosen, or the end of its id."""
        return display_name(self.notice.member, self.peer)


class Visits:
    """Exchanges notices with visitors. `links` is the core's live table, and is only read.

    Attributes:
        deadline: When the notice is to be repeated.
    """

    def __init__(self, notice: RunNotice, links: Mapping[PeerId, Link], limits: Limits) -> None:
        self.deadline = math.inf
        self._notice = notice
        self._links = links
        self._limits = limits
        self._absent: dict[PeerId, tuple[Visitor, float]] = {}  # With the time of their leaving.

    def on_member(self, link: Link, turn: Turn) -> None:
        """Send the notice to a visitor that has turned out to be a member."""
        turn.send(link.peer, self._notice)
        self.deadline = min(self.deadline, turn.now + NOTICE_INTERVAL_S)

    def on_down(self, link: Link, now: float) -> None:
        """Remember the last notice on a link, unless the peer has entered this run since."""
        if (visitor := _visitor_at(link)) is not None:
            remember(self._absent, link.peer, (visitor, now), self._limits.links_max)
        elif link.handshake.is_member:
            self._absent.pop(link.peer, None)

    def announce(self, notice: RunNotice, turn: Turn) -> None:
        """Send all visitors a notice, which replaces the previous one."""
        self._notice = notice
        self.deadline = math.inf
        for link in self._links.values():
            handshake = link.handshake
            if handshake.visitor_hello and handshake.is_member and link.state is LinkState.OPEN:
                self.on_member(link, turn)

    def tick(self, turn: Turn) -> None:
        """Repeat the notice if that is due."""
        if turn.now >= self.deadline:
            self.announce(self._notice, turn)

    def is_kept(self, link: Link) -> bool:
        """Return True for a visitor's link while either side is on its way into a run."""
        visitor = _visitor_at(link)
        if visitor is None:
            return False
        limits = self._limits
        is_full = len(self._links) >= limits.links_max - limits.active_view_min
        is_training = self._notice.stage is RunStage.TRAINING
        if is_full and is_training and visitor.notice.run != self._notice.run:
            return False  # It would lock out the members of this run.
        return min(visitor.notice.stage, self._notice.stage) < RunStage.TRAINING

    def visitors(self, now: float) -> tuple[Visitor, ...]:
        """Return the visitors that are connected, or were a moment ago."""
        found = {
            peer: replace(visitor, absent_s=now - left_at)
            for peer, (visitor, left_at) in self._absent.items()
            if now - left_at < REMEMBERED_S
        }
        for peer, link in self._links.items():
            if (visitor := _visitor_at(link)) is not None:
                found[peer] = visitor
            elif link.handshake.is_member and link.handshake.visitor_hello is None:
                found.pop(peer, None)
        return tuple(found.values())


def _visitor_at(link: Link) -> Visitor | None:
    hello = link.handshake.visitor_hello
    notice = link.handshake.run_notice
    if hello is None or notice is None or not link.handshake.is_member:
        return None
    return Visitor(peer=link.peer, notice=notice, schema=hello.schema)
