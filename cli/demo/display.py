"""Show the demo's progress, and its final comparison of training alone and together."""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from p2pnode.cli.demo.nodes import DemoNode, Team
from p2pnode.cli.demo.targets import TASK, DemoTarget, TargetProgress
from p2pnode.cli.render import UNKNOWN, Screen, count, number, percent, size, table

if TYPE_CHECKING:
    from rich.table import Table

BAR_WIDTH = 24
LINES_EVERY_S = 5.0  # Often enough to show progress, and rarely enough for a log.
DIGEST_SHOWN = 8  # Enough hex digits to see that two digests are equal.
# For each column, a status field and its formatter.
FIGURES: Mapping[str, tuple[str, Callable[[Any], str]]] = {
    "state": ("state", lambda state: state or "starting"),
    "peers": ("peers", count),
    "steps": ("steps", count),
    "updates": ("ledger_entries", count),
    "sent": ("bytes_sent", size),
    "loss": ("test_loss", number),
    "accuracy": ("test_accuracy", percent),
    "alone": ("alone_accuracy", percent),
    "together": ("test_accuracy", percent),
    "weights": ("state_digest", lambda digest: (digest or UNKNOWN)[:DIGEST_SHOWN]),
}
COLUMNS = ("state", "peers", "steps", "updates", "loss", "accuracy", "weights")
COMPARISON_COLUMNS = ("steps", "alone", "together", "sent")


def cells(columns: Sequence[str], node: DemoNode) -> tuple[str, ...]:
    """Return a node's formatted value for each of `columns`."""
    return tuple(
        formatter(node.figure(key)) for key, formatter in (FIGURES[column] for column in columns)
    )


@contextlib.contextmanager
def progress_display(
    screen: Screen, team: Team, target: DemoTarget
) -> Iterator[Callable[[float], None]]:
    """Yield a function that takes the elapsed seconds and shows the progress.

    A terminal gets a live table and a progress bar. Other streams get a line every `LINES_EVERY_S`.
    """
    goal = f"learn {TASK} in sparse mode; target: {percent(target.accuracy)} accuracy"
    print(f"{len(team)} nodes {goal}", file=screen.live_stream, flush=True)
    if not screen.animated:
        yield _line_printer(screen, team, target)
        return

    from rich.console import Group
    from rich.live import Live

    with Live(
        console=screen.console(), auto_refresh=False, redirect_stdout=False, redirect_stderr=False
    ) as live:

        def redraw(seconds: float) -> None:
            nodes = table(("node", *COLUMNS), _rows(team, COLUMNS))
            live.update(Group(nodes, _progress_bar(_progress(team, target), seconds)), refresh=True)

        yield redraw


def show_comparison(screen: Screen, team: Team) -> None:
    """Print each node's accuracy alone and together, if all nodes have measured both.

    Both values come from one evaluation. Before it, the node trains a private copy of the initial
    model on its own data, until that copy has taken as many steps as the node.
    """
    if any(node.figure("alone_accuracy") is None for node in team):
        return
    print(
        "\nTest accuracy (each node took as many steps alone as together):", file=screen.live_stream
    )
    screen.show_table(("node", *COMPARISON_COLUMNS), _rows(team, COMPARISON_COLUMNS))


def _rows(team: Team, columns: Sequence[str]) -> list[tuple[str, ...]]:
    return [(node.config.name, *cells(columns, node)) for node in team]


def _progress(team: Team, target: DemoTarget) -> TargetProgress:
    started = sum(node.figure("test_loss") is not None for node in team)
    if started < len(team):
        return TargetProgress(f"starting: {started} of {len(team)} nodes are ready", fraction=None)
    if target.reached(team):
        return TargetProgress("done", fraction=1.0)
    return target.progress(team)


def _progress_bar(progress: TargetProgress, seconds: float) -> Table:
    from rich.progress_bar import ProgressBar
    from rich.table import Table

    bar = ProgressBar(
        total=1.0,
        completed=progress.fraction or 0.0,
        pulse=progress.fraction is None,
        width=BAR_WIDTH,
    )
    line = Table.grid(padding=(0, 2))
    line.add_row(bar, f"{seconds:.0f} s", progress.description)
    return line


def _line_printer(screen: Screen, team: Team, target: DemoTarget) -> Callable[[float], None]:
    due_s = LINES_EVERY_S

    def print_line(seconds: float) -> None:
        nonlocal due_s
        if seconds >= due_s:
            due_s = seconds + LINES_EVERY_S
            description = _progress(team, target).description
            print(f"{seconds:4.0f} s  {description}", file=screen.live_stream, flush=True)

    return print_line
