"""Flags that several commands share."""

import os
import re
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from p2pnode.cli.render import Screen
from p2pnode.config.loading import data_directory
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.paths import exists
from p2pnode.storage.directory import KEY_FILE, loop_directories


def parse_directory(text: str) -> Path | None:
    """Treat an empty value as unset, like the config file does. `Path("")` would mean "."."""
    return Path(text) if text else None


DataDir = Annotated[
    Path | None,
    typer.Option(
        "--data-dir",
        metavar="DIR",
        parser=parse_directory,
        help="Data directory of the node. [default: p2pnode under $XDG_DATA_HOME]",
    ),
]
DataDirs = Annotated[
    list[Path] | None,
    typer.Option(
        "--data-dir",
        metavar="DIR",
        help="Data directory of a node, or a directory that contains several. Repeatable.",
    ),
]
ConfigFile = Annotated[
    Path | None,
    typer.Option(
        "--config", metavar="FILE", help="Config file. [default: config.toml in the data directory]"
    ),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]

DASHBOARD = "--dashboard"
RAY = "--ray"
# For each flag, the pattern of its value and the default. Any other word is the next argument.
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
            "Also serve the dashboard, on localhost or at ADDRESS. Use 0.0.0.0:8642 to allow "
            "other machines."
        ),
    ),
]


class AddressesOptional(TyperCommand):
    """A command in which `--dashboard` and `--ray` take an optional value, which typer lacks."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Insert the default address after each such flag that has none."""
        for index in [index for index, word in enumerate(args) if word in _ADDRESSES][::-1]:
            pattern, default = _ADDRESSES[args[index]]
            if index + 1 == len(args) or not pattern.fullmatch(args[index + 1]):
                args = [*args[: index + 1], default, *args[index + 1 :]]
        return super().parse_args(ctx, args)


def node_directory(given: Path | None = None, file: Path | None = None) -> Path:
    """Return the data directory for these values of `--data-dir` and `--config`.

    If the user names none and the default directory has no node, this is the directory of the only
    training loop. Among several loops it never guesses; the command's error then lists them.

    Raises:
        NewerVersionError: A newer p2pnode has written a file in that directory.
    """
    from p2pnode.storage.upgrade import check_versions  # Imports sqlite3, which `--help` must not.

    directory = _find_node_directory(given, file)
    check_versions(directory)
    return directory


def _find_node_directory(given: Path | None, file: Path | None) -> Path:
    directory = data_directory(given, file=file)
    is_named = given or file or any(map(os.environ.get, ("P2PNODE_DATA_DIR", "P2PNODE_CONFIG")))
    if is_named or os.path.exists(directory / KEY_FILE):
        return directory
    loops = loop_directories(directory)
    if len(loops) != 1:
        return directory
    Screen().message(f"using the node in {loops[0]}")
    return loops[0]


def check_writable(path: Path) -> None:
    """Raise `ConfigError` if `path` can't be written. Call this before long work."""
    existed = exists(path)
    try:
        path.open("ab").close()
        if not existed:
            path.resolve().unlink()  # For a symlink, this is the target that was just created.
    except OSError as error:
        raise ConfigError(
            f"{path} can't be written ({error.strerror})",
            "choose another name",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(path),
        ) from None
