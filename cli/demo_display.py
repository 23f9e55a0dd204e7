"""Show the demo's nodes: as a live table on a terminal, and as periodic lines elsewhere."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from p2pnode.cli.demo_nodes import DemoNode, Team
from p2pnode.cli.render import UNKNOWN, Screen, count, number, percent, size, table

LINES_EVERY_S = 5.0  # Often enough to show progress, and rarely enough for a log.
DIGEST_SHOWN = 8  # Enough hex digits to see that two digests are equal.
# For each column, a status field and its formatter.
FIGURES: Mapping[str, tuple[str, Callable[[Any], str]]] = {
    "state": ("state", lambda state: state or "starting"),
    "peers": ("peers", count),
    "age": ("age", count),
    "merges": ("merges", count),
    "updates": ("ledger_entries", count),
    "gradients": ("ledger_entries", count),
    "bytes each": ("bytes_per_gradient", partial(number, digits=2)),
    "sent": ("bytes_sent", size),
    "received": ("bytes_received", size),
    "test loss": ("test_loss", number),
    "test accuracy": ("test_accuracy", percent),
    "alone": ("alone_accuracy", percent),
    "bits": ("state_digest", lambda digest: (digest or UNKNOWN)[:DIGEST_SHOWN]),
}


def cells(columns: Sequence[str], node: DemoNode) -> tuple[str, ...]:
    """Return a node's formatted value for each of `columns`."""
    return tuple(
        formatter(node.figure(key)) for key, formatter in (FIGURES[column] for column in columns)
    )


@contextlib.contextmanager
def status_display(
    screen: Screen, headline: str, columns: Sequence[str]
) -> Iterator[Callable[[Team, float, bool], None]]:
    """Yield a function that shows the nodes. It takes `(team, seconds, last)`.

    On a terminal it redraws a table. Elsewhere it prints lines, every `LINES_EVERY_S` and at the
    end.
    """
    due = LINES_EVERY_S

    def redraw(team: Team, seconds: float, last: bool) -> None:
        rows = [(node.config.name, *cells(columns, node)) for node in team]
        live.update(table(("node", *columns), rows, f"{headline}  {seconds:.0f} s"), refresh=True)

    def print_lines(team: Team, seconds: float, last: bool) -> None:
        nonlocal due
        if seconds < due and not last:
            return
        due = seconds + LINES_EVERY_S
        lines = []
        for node in team:
            state, *figures = cells(columns, node)
            if node.status is not None:
                summary = ", ".join(
                    f"{column} {cell}" for column, cell in zip(columns[1:], figures, strict=True)
                )
                lines.append(f"{node.config.name}: {state}, {summary}")
        if waiting := len(team) - len(lines):
            lines.append(f"{waiting} nodes are starting")
        for text in lines:
            print(f"{seconds:4.0f} s  {text}", file=screen.live_stream, flush=True)

    if screen.animated:
        from rich.live import Live

        with Live(
            console=screen.console(),
            auto_refresh=False,
            redirect_stdout=False,
            redirect_stderr=False,
        ) as live:
            yield redraw
    else:
        print(headline, file=screen.live_stream, flush=True)
        yield print_lines
