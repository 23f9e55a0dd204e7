"""Keep other users out of a data directory.

Platforms loosen permissions automatically: Kubernetes does so at each mount of a volume
with `fsGroup`. A node therefore restricts its own files again, instead of asking for a `chmod`. It
never changes a directory that may have another purpose, and never loosens anything.
"""

import logging
import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.paths import exists

log = logging.getLogger(__name__)

GROUP_AND_OTHERS = stat.S_IRWXG | stat.S_IRWXO


def is_private(path: Path) -> bool:
    """Return True if only its owner has access to `path`. Raises `OSError`."""
    return not path.stat().st_mode & GROUP_AND_OTHERS


def restrict_directory(directory: Path, *, is_dedicated: bool) -> None:
    """Remove other users' access to a data directory.

    Args:
        directory: A directory that is not private.
        is_dedicated: Whether it holds nothing but a node's files.

    Raises:
        ConfigError: The directory must not or cannot be restricted.
        OSError: It cannot be read.
    """
    info = directory.stat()
    problem = f"other users have access to the data directory {directory}"
    subdirectory = f"use a subdirectory, such as {directory / 'node'}"
    if info.st_mode & stat.S_ISVTX:  # Even if it is empty, as in a new container.
        raise _insecure(
            directory, f"{problem}, which is shared by all users, like /tmp", subdirectory
        )
    if not is_dedicated:
        message = with_hints(
            f"{problem}, which holds other files", subdirectory, f"run `chmod 700 {directory}`"
        )
        raise _insecure(directory, message)
    for entry in directory.iterdir():
        if entry.lstat().st_uid not in (0, info.st_uid, os.geteuid()):
            message = with_hints(
                f"{problem}, and {entry.name} in it belongs to one of them",
                "remove that file",
                "choose another data directory",
            )
            raise _insecure(directory, message)
    if _restrict(directory):
        return
    if info.st_uid != os.geteuid():
        owner = "it belongs to another user, like the root of a volume with fsGroup"
        raise _insecure(directory, f"{problem}, and {owner}", subdirectory)
    raise _insecure(  # For example exFAT, /mnt/c under WSL, or a NAS share.
        directory,
        f"the file system of {directory} doesn't support permissions, so others could read the "
        "node's key",
        "choose a directory on another disk, or mount this one with dir_mode=0700 or dmask=077",
    )


def restrict_secrets(paths: Iterable[Path]) -> None:
    """Remove other users' access to those of `paths` that exist. Their directory is private.

    Raises:
        ConfigError: A path is a link to an exposed file, which the directory does not protect.
        OSError: A file cannot be examined.
    """
    exposed = [path for path in paths if exists(path) and not is_private(path)]
    for path in exposed:
        if path.is_symlink():  # Its target could be any file, so it is not changed.
            message = with_hints(
                f"{path} links to a file that others can read", "replace the link with a copy"
            )
            raise _insecure(path, message)
    if unprotected := [path for path in exposed if not _restrict(path)]:
        log.warning(
            "the file system of %s does not restrict access to single files, so only that "
            "directory's permissions protect the node's keys",
            unprotected[0].parent,
        )


def _restrict(path: Path) -> bool:
    """Try to make `path` private, and return whether it is."""
    if not is_private(path):
        with suppress(OSError):  # Some file systems refuse this, and others ignore it.
            path.chmod(path.stat().st_mode & stat.S_IRWXU)
    return is_private(path)


def _insecure(path: Path, message: str, *hints: str) -> ConfigError:
    return ConfigError(message, *hints, code=ErrorCode.INSECURE_PERMISSIONS, subject=str(path))
