"""`p2pnode predict`: use a model from `p2pnode train`, without a node."""

import re
from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli.options import AsJson
from p2pnode.cli.recipes.recipe_options import DateOrder, Decimal, Sheet
from p2pnode.cli.render import Screen
from p2pnode.recipes.prediction import TablePredictions, predict_table

# A spreadsheet may split a line at a semicolon or a tab, whatever the quotes. It runs a part that
# begins with = or @, and one that begins with a sign and has a call, a reference or an operator.
FORMULA = re.compile(
    r"""(?:^|(?<=[;\t\r\n]))(?=[ "]*(?![+-][0-9.,]+e[+-]?[0-9]+$)"""
    r"(?:[=@].|[+-]\$?[a-z]{1,3}\$?[0-9]|[+-].*(?:[(|!]|[\w\"]\s*[-+*/^&=<>]\s*\S)))",
    re.IGNORECASE | re.DOTALL,
)


def predict(
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="The directory that `train` wrote.")
    ],
    file: Annotated[
        str, typer.Argument(metavar="FILE", help="A CSV, Parquet or .xlsx file, or - for stdin.")
    ],
    local: Annotated[
        bool,
        typer.Option(
            "--local/--shared",
            help="Use your own version of the model, or the one that all members share.",
        ),
    ] = True,
    decimal: Decimal = None,
    date_order: DateOrder = None,
    sheet: Sheet = None,
    as_json: AsJson = False,
) -> None:
    """Make predictions with a model from `train`.

    The rows are printed as CSV, with their predictions. If they have labels, these are compared
    with the predictions.
    """
    path = Path("/dev/stdin" if file == "-" else file)
    result = predict_table(
        directory.expanduser(),
        path,
        shared=not local,
        decimal=decimal,
        date_order=date_order,
        sheet=sheet,
    )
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
    cells = [f"{each:.7g}" if isinstance(each, float) else each for each in result.predictions]
    added = {f"predicted {result.label}": cells}
    for index, name in enumerate(result.classes):
        added[f"probability {name}"] = [f"{row[index]:.4f}" for row in result.probabilities]
    frame = result.cells.assign(**added)
    for column, values in frame.items():
        is_suspect = values.str.contains("[=@+-]") & ~values.str.fullmatch("-[0-9.]+")
        frame.loc[is_suspect, column] = values[is_suspect].map(_as_text)
    text: str = frame.rename(columns=_as_text).to_csv(index=False, lineterminator="\n")
    return text.removesuffix("\n")


def _as_text(cell: str) -> str:
    """Return a cell that a spreadsheet won't run. Peers name the classes."""
    return FORMULA.sub("'", cell)
