"""`p2pnode predict`: use a trained model without a node. A manifest gives the model's kind."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli.options import AsJson
from p2pnode.cli.render import Screen


def predict(
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="The directory that `p2pnode tune` wrote.")
    ],
    inputs: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[PROMPT|FILE]...",
            help="Prompts, files with prompts, or - for stdin. [default: the terminal or stdin]",
        ),
    ] = None,
    local: Annotated[
        bool, typer.Option("--local", help="Use your local adapter instead of the shared one.")
    ] = False,
    max_tokens: Annotated[int, typer.Option(min=1, help="Maximum length of an answer.")] = 200,
    as_json: AsJson = False,
) -> None:
    """Answer prompts with a tuned model, also while it is being trained.

    If a file has the expected answers, the correct answers are counted.
    """
    from p2pnode.cli.predict_text import answer_prompts
    from p2pnode.recipes.manifest import ModelKind, read_manifest

    directory = directory.expanduser()
    kind, details = read_manifest(directory)
    match kind:
        case ModelKind.LANGUAGE_ADAPTER:
            adapter = directory / ("local" if local else "shared")
            answer_prompts(adapter, details, inputs or [], Screen(as_json), max_tokens=max_tokens)
