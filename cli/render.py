"""Print a command's output as JSON, as a rich table on a terminal, or as plain columns.

The result goes to stdout, and everything else to stderr. Rich decides about color, so `NO_COLOR`
and `TERM=dumb` are honored, and only a terminal gets animations (clig.dev).
"""

import json
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import IntEnum
from typing import TYPE_CHECKING, Any, TextIO

from p2pnode.config.units import format_duration, format_size

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table


class ExitStatus(IntEnum):
    """The exit statuses of all commands, as documented in docs/reference/cli.md.

    Scripts depend on these numbers. Typer also uses 2 for a wrong flag, and shells use 130 for
    Ctrl-C.
    """

    OK = 0
    FAILED = 1  # The command ran, but did not achieve its goal.
    BAD_INPUT = 2
    NOT_RUNNING = 3
    TIMED_OUT = 4  # A daemon did not answer or stop in time.
    INTERRUPTED = 130


Document = dict[str, Any]  # A JSON object.
UNKNOWN = "-"  # Shown for a missing value.
# Interval between progress lines when the output is not a terminal.
PROGRESS_S = 30.0


@dataclass(frozen=True, slots=True)
class Screen:
    """Streams for a command's result and messages.

    With `as_json`, stdout gets one JSON document and nothing else.
    """

    as_json: bool = False
    stdout: TextIO = field(default_factory=lambda: sys.stdout)
    stderr: TextIO = field(default_factory=lambda: sys.stderr)

    def message(self, text: str) -> None:
        """Print a line to stderr."""
        print(text, file=self.stderr, flush=True)

    @contextmanager
    def newline_on_interrupt(self) -> Iterator[None]:
        """End the line on which a terminal has echoed `^C`."""
        try:
            yield
        except KeyboardInterrupt:
            if self.stderr.isatty():
                self.message("")
            raise

    def document(self, document: Mapping[str, Any]) -> None:
        """Print the result as JSON. Infinities and NaN become null."""
        finite = json.loads(json.dumps(document), parse_constant=lambda _: None)
        self.text(json.dumps(finite, ensure_ascii=False))

    def text(self, text: str) -> None:
        print(text, file=self.stdout, flush=True)

    def answer(self, document: Mapping[str, Any], text: str = "", message: str = "") -> None:
        """Print `document` if `as_json` is set, else `text` to stdout and `message` to stderr."""
        if self.as_json:
            self.document(document)
            return
        if text:
            self.text(text)
        if message:
            self.message(message)

    @property
    def live_stream(self) -> TextIO:
        """The stream for live output: stdout, unless it is reserved for JSON."""
        return self.stderr if self.as_json else self.stdout

    def console(self) -> Console:
        """Make a rich console on `live_stream`."""
        from rich.console import Console

        return Console(file=self.live_stream, highlight=False)

    @property
    def animated(self) -> bool:
        """True if the output is a terminal that can redraw a live table."""
        return self.live_stream.isatty() and not self.console().is_dumb_terminal

    def show_table(self, columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
        """Print a table: by rich on a terminal, as aligned plain columns elsewhere."""
        if self.animated:
            self.console().print(table(columns, rows))
        else:
            print("\n".join(plain(columns, rows)), file=self.live_stream, flush=True)


def progress_lines(screen: Screen, describe: Callable[[float], str]) -> Callable[[float], None]:
    """Make a progress callback for streams that can't show a bar.

    It prints `describe(done)` every `PROGRESS_S` seconds at most, and only after progress.
    """
    last = time.monotonic()
    printed = describe(0)

    def report(done: float) -> None:
        nonlocal last, printed
        if time.monotonic() - last >= PROGRESS_S and (text := describe(done)) != printed:
            last = time.monotonic()
            printed = text
            screen.message(text)

    return report


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> Table:
    """Return a rich table. The first column is left-aligned, and the others are right-aligned."""
    from rich.box import SIMPLE_HEAD
    from rich.table import Table
    from rich.text import Text

    result = Table(box=SIMPLE_HEAD, pad_edge=False)
    # Text: the name of a metric or a peer must not be read as markup.
    for index, column in enumerate(columns):
        result.add_column(Text(column), justify="right" if index else "left", overflow="fold")
    for row in rows:
        result.add_row(*(Text(cell) for cell in row))
    return result


def plain(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    """Return the table as lines of aligned text."""
    grid = [columns, *rows]
    widths = [max(map(len, column)) for column in zip(*grid, strict=False)]
    return [
        "  ".join(
            [row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:], strict=False)]
        ).rstrip()
        for row in grid
    ]


def size(count: float | None) -> str:
    """Format bytes in decimal units: 1234567 is `1.23 MB`."""
    return UNKNOWN if count is None else format_size(count)


def percent(part: float | None) -> str:
    """Format a fraction: 0.934 is `93.4 %`."""
    return UNKNOWN if part is None else f"{100 * part:.1f} %"


def number(value: float | None, digits: int = 3) -> str:
    return UNKNOWN if value is None else f"{value:.{digits}f}"


def count(value: int | None) -> str:
    """Format an integer with thousands separators."""
    return UNKNOWN if value is None else f"{value:,}"


def counted(value: int, noun: str) -> str:
    """Format a count with its noun: `1 merge`, `2 merges`. `noun`: the singular."""
    return f"{count(value)} {noun}{'' if value == 1 else 's'}"


def duration(seconds: float | None) -> str:
    """Format seconds: 3725 is `1 h 2 min`."""
    return UNKNOWN if seconds is None else format_duration(seconds)
