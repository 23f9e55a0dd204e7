"""Find nodes' data directories, given the directories themselves or their parents."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode


def directories_containing(
    file_names: Collection[str], given: Iterable[Path], *, description: str
) -> list[Path]:
    """Return each of `given` that has one of the files, or else its subdirectories that do.

    Args:
        file_names: The files that mark a match.
        given: The directories to search.
        description: What the files stand for, for the error message.

    Raises:
        ConfigError: One of `given` has no match.
    """

    def is_match(directory: Path) -> bool:
        return any((directory / name).exists() for name in file_names)

    found: list[Path] = []
    for directory in given:
        if is_match(directory):
            found.append(directory)
        elif matches := sorted(filter(is_match, directory.glob("*/"))):
            found += matches
        else:
            raise ConfigError(
                f"no {description} found in {directory}: expected a node's data directory, or a "
                "directory that contains such directories",
                code=ErrorCode.NO_NODE_DATA,
                subject=str(directory),
            )
    return found
