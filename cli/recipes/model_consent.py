"""Ask the user before downloading or loading a base model that a peer chose."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from p2pnode.cli.render import Screen, size
from p2pnode.errors import ConfigError, ErrorCode

if TYPE_CHECKING:
    from p2pnode.recipes.model_files import ModelSource


def confirm_model(source: ModelSource, screen: Screen, *, yes: bool) -> None:
    """Show the model, and return if the user accepts it or has passed `--yes`.

    Raises:
        ConfigError: The user declined, or there is no terminal to ask on.
    """
    # The name is escaped, so that neither control characters nor look-alike letters can mislead.
    if source.commit is None:
        model = f"the directory {source.name!a} on this machine (nothing to download)"
    else:
        model = (
            f"{source.name!a} from Hugging Face, revision {source.commit} "
            f"({size(source.download_bytes)} to download)"
        )
    screen.message(f"the swarm's creator chose the base model: {model}")
    if yes:
        return
    problem = "there is no terminal to confirm the base model; pass --yes to accept it"
    if sys.stdin.isatty():
        print("Load this model? [y/N] ", end="", file=screen.stderr, flush=True)
        if sys.stdin.readline().strip().lower() in ("y", "yes"):
            return
        problem = "the base model was declined, so nothing was downloaded or loaded"
    raise ConfigError(problem, code=ErrorCode.BASE_MODEL_NOT_CONFIRMED, subject="--yes")
