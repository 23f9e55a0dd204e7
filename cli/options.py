"""Flags that several commands share, and their conversion to config values.

Owns the spelling of the flags, which is frozen. There are few; `--set KEY=VALUE` sets any other key
of the config file.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from p2pnode.errors import ConfigError


def _directory(text: str) -> Path | None:
    """Return None, the usual directory, for an empty text, as in the config file.

    `Path("")` would be the working directory.
    """
    return Path(text) if text else None


DataDir = Annotated[
    Path | None,
    typer.Option(
        "--data-dir",
        metavar="DIR",
        parser=_directory,
        help="Data directory of the node. [default: p2pnode under $XDG_DATA_HOME]",
    ),
]
ConfigFile = Annotated[
    Path | None,
    typer.Option(
        "--config", metavar="FILE", help="Config file. [default: config.toml in the data directory]"
    ),
]
AsJson = Annotated[bool, typer.Option("--json", help="One JSON document on stdout.")]

DASHBOARD = "--dashboard"
RAY = "--ray"
# By flag: what an address looks like, and the usual address; a word of another form belongs to the
# command.
_ADDRESSES = {
    DASHBOARD: (re.compile(r"\d+(\.\d+){3}|\d+|localhost|[^-].*:.*"), "127.0.0.1"),
    RAY: (re.compile(r"auto|[^-].*:.*"), "local"),
}
Dashboard = Annotated[
    str | None,
    typer.Option(
        DASHBOARD,
        metavar="[ADDRESS]",
        help=(
            "Also serve a page that shows it, here or at ADDRESS, such as 0.0.0.0:8642 for other "
            "machines."
        ),
    ),
]


class AddressesOptional(TyperCommand):
    """A command whose `--dashboard` and `--ray` need no value.

    Typer knows only flags with a value and flags without.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Insert the usual address after each flag that no address follows."""
        for index in [index for index, word in enumerate(args) if word in _ADDRESSES][::-1]:
            pattern, usual = _ADDRESSES[args[index]]
            if index + 1 == len(args) or not pattern.fullmatch(args[index + 1]):
                args = [*args[: index + 1], usual, *args[index + 1 :]]
        return super().parse_args(ctx, args)


def check_writable(path: Path) -> None:
    """Raise ConfigError when no file can be written at `path`.

    Called before long work; changes nothing.
    """
    was_there = path.exists()
    try:
        path.open("ab").close()
        if not was_there:
            path.resolve().unlink()  # where a link points to
    except OSError as error:
        raise ConfigError(
            f"{path} can't be written ({error.strerror}); choose another name"
        ) from None
