"""The `p2pnode plot` command, which draws learning curves from nodes' histories.

A terminal plot uses braille characters, two by four dots each, as drawille does. Each curve is
labeled at its end, so colors are optional. Image files need matplotlib (the `plot` extra).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.options import AsJson, ConfigFile, DataDirs, check_writable, node_directory
from p2pnode.cli.render import Screen, number, percent
from p2pnode.figures import COLORS, check_image, figure_axes
from p2pnode.monitoring.curves import AXIS_LABELS, Curve, XAxis, curves, with_history

if TYPE_CHECKING:
    from rich.text import Text

# Size of the plot area, in characters.
ROWS = 17
COLUMNS_MIN = 24
COLUMNS_MAX = 100
TICK_ROWS = 4  # Between two labels on the y axis.
# Allowed distances between ticks, times a power of ten.
TICK_STEPS = (1.0, 1.5, 2.0, 2.5, 3.0, 4.0, 5.0, 6.0, 8.0)
LABEL_MAX = 26  # Characters.
TERMINAL_COLORS = (
    "bright_blue",
    "bright_red",
    "bright_green",
    "bright_magenta",
    "bright_cyan",
    "bright_yellow",
)
# The bit of each dot in a braille character, by row and column.
_DOTS = ((0x01, 0x08), (0x02, 0x10), (0x04, 0x20), (0x40, 0x80))

Formatter = Callable[[float], str]


def in_terminal(curves: Sequence[Curve], title: str, axis: str, width: int, *, share: bool) -> Text:
    """Draw curves in at most `width` columns. If `share` is True, values are shown in percent."""
    from rich.text import Text

    format_value = percent if share else number
    low, high = _round_range([y for curve in curves for y in curve.y], 1.0 if share else math.inf)
    xs = [x for curve in curves for x in curve.x]
    left = min(xs)
    right = max(max(xs), min(xs) + 1e-9)
    margin = max(len(format_value(low)), len(format_value(high)))
    names = _labels(curves, low, high, format_value)
    columns = min(max(width - margin - LABEL_MAX - 4, COLUMNS_MIN), COLUMNS_MAX)
    cells = _rasterize(curves, columns, x_range=(left, right), y_range=(low, high))
    text = Text(f"{title}\n", no_wrap=True, overflow="crop")
    for row in range(ROWS):
        tick = format_value(high - (high - low) * row / (ROWS - 1)) if row % TICK_ROWS == 0 else ""
        text.append(f"{tick.rjust(margin)} ┤" if tick else f"{'':{margin}} │", "dim")
        for column in range(columns):
            dots, color = cells.get((row, column), (0, ""))
            text.append(chr(0x2800 + dots) if dots else " ", color)
        label, color = names.get(row, ("", ""))
        text.append(f" {label}".rstrip() + "\n", color)
    ends = f"{_short(left)}{_short(right).rjust(columns - len(_short(left)))}"
    text.append(
        f"{'':{margin}} └{'─' * columns}\n"
        f"{'':{margin}}  {ends}\n"
        f"{'':{margin}}  {axis.center(columns).rstrip()}",
        "dim",
    )
    return text


def _rasterize(
    curves: Sequence[Curve],
    columns: int,
    *,
    x_range: tuple[float, float],
    y_range: tuple[float, float],
) -> dict[tuple[int, int], tuple[int, str]]:
    """Return the braille dots and the color of each used character cell, by row and column."""
    left, right = x_range
    low, high = y_range
    x_scale = (2 * columns - 1) / (right - left)
    y_scale = (4 * ROWS - 1) / (high - low)
    cells: dict[tuple[int, int], tuple[int, str]] = {}
    for index, curve in enumerate(curves):
        color = TERMINAL_COLORS[index % len(TERMINAL_COLORS)]
        points = [
            ((x - left) * x_scale, (high - y) * y_scale)
            for x, y in zip(curve.x, curve.y, strict=True)
        ]
        for dot_x, dot_y in _line(points, dotted=curve.alone):
            cell = dot_y // 4, dot_x // 2
            dots, _ = cells.get(cell, (0, ""))
            cells[cell] = dots | _DOTS[dot_y % 4][dot_x % 2], color
    return cells


def _labels(
    curves: Sequence[Curve], low: float, high: float, format_value: Formatter
) -> dict[int, tuple[str, str]]:
    """Place each curve's label and color in the free row nearest to its end, while rows last."""
    labels: dict[int, tuple[str, str]] = {}
    for index, curve in enumerate(curves):
        end = round((high - curve.y[-1]) / (high - low) * (ROWS - 1))
        free = [row for row in range(ROWS) if row not in labels]
        if free:
            last = format_value(curve.y[-1])
            name = curve.name
            if len(name) + len(last) >= LABEL_MAX:
                name = name[: LABEL_MAX - len(last) - 2] + "…"
            labels[min(free, key=lambda row: abs(row - end))] = (
                f"{name} {last}",
                TERMINAL_COLORS[index % len(TERMINAL_COLORS)],
            )
    return labels


def _line(points: Sequence[tuple[float, float]], *, dotted: bool) -> list[tuple[int, int]]:
    """Return all dots between each point and the next."""
    dots = [(round(points[0][0]), round(points[0][1]))]
    for (x0, y0), (x1, y1) in pairwise(points):
        count = max(1, math.ceil(max(abs(x1 - x0), abs(y1 - y0))))
        dots += [
            (round(x0 + (x1 - x0) * i / count), round(y0 + (y1 - y0) * i / count))
            for i in range(1, count + 1)
        ]
    return [dot for dot in dots if not dotted or dot[0] % 3 == 0]


def _round_range(values: Sequence[float], ceiling: float) -> tuple[float, float]:
    """Return round limits around all of `values`, with round ticks between them.

    Neither limit is above `ceiling`.
    """
    low = min(values)
    high = max(values)
    ticks = ROWS // TICK_ROWS
    power = 10.0 ** math.floor(math.log10(max(high - low, abs(high) * 1e-3, 1e-9) / ticks))
    for step in (base * power for base in (*TICK_STEPS, 10.0, 20.0)):
        start = math.floor(low / step + 1e-9) * step
        if start + ticks * step >= high - 1e-9 * step:
            break
    start = min(start, ceiling - ticks * step)
    return start, start + ticks * step


def _short(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 or value == int(value) else f"{value:.1f}"


def check_file(path: Path) -> None:
    """Raise `ConfigError` if no image can be written to `path`. Call this before long work."""
    check_image(path)
    check_writable(path)


def to_file(curves: Sequence[Curve], path: Path, title: str, axis: str, *, share: bool) -> None:
    """Draw the curves to `path`. `share`: values go from 0 to 1. Raises OSError."""
    with figure_axes(path, title, axis) as axes:
        nodes = [curve.name for curve in curves if not curve.alone]
        for curve in curves:
            color = COLORS[nodes.index(curve.name.removesuffix(" alone")) % len(COLORS)]
            style = {"linestyle": ":", "linewidth": 1.2} if curve.alone else {"linewidth": 1.8}
            # The space keeps matplotlib from hiding a label that starts with "_".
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


def plot(
    directories: DataDirs = None,
    config: ConfigFile = None,
    metric: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="Metric to plot, such as train_loss. [default: the task's metric]"
        ),
    ] = None,
    against: Annotated[
        XAxis, typer.Option(help="Quantity on the x axis: steps, plan, time or bytes.")
    ] = XAxis.STEPS,
    out: Annotated[
        Path | None,
        typer.Option(
            "-o",
            "--out",
            metavar="FILE.png",
            help="Write a PNG, PDF or SVG file. Needs matplotlib.",
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Plot learning curves in the terminal or to a file.

    Shows the latest run of each node. For another run, pass its directory as --data-dir.
    """
    screen = Screen(as_json)
    if out is not None:
        check_file(out)
    name, node_curves = curves(
        with_history(directories or [node_directory(file=config)]), metric, against
    )
    is_fraction = all(0 <= y <= 1 for curve in node_curves for y in curve.y)
    share = is_fraction and ("accuracy" in name or name == "learning")
    title = name.replace("_", " ")
    axis = AXIS_LABELS[against]
    if out is not None:
        to_file(node_curves, out, title, axis, share=share)
    if as_json:
        rows = [
            {"name": curve.name, "alone": curve.alone, "x": curve.x, "y": curve.y}
            for curve in node_curves
        ]
        screen.document(
            {"metric": name, "against": axis, "curves": rows, "file": str(out) if out else None}
        )
    elif out is not None:
        screen.message(f"wrote {out}")
    else:
        console = screen.console()
        console.print(in_terminal(node_curves, title, axis, console.width, share=share))
