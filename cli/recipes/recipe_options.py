"""The settings of the node of `p2pnode train`, and messages that name its flags."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli.argv import read_invitations
from p2pnode.config.config import CUSTOM_LOOP, LOOP_MODE, unused_setting
from p2pnode.config.invitation import is_invitation
from p2pnode.config.loading import assignments, load
from p2pnode.config.swarm_mode import AUTO
from p2pnode.errors import ConfigError, ErrorCode

NODE_DIRECTORY = "node"  # Within --out.

Decimal = Annotated[
    str | None,
    typer.Option(metavar="point|comma", help="Your file's decimal mark, if it is ambiguous."),
]
DateOrder = Annotated[
    str | None,
    typer.Option(
        metavar="ORDER",
        help="day-first, month-first or year-first, if your file's dates are ambiguous.",
    ),
]
Sheet = Annotated[
    str | None,
    typer.Option(metavar="TITLE", help="The workbook's sheet, if several have the columns."),
]


def read_invitation(argument: str) -> str | None:
    """Return the invitation that an argument holds, or names as @FILE. Otherwise return None."""
    if is_invitation(argument) or argument.startswith("@"):
        return read_invitations([argument])[0]
    return None


def node_config(
    sets: list[str] | None,
    directory: Path,
    *,
    name: str | None,
    public_network: bool | None,
    run: str | None = None,
) -> dict[str, object]:
    """Return the node's settings for these flags.

    Raises:
        ConfigError: A setting, from any source, is invalid or has no effect in a recipe.
    """
    config: dict[str, object] = assignments(sets)
    if name:
        config["name"] = name
    if run:
        config["run"] = run
    if public_network:
        config["public_network"] = True
    with naming_out_flag():
        _check_used(config, directory)
    return {**config, "mode": LOOP_MODE}


def _check_used(config: dict[str, object], directory: Path) -> None:
    flags = {**config, "data_dir": directory}
    load({**flags, "task": CUSTOM_LOOP, "mode": LOOP_MODE})  # A recipe is a training loop.
    chosen = load(flags)
    overridden: list[str] = [key for key in ("task", "data_dir", "join") if key in config]
    if chosen.evaluate_only:
        overridden.append("evaluate_only")
    if chosen.mode not in (AUTO, LOOP_MODE):
        overridden.append("mode")
    if overridden:
        raise unused_setting(overridden[0], "here, because the command and its flags determine it")


def refuse_creator_flags(flags: Mapping[str, object]) -> None:
    """Raise `ConfigError` if an invited member has given one of the creator's flags."""
    if given := [f"--{name}" for name, value in flags.items() if value]:
        raise ConfigError(
            f"only the swarm's creator can choose {given[0]}",
            "omit it",
            code=ErrorCode.UNUSED_SETTING,
            subject=given[0],
        )


@contextmanager
def naming_out_flag() -> Iterator[None]:
    """Reword a `ConfigError`, because `train` keeps its data directory in --out."""
    try:
        yield
    except ConfigError as error:
        message = re.sub(r"(?<=choose another )data directory( \(.*\))?", "--out", str(error))
        raise ConfigError(message, code=error.code, subject=error.subject) from None
