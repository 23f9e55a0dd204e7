"""Durable writes, all in this file: temporary file → fsync → rename → fsync of the directory.

Owns that order, so that after a power cut there is the old file or the new one, whole. Never
changes a file in place. All writes go through the functions under "steps": a test replaces them,
logs the calls, and simulates a power cut after any of them.

Source: the guarantees of ext4, XFS and btrfs: a rename is atomic, and lasts once the directory is
synced. Pillai et al., "All File Systems Are Not Created Equal", OSDI 2014.
"""

from __future__ import annotations

import fcntl
import itertools
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

FILE_MODE = 0o600
# With less a disk counts as full: a database needs 64 KiB to be opened at all.
ROOM_BYTES_MIN = 1 << 20

Buffer = bytes | bytearray | memoryview

# --- steps ----------------------------------------------------------------------------------------


def open_file(path: Path, flags: int) -> int:
    """Return a descriptor of `path`, for writing. Raises OSError."""
    return os.open(path, flags | os.O_CLOEXEC, FILE_MODE)


def put(fd: int, data: Buffer, offset: int) -> None:
    """Write all of `data` at `offset`. Raises OSError."""
    view = memoryview(data).cast("B")
    done = 0
    while done < len(view):
        done += os.pwrite(fd, view[done:], offset + done)


def sync(fd: int) -> None:
    """Make a file's content durable, or, with a directory's descriptor, the names in it.

    Raises OSError.
    """
    os.fsync(fd)
    if sys.platform == "darwin":  # its fsync leaves the data in the disk's own cache
        with suppress(OSError):  # some file systems can't do more
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)


def rename(source: Path, target: Path) -> None:
    """Replace `target` by `source`. Raises OSError."""
    source.replace(target)


def link(source: Path, target: Path) -> None:
    """Give a file one more name. Raises OSError."""
    os.link(source, target)


def make_directory(directory: Path, mode: int) -> None:
    """Make a new directory. Raises OSError."""
    directory.mkdir(mode)


def unlink(path: Path) -> None:
    """Remove a name, if it exists. Raises OSError."""
    path.unlink(missing_ok=True)


# --- writes made of these steps -------------------------------------------------------------------


def sync_file(path: Path) -> None:
    """Make the content of `path` durable, even if another process wrote it. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        sync(fd)
    finally:
        os.close(fd)


def sync_directory(directory: Path) -> None:
    """Make renames, new and removed names in `directory` durable. Raises OSError."""
    sync_file(directory)


def temporary_path(target: Path) -> Path:
    """Return the name under which `target` is written.

    One writer a file: the next one overwrites a killed writer's file.
    """
    return target.with_name(f".{target.name}.tmp")


def write_atomically(target: Path, pieces: Buffer | Iterable[Buffer]) -> None:
    """Write `pieces`, one after the other, to `target`: durable, or nothing changed.

    Raises OSError.

    Errors of `pieces` pass through; nothing has changed then either.
    """
    with replacing(target) as temporary:
        unlink(temporary)  # a mode is given to new files only
        fd = open_file(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        try:
            at = 0
            for piece in (pieces,) if isinstance(pieces, Buffer) else pieces:
                put(fd, piece, at)
                at += memoryview(piece).nbytes
        finally:
            os.close(fd)


@contextmanager
def replacing(target: Path) -> Iterator[Path]:
    """Yield a name to write a file under; at the end it replaces `target`, durably, or nothing has
    changed.

    For writers that take a path, such as safetensors. Raises OSError.
    """
    temporary = temporary_path(target)
    try:
        yield temporary
        sync_file(temporary)
        rename(temporary, target)
    except BaseException:
        with suppress(OSError):
            unlink(temporary)
        raise
    sync_directory(target.parent)


def quarantine_path(path: Path) -> Path:
    """Return the name under which an unreadable file is kept for inspection; the same again after
    an interrupted attempt.
    """
    names = (path.with_name(f"{path.name}.unreadable-{number}") for number in itertools.count(1))
    return next(one for one in names if not one.exists() or (path.exists() and one.samefile(path)))


def is_full(directory: Path) -> bool:
    """Return True if the disk of `directory` has no room for us. Raises OSError."""
    found = os.statvfs(directory)
    return found.f_bavail * found.f_frsize < ROOM_BYTES_MIN
