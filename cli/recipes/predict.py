"""`p2pnode predict`: use a model from `p2pnode train`, without a node."""

import re
from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli.options import AsJson
from p2pnode.cli.render import Screen
from p2pnode.recipes.prediction import TablePredictions, predict_table

# Peers name the classes, and a spreadsheet would run such a name as a formula.
FORMULA = re.compile(r"(?!-?[0-9.]*$)[=+@-].")


def predict(
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="The directory that `train` wrote.")
    ],
    file: Annotated[
        str, typer.Argument(metavar="FILE", help="A CSV or Parquet file, or - for stdin.")
    ],
    local: Annotated[
        bool,
        typer.Option(
            "--local/--shared",
            help="Use your own version of the model, or the one that all members share.",
        ),
    ] = True,
    as_json: AsJson = False,
) -> None:
    """Make predictions with a model from `train`.

    The rows are printed as CSV, with their predictions. If they have labels, these are compared
    with the predictions.
    """
    path = Path("/dev/stdin" if file == "-" else file)
    result = predict_table(directory.expanduser(), path, shared=not local)
    screen = Screen(as_json)
    for notice in result.notices:
        screen.message(f"warning: {notice}")
    figures = ", ".join(f"{name} {value:.4g}" for name, value in result.metrics.items())
    screen.answer(
        {
            "label": result.label,
            "classes": result.classes,
            "predictions": result.predictions,
            "probabilities": result.probabilities,
            "metrics": result.metrics,
            "labeled": result.labeled,
            "warnings": result.notices,
        },
        text="" if as_json else _to_csv(result),
        message=f"on {result.labeled:,} rows with a label: {figures}" if figures else "",
    )


def _to_csv(result: TablePredictions) -> str:
    added = {f"predicted {result.label}": list(map(_format_cell, result.predictions))}
    for index, name in enumerate(result.classes):
        added[f"probability {name}"] = [f"{row[index]:.4f}" for row in result.probabilities]
    text: str = result.cells.assign(**added).to_csv(index=False, lineterminator="\n")
    return text.removesuffix("\n")


def _format_cell(prediction: str | float) -> str:
    """Return a value as text that a spreadsheet won't run."""
    if isinstance(prediction, float):
        return f"{prediction:.7g}"
    return f"'{prediction}" if FORMULA.match(prediction) else prediction
