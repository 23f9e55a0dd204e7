"""Tell a missing file from a file that can't be examined.

`Path.exists`, `Path.is_file` and `Path.glob` find nothing after any error. A node that took a brief
failure of its disk for a missing file would replace its key or its samples, or abandon its run.
"""

import errno
import stat
from pathlib import Path

_MISSING = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: Path) -> bool:
    """Return True if `path` exists. Raises `OSError` if that can't be determined."""
    return _mode(path) is not None


def is_file(path: Path) -> bool:
    """Return True if `path` is a regular file. Raises `OSError` if that can't be determined."""
    return stat.S_ISREG(_mode(path) or 0)


def list_directory(directory: Path, pattern: str = "*") -> list[Path]:
    """Return the matching entries, or none if `directory` is missing. Raises `OSError`."""
    if not stat.S_ISDIR(_mode(directory) or 0):
        return []
    return [path for path in directory.iterdir() if path.match(pattern)]


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # The name contains a null byte.
        return None
    except OSError as error:
        if error.errno in _MISSING:
            return None
        raise
