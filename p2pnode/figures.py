"""The style of all figures. They need matplotlib (the `plot` extra)."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.packages import check_packages

SIZE_INCHES = (8.0, 4.5)
DOTS_PER_INCH = 144
# Okabe-Ito: a palette for color-blind readers.
COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#56b4e9", "#e69f00", "#000000", "#999999")
IMAGE_SUFFIXES = (".png", ".pdf", ".svg")


def check_image(path: Path | None) -> None:
    """Raise `ConfigError` if matplotlib is missing, or if `path` has an unknown suffix."""
    check_packages("matplotlib", extra="plot")
    if path is not None and path.suffix.lower() not in IMAGE_SUFFIXES:
        raise ConfigError(
            f"invalid image file {path.name}: expected one of {', '.join(IMAGE_SUFFIXES)}",
            code=ErrorCode.INVALID_VALUE,
            subject=str(path),
        )


@contextmanager
def figure_axes(path: Path | None, title: str, axis: str) -> Iterator[Any]:
    """Yield matplotlib axes, and on exit save their figure to `path`, or else show it."""
    from matplotlib import pyplot, rc_context
    from matplotlib.figure import Figure  # Unlike pyplot's figures, it needs no display.

    with rc_context({"text.parse_math": False}):  # A node's name may contain dollar signs.
        create = pyplot.figure if path is None else Figure
        figure = create(figsize=SIZE_INCHES, dpi=DOTS_PER_INCH, layout="constrained")
        axes = figure.subplots()
        axes.set_title(title, loc="left", fontsize=10)
        axes.set_xlabel(axis)
        axes.spines[["top", "right"]].set_visible(False)
        yield axes
        if path is None:
            pyplot.show()
        else:
            figure.savefig(path)
