"""Show the progress of a command that trains in a swarm, and what its members are doing.

Everything goes to stderr. A terminal gets a live display, and any other stream gets a plain line
now and then. Rich decides about color, so `NO_COLOR` and `TERM=dumb` are honored.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Self

from p2pnode.cli.render import PROGRESS_S, Screen
from p2pnode.errors import ControlError, NotRunning
from p2pnode.notices import printable
from p2pnode.protocols.api.events import Activity
from p2pnode.status.node import MemberStatus, NodeStatus

if TYPE_CHECKING:  # Importing rich would slow down the start of every command.
    from rich.console import RenderableType
    from rich.live import Live

MEMBERS_INTERVAL_S = 2.0  # Between two requests for the node's status.
REDRAW_INTERVAL_S = 0.25
MEMBERS_SHOWN_MAX = 8
ACTIVITY_LABELS = {
    Activity.TRAINING: "training",
    Activity.FINISHED: "finished",
    Activity.EVALUATING: "evaluating",
    Activity.SATISFIED: "finished",
}


class ProgressDisplay:
    """A progress display, which is visible inside a `with` block.

    Inside that block, print with `notify`; a `Screen` would write into the display.

    Args:
        screen: The command's streams.
        members: Returns `NodeStatus.members`, whose first member is this node.
        clock: Returns the time in seconds.

    Example:
        ::

            with ProgressDisplay(screen, lambda: swarm.status().members) as progress:
                for number in range(rounds):
                    ...
                    progress.update(f"round {number}")
    """

    def __init__(
        self,
        screen: Screen,
        members: Callable[[], Sequence[MemberStatus]],
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        from rich.console import Console

        self._screen = screen
        self._fetch_members = members
        self._clock = clock
        self._console = Console(file=screen.stderr, highlight=False)
        self._live: Live | None = None
        self._members = ""
        self._members_at = -math.inf
        self._shown_at = -math.inf
        self._shown_members = ""
        self._shown_line = ""

    def __enter__(self) -> Self:
        from rich.live import Live

        if self._screen.stderr.isatty() and not self._console.is_dumb_terminal:
            self._live = Live(
                console=self._console, auto_refresh=False, transient=True, redirect_stdout=False
            )
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()
            self._live = None

    def update(self, note: str) -> None:
        """Report the current state. This is cheap enough to call after every step.

        Args:
            note: The state of training, such as the latest validation loss.
        """
        now = self._clock()
        if now - self._members_at >= MEMBERS_INTERVAL_S:
            self._members_at = now
            with suppress(ControlError, NotRunning, TimeoutError):  # The swarm reports these.
                self._members = describe_members(self._fetch_members())
        interval_s = PROGRESS_S if self._live is None else REDRAW_INTERVAL_S
        if self._members == self._shown_members and now - self._shown_at < interval_s:
            return
        self._shown_members = self._members
        self._shown_at = now
        if self._live is not None:
            self._live.update(self._render(note), refresh=True)
            return
        line = "; ".join(filter(None, (f"training: {note}", self._members)))
        if line != self._shown_line:
            self._shown_line = line
            self._screen.message(line)

    def _render(self, note: str) -> RenderableType:
        from rich.text import Text

        # A peer's name must not be read as markup.
        return Text.assemble(("training", "bold"), f" {note}\n{self._members}")


def reachable_members(status: NodeStatus) -> Sequence[MemberStatus]:
    """Return the members to show."""
    return [member for member in status.members if not member.is_absent]


def describe_members(members: Sequence[MemberStatus]) -> str:
    """Return a text like "with Ann (finished), Bob (training)". The first member is this node."""
    others = sorted(members[1:], key=lambda member: (member.name, member.id))
    if not others:
        return "no reports from other members"
    labels = [_describe_member(member) for member in others[:MEMBERS_SHOWN_MAX]]
    omitted = len(others) - len(labels)
    return printable(f"with {', '.join(labels)}" + (f" and {omitted} more" if omitted else ""))


def _describe_member(member: MemberStatus) -> str:
    if member.activity is None:
        return member.name
    return f"{member.name} ({ACTIVITY_LABELS[member.activity]})"
