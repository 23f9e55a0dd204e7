"""`p2pnode predict`: use a trained model without a node. A manifest gives the model's kind."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli.options import AsJson
from p2pnode.cli.render import Screen
from p2pnode.errors import ConfigError, ErrorCode


def predict(
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="The directory that `train` wrote.")
    ],
    inputs: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="FILE...",
            help="A table, or - for stdin; or images or directories.",
        ),
    ] = None,
    local: Annotated[
        bool | None,
        typer.Option(
            "--local/--shared",
            help="Use your own version of the model, or the one that all members share. "
            "[default: local for tables, otherwise shared]",
            show_default=False,
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Make predictions with a model from `train`.

    Predictions for a table or for images are printed as CSV. If the input has the expected
    answers, they are compared with the model's.
    """
    from p2pnode.cli.recipes.predict_images import classify_images
    from p2pnode.cli.recipes.predict_table import predict_rows
    from p2pnode.recipes.manifest import ModelKind, read_manifest

    directory = directory.expanduser()
    kind, _ = read_manifest(directory)
    if local and kind is ModelKind.IMAGES:
        raise ConfigError(
            "a model for images has no local version; remove --local",
            code=ErrorCode.UNUSED_SETTING,
            subject="--local",
        )
    match kind:
        case ModelKind.TABLE:
            predict_rows(directory, inputs or [], Screen(as_json), shared=local is False)
        case ModelKind.IMAGES:
            classify_images(directory, inputs or [], Screen(as_json))
