"""`p2pnode plot`: the curves of one or many nodes, from the histories in their data directories.

Owns the flags, and size, colors, axes and labels of pictures: with dots of braille in a terminal,
with matplotlib in a file. Each curve has its name and last value at its end, so that it can be told
from others without colors. matplotlib is optional (the extra `plot`), and drawn with a backend that
needs no screen. Works whether or not a daemon runs.

Idea: drawille's two by four dots a character.
"""

from __future__ import annotations

import importlib.util
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import StrEnum
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pnode.cli.options import AsJson, check_writable
from p2pnode.cli.render import Screen, number, percent
from p2pnode.config.loading import data_directory
from p2pnode.errors import ConfigError
from p2pnode.monitoring.history import Curve

if TYPE_CHECKING:
    from rich.text import Text

# characters of the drawing itself
ROWS = 17
COLUMNS_MIN = 24
COLUMNS_MAX = 100
TICK_ROWS = 4  # between two values on the axis
# Steps between these values, times a power of ten.
ROUND = (1.0, 1.5, 2.0, 2.5, 3.0, 4.0, 5.0, 6.0, 8.0)
LABEL_MAX = 26  # characters at a curve's end
SIZE_INCHES = (8.0, 4.5)
DOTS_PER_INCH = 144
# Okabe-Ito: for the color-blind too.
COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#56b4e9", "#e69f00")
SHADES = (
    "bright_blue",
    "bright_red",
    "bright_green",
    "bright_magenta",
    "bright_cyan",
    "bright_yellow",
)
FILES = (".png", ".pdf", ".svg")
# Of a character of braille, by row and column.
_DOTS = ((0x01, 0x08), (0x02, 0x10), (0x04, 0x20), (0x40, 0x80))

Number = Callable[[float], str]


def in_terminal(curves: Sequence[Curve], title: str, axis: str, width: int, *, share: bool) -> Text:
    """Return the curves as text of at most `width` characters a line.

    `share`: values are parts of one.
    """
    from rich.text import Text

    value = percent if share else number
    low, high = _round_range([y for curve in curves for y in curve.y], 1.0 if share else math.inf)
    every = [x for curve in curves for x in curve.x]
    left = min(every)
    right = max(max(every), min(every) + 1e-9)
    margin = max(len(value(low)), len(value(high)))
    names = _labels(curves, low, high, value)
    columns = min(max(width - margin - LABEL_MAX - 4, COLUMNS_MIN), COLUMNS_MAX)
    cells: dict[tuple[int, int], tuple[int, str]] = {}
    for index, curve in enumerate(curves):
        places = [
            (
                (x - left) / (right - left) * (2 * columns - 1),
                (high - y) / (high - low) * (4 * ROWS - 1),
            )
            for x, y in zip(curve.x, curve.y, strict=True)
        ]
        for column, row in _line(places, dotted=curve.alone):
            at = row // 4, column // 2
            cells[at] = (
                cells.get(at, (0, ""))[0] | _DOTS[row % 4][column % 2],
                SHADES[index % len(SHADES)],
            )
    text = Text(f"{title}\n", no_wrap=True, overflow="crop")
    for row in range(ROWS):
        tick = value(high - (high - low) * row / (ROWS - 1)) if row % TICK_ROWS == 0 else ""
        text.append(f"{tick.rjust(margin)} ┤" if tick else f"{'':{margin}} │", "dim")
        for column in range(columns):
            dots, shade = cells.get((row, column), (0, ""))
            text.append(chr(0x2800 + dots) if dots else " ", shade)
        label, shade = names.get(row, ("", ""))
        text.append(f" {label}".rstrip() + "\n", shade)
    ends = f"{_short(left)}{_short(right).rjust(columns - len(_short(left)))}"
    text.append(
        f"{'':{margin}} └{'─' * columns}\n"
        f"{'':{margin}}  {ends}\n"
        f"{'':{margin}}  {axis.center(columns).rstrip()}",
        "dim",
    )
    return text


def _labels(
    curves: Sequence[Curve], low: float, high: float, value: Number
) -> dict[int, tuple[str, str]]:
    """Return name and last value of each curve by row, as near to the curve's end as there is room;
    without room, none.
    """
    found: dict[int, tuple[str, str]] = {}
    for index, curve in enumerate(curves):
        end = round((high - curve.y[-1]) / (high - low) * (ROWS - 1))
        free = [row for row in range(ROWS) if row not in found]
        if free:
            last = value(curve.y[-1])
            name = (
                curve.name
                if len(curve.name) + len(last) < LABEL_MAX
                else curve.name[: LABEL_MAX - len(last) - 2] + "…"
            )
            found[min(free, key=lambda row: abs(row - end))] = (
                f"{name} {last}",
                SHADES[index % len(SHADES)],
            )
    return found


def _line(places: Sequence[tuple[float, float]], *, dotted: bool) -> list[tuple[int, int]]:
    """Return all dots between each place and the next."""
    dots = [(round(places[0][0]), round(places[0][1]))]
    for (x0, y0), (x1, y1) in pairwise(places):
        count = max(1, math.ceil(max(abs(x1 - x0), abs(y1 - y0))))
        dots += [
            (round(x0 + (x1 - x0) * i / count), round(y0 + (y1 - y0) * i / count))
            for i in range(1, count + 1)
        ]
    return [dot for dot in dots if not dotted or dot[0] % 3 == 0]


def _round_range(values: Sequence[float], most: float) -> tuple[float, float]:
    """Return round limits around all of `values`, with round ticks between them.

    Neither limit is above `most`.
    """
    low = min(values)
    high = max(values)
    ticks = ROWS // TICK_ROWS
    power = 10.0 ** math.floor(math.log10(max(high - low, abs(high) * 1e-3, 1e-9) / ticks))
    for step in (base * power for base in (*ROUND, 10.0, 20.0)):
        start = math.floor(low / step + 1e-9) * step
        if start + ticks * step >= high - 1e-9 * step:
            break
    start = min(start, most - ticks * step)
    return start, start + ticks * step


def _short(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 or value == int(value) else f"{value:.1f}"


def check_file(path: Path) -> None:
    """Raise ConfigError when no picture could be drawn to `path`. Called before long work."""
    if importlib.util.find_spec("matplotlib") is None:
        raise ConfigError("a picture needs matplotlib; run: pip install matplotlib")
    if path.suffix.lower() not in FILES:
        raise ConfigError(
            f"a picture is a {', '.join(FILES)}, not {path.name}; choose another name"
        )
    check_writable(path)


@contextmanager
def picture(path: Path, title: str, axis: str) -> Iterator[Any]:
    """Yield axes to draw on, and write the picture to `path` at the end of the block.

    Raises OSError.
    """
    from matplotlib import rcParams
    from matplotlib.figure import Figure  # needs no screen

    rcParams["text.parse_math"] = False  # a name may have dollars in it
    figure = Figure(SIZE_INCHES, DOTS_PER_INCH, layout="constrained")
    axes = figure.subplots()
    axes.set_title(title, loc="left", fontsize=10)
    axes.set_xlabel(axis)
    axes.spines[["top", "right"]].set_visible(False)
    yield axes
    figure.savefig(path)


def to_file(curves: Sequence[Curve], path: Path, title: str, axis: str, *, share: bool) -> None:
    """Draw the curves to `path`. `share`: values go from 0 to 1. Raises OSError."""
    with picture(path, title, axis) as axes:
        nodes = [curve.name for curve in curves if not curve.alone]
        for curve in curves:
            color = COLORS[nodes.index(curve.name.removesuffix(" alone")) % len(COLORS)]
            style = {"linestyle": ":", "linewidth": 1.2} if curve.alone else {"linewidth": 1.8}
            # Legends leave out what begins with "_".
            axes.plot(curve.x, curve.y, color=color, label=f" {curve.name}", **style)
        axes.set_xlim(left=0)
        axes.grid(alpha=0.25)
        if share:
            from matplotlib.ticker import PercentFormatter

            axes.yaxis.set_major_formatter(PercentFormatter(1.0, decimals=0))
        if len(curves) > 1:
            axes.figure.legend(
                frameon=False, loc="outside right upper", fontsize=8, ncols=1 + len(curves) // 25
            )


class Against(StrEnum):
    """Quantity on the horizontal axis."""

    steps = "steps"
    time = "time"
    bytes = "bytes"


def plot(
    directories: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[DIR]...",
            help="Data directories of nodes, or directories of such directories.",
        ),
    ] = None,
    metric: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="What to draw, such as train_loss. [default: the task's metric]"
        ),
    ] = None,
    against: Annotated[Against, typer.Option(help="What to draw it against.")] = Against.steps,
    out: Annotated[
        Path | None, typer.Option("-o", "--out", metavar="FILE.png", help="Draw into a file.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Draw how nodes have learned: in the terminal, or into a file."""
    from p2pnode.monitoring.history import AXES, curves, with_history

    screen = Screen(as_json)
    if out is not None:
        check_file(out)
    name, made = curves(with_history(directories or [data_directory(None)]), metric, against)
    share = "accuracy" in name or name == "learning"
    title = name.replace("_", " ")
    axis = AXES[against]
    if out is not None:
        to_file(made, out, title, axis, share=share)
    if as_json:
        rows = [{"name": one.name, "alone": one.alone, "x": one.x, "y": one.y} for one in made]
        screen.document(
            {"metric": name, "against": axis, "curves": rows, "file": str(out) if out else None}
        )
    elif out is not None:
        screen.message(f"wrote {out}")
    else:
        console = screen.console()
        console.print(in_terminal(made, title, axis, console.width, share=share))
