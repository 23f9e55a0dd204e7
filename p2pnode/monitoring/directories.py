"""Find the directories of nodes and of their runs."""

from collections.abc import Collection, Iterable
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.storage.directory import RUNS, loop_directories


def latest_run_directory(directory: Path) -> Path:
    """Return the directory of a node's latest run, or `directory` itself if it contains no run.

    Raises:
        ConfigError: The record of a run is damaged.
    """
    from p2pnode.storage.runs import read_runs  # Imports sqlite3, which `--help` must not.

    runs = read_runs(directory)
    return runs[-1].directory if runs else directory


def directories_containing(
    patterns: Collection[str], given: Iterable[Path], *, description: str
) -> list[Path]:
    """Return each of `given` that has one of the files, or else its subdirectories that do.

    Args:
        patterns: Glob patterns of the files that mark a match.
        given: The directories to search.
        description: What the files stand for, for the error message.

    Raises:
        ConfigError: One of `given` has no match.
        NewerVersionError: A newer p2pnode has written a file of a match.
    """
    from p2pnode.storage.upgrade import check_versions  # Imports sqlite3, which `--help` must not.

    def is_match(directory: Path) -> bool:
        return any(any(directory.glob(pattern)) for pattern in patterns)

    found: list[Path] = []
    for directory in given:
        if is_match(directory):
            found.append(directory)
        elif matches := sorted(filter(is_match, directory.glob("*/"))):
            found += matches
        else:
            loops = ", ".join(map(str, loop_directories(directory)))
            hint = f"; training loops have nodes in {loops}" if loops else ""
            raise ConfigError(
                f"no {description} found in {directory}: name a node's data directory, or a "
                f"directory that contains such directories, with --data-dir{hint}",
                code=ErrorCode.NO_NODE_DATA,
                subject=str(directory),
            )
    for directory in found:
        check_versions(directory.parent.parent if directory.parent.name == RUNS else directory)
    return found
