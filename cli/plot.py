"""The `p2pnode plot` command, which draws learning curves from nodes' histories.

plotille draws in the terminal. Each curve ends in its letter from the legend, so colors are
optional. Image files need matplotlib (the `plot` extra).
"""

from collections.abc import Sequence
from itertools import cycle
from pathlib import Path
from string import ascii_uppercase
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.options import AsJson, ConfigFile, DataDirs, check_writable, node_directory
from p2pnode.cli.render import Screen, percent
from p2pnode.figures import COLORS, check_image, figure_axes
from p2pnode.monitoring.curves import AXIS_LABELS, Curve, XAxis, curves, with_history
from p2pnode.notices import printable

if TYPE_CHECKING:
    from rich.text import Text

# Size of the plot area, in characters.
ROWS = 17
COLUMNS_MIN = 24
COLUMNS_MAX = 100
AXES_COLUMNS = 22  # Taken by the labels of the ticks, to the left and right of that area.
SPAN_MIN = 0.01  # Of the y axis, relative to its highest value.
TERMINAL_COLORS = (
    "bright_blue",
    "bright_red",
    "bright_green",
    "bright_magenta",
    "bright_cyan",
    "bright_yellow",
)


def in_terminal(curves: Sequence[Curve], title: str, axis: str, width: int, *, share: bool) -> Text:
    """Draw curves in at most `width` columns. If `share` is True, values are shown in percent."""
    import plotille
    from rich.text import Text

    format_value = percent if share else "{:.4g}".format
    figure = plotille.Figure()
    figure.width = min(max(width - AXES_COLUMNS - len(axis), COLUMNS_MIN), COLUMNS_MAX)
    figure.height = ROWS
    figure.origin = False
    figure.x_label = axis
    figure.set_x_limits(min_=min(x for curve in curves for x in curve.x))
    figure.x_ticks_fkt = lambda x, _: _short(x)
    # A row is labeled with its middle, and the extremes lie in the middle of the outer rows.
    low = min(y for curve in curves for y in curve.y)
    high = max(y for curve in curves for y in curve.y)
    row_height = max(high - low, SPAN_MIN * (abs(high) or 1.0)) / (ROWS - 1)
    figure.set_y_limits(high - (ROWS - 0.5) * row_height, high + row_height / 2)
    figure.y_ticks_fkt = lambda y, _: format_value(y + row_height / 2) if y < high else ""
    for curve, color, letter in zip(curves, cycle(TERMINAL_COLORS), cycle(ascii_uppercase)):
        label = f"{letter}: {printable(curve.name)} {format_value(curve.y[-1])}"
        draw = figure.scatter if curve.alone else figure.plot
        draw(curve.x, curve.y, lc=color, label=label)
        figure.text(curve.x[-1:], curve.y[-1:], [letter], lc=color)
    _y_label, drawing = figure.show(legend=True).split("\n", maxsplit=1)
    return Text.from_ansi(f"{title}\n{drawing}", no_wrap=True, overflow="crop")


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
