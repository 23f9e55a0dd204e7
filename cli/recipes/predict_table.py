"""`p2pnode predict` for a table."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from p2pnode.cli.render import Document, Screen
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.recipes.tables.prediction import TablePredictions, predict_table

if TYPE_CHECKING:
    from p2pnode.recipes.images.prediction import ImagePredictions

# Peers name the classes, and a spreadsheet would run such a name as a formula.
FORMULA = re.compile(r"(?!-?[0-9.]*$)[=+@-].")


def predict_rows(directory: Path, inputs: list[str], screen: Screen, *, shared: bool) -> None:
    """Print a file's rows with their predictions as CSV, and warnings and metrics to stderr.

    Raises:
        ConfigError: `inputs` is not one usable file, or the model can't be loaded.
    """
    if len(inputs) != 1:
        raise ConfigError(
            f"expected one CSV or Parquet file after {directory}, got {len(inputs)} arguments",
            code=ErrorCode.INVALID_VALUE,
            subject="FILE",
        )
    path = Path("/dev/stdin" if inputs == ["-"] else inputs[0])
    result = predict_table(directory, path, shared=shared)
    show_predictions(
        screen,
        result,
        fields={"label": result.label},
        to_csv=lambda: _to_csv(result),
        labeled_noun="rows with a label",
    )


def show_predictions(
    screen: Screen,
    result: TablePredictions | ImagePredictions,
    *,
    fields: Document,
    to_csv: Callable[[], str],
    labeled_noun: str,
) -> None:
    """Print the predictions as CSV, or as JSON that starts with `fields`."""
    for notice in result.notices:
        screen.message(f"warning: {notice}")
    figures = ", ".join(f"{name} {value:.4g}" for name, value in result.metrics.items())
    screen.answer(
        {
            **fields,
            "classes": result.classes,
            "predictions": result.predictions,
            "probabilities": result.probabilities,
            "metrics": result.metrics,
            "labeled": result.labeled,
            "warnings": result.notices,
        },
        text="" if screen.as_json else to_csv(),
        message=f"on {result.labeled:,} {labeled_noun}: {figures}" if figures else "",
    )


def _to_csv(result: TablePredictions) -> str:
    added = {f"predicted {result.label}": list(map(format_cell, result.predictions))}
    for index, name in enumerate(result.classes):
        added[f"probability {name}"] = [f"{row[index]:.4f}" for row in result.probabilities]
    text: str = result.cells.assign(**added).to_csv(index=False, lineterminator="\n")
    return text.removesuffix("\n")


def format_cell(prediction: str | float) -> str:
    """Return a value as text that a spreadsheet won't run."""
    if isinstance(prediction, float):
        return f"{prediction:.7g}"
    return f"'{prediction}" if FORMULA.match(prediction) else prediction
