"""The wording of alerts about harm between members: figures, names and likely causes."""

from __future__ import annotations

from collections.abc import Sequence

from p2pnode.protocols.api.jobs import Measure
from p2pnode.protocols.wire.quoting import quote
from p2pnode.status.node import HarmFigures

NAMES_MAX = 3  # Further members are only counted.
# `SIZE_FACTOR`, whose module imports torch. Smaller updates are ignored only for their direction.
LARGE_SIZE = 6.0

DATA_CAUSES = (
    "labels that are numbered differently, columns in another order, inputs that are scaled "
    "differently, or another vocabulary"
)


def list_names(names: Sequence[str]) -> str:
    """Return "a", "a and b", or "a, b, c and 16 more". There must be at least one name."""
    *others, last = map(quote, names)
    if len(names) > NAMES_MAX:
        others = others[:NAMES_MAX]
        last = f"{len(names) - NAMES_MAX} more"
    return f"{', '.join(others)} and {last}" if others else last


def describe_figures(figures: HarmFigures | None, *, data: str) -> str:
    """Return both figures with their meaning.

    Args:
        figures: None if a peer has sent no valid figures.
        data: What they were measured on, such as "your data".
    """
    if figures is None:
        return "no figures"
    own = _format_figure(figures.own, figures.measure)
    shared = _format_figure(figures.shared, figures.measure)
    match figures.measure:
        case Measure.ACCURACY:
            return f"accuracy on {data}: shared model {shared}, own model {own}"
        case Measure.VALIDATION_LOSS:
            return f"validation loss on {data}: shared model {shared}, own model {own}"
        case Measure.TRAINING_LOSS:
            return f"training loss on {data}: {shared} with those updates, {own} without them"
        case Measure.UPDATE_SIZE:
            direction = "" if _is_large(figures) else ", and they point against all others"
            return f"size of the updates: {shared}, where {own} is usual{direction}"


def likely_causes(figures: HarmFigures | None) -> str:
    """Return the mistakes that usually lead to such figures."""
    if figures is None or figures.measure is not Measure.UPDATE_SIZE:
        return DATA_CAUSES
    if _is_large(figures):
        return "a learning rate that is far too high, or an attack"
    return "wrong labels, a loss with the wrong sign, or an attack"


def _is_large(figures: HarmFigures) -> bool:
    return figures.shared is None or figures.shared >= LARGE_SIZE


def _format_figure(value: float | None, measure: Measure) -> str:
    if value is None:
        return "not finite"
    if measure is Measure.ACCURACY:
        return f"{100 * value:.0f} %"
    return f"{value:.3g}×" if measure is Measure.UPDATE_SIZE else f"{value:.3g}"
