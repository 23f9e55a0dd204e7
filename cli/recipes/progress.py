"""Show the progress of a command that trains in a swarm, and what its members are doing.

Everything goes to stderr. A terminal gets a live display, and any other stream gets a plain line
now and then. Rich decides about color, so `NO_COLOR` and `TERM=dumb` are honored.
"""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress

from p2pnode.cli.render import PROGRESS_S, Screen
from p2pnode.errors import ControlError, NotRunning
from p2pnode.notices import printable
from p2pnode.protocols.api.events import Activity
from p2pnode.status.node import MemberStatus, NodeStatus

MEMBERS_INTERVAL_S = 2.0  # Between two requests for the node's status.
MEMBERS_SHOWN_MAX = 8
ACTIVITY_LABELS = {
    Activity.TRAINING: "training",
    Activity.FINISHED: "finished",
    Activity.EVALUATING: "evaluating",
    Activity.SATISFIED: "finished",
}


@contextmanager
def progress_display(
    screen: Screen,
    fetch_members: Callable[[], Sequence[MemberStatus]],
    *,
    clock: Callable[[], float] = time.monotonic,
) -> Iterator[Callable[[str], None]]:
    """Yield a function that shows the state of training, and is cheap enough for every step.

    Inside the block, print with `notify`; a `Screen` would write into the display.

    Args:
        screen: The command's streams.
        fetch_members: Returns `NodeStatus.members`, whose first member is this node.
        clock: Returns the time in seconds.
    """
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    console = Console(file=screen.stderr, highlight=False)
    live = Live(console=console, transient=True, redirect_stdout=False)
    members = ""
    fetched_at = -math.inf
    printed_at = -math.inf

    def show(note: str) -> None:
        nonlocal members, fetched_at, printed_at
        now = clock()
        previous_members = members
        if now - fetched_at >= MEMBERS_INTERVAL_S:
            fetched_at = now
            with suppress(ControlError, NotRunning, TimeoutError):  # The swarm reports these.
                members = describe_members(fetch_members())
        if live.is_started:
            # A peer's name must not be read as markup.
            live.update(Text.assemble(("training", "bold"), f" {note}\n{members}"))
        elif members != previous_members or now - printed_at >= PROGRESS_S:
            printed_at = now
            screen.message("; ".join(filter(None, (f"training: {note}", members))))

    is_animated = screen.stderr.isatty() and not console.is_dumb_terminal
    with live if is_animated else nullcontext():
        yield show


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
