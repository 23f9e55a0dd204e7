"""Write files atomically and durably: temporary file, fsync, rename, fsync of the directory.

After a power cut, a file has either its old or its new content. No file is changed in place. Every
write goes through the primitives below, so that tests can record them and simulate a power cut
after each one. All functions raise `OSError` on failure.

This relies on a guarantee of ext4, XFS and btrfs: a rename is atomic, and durable once the
directory is synced. See Pillai et al., "All File Systems Are Not Created Equal", OSDI 2014.
"""

import fcntl
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pnode.paths import exists

FILE_MODE = 0o600
DIRECTORY_MODE = 0o700
# A disk with less free space counts as full.
ROOM_BYTES_MIN = 1 << 20
_QUARANTINE_MARK = ".unreadable-"

Buffer = bytes | bytearray | memoryview

# Primitives
DISK_BYTES_PER_S = 50e6  # A slow disk, assumed until a write has been timed.


def open_file(path: Path, flags: int) -> int:
    return os.open(path, flags | os.O_CLOEXEC, FILE_MODE)


def put(fd: int, data: Buffer, offset: int) -> None:
    """Write all of `data` at `offset`."""
    view = memoryview(data).cast("B")
    written = 0
    while written < len(view):
        written += os.pwrite(fd, view[written:], offset + written)


def sync(fd: int) -> None:
    """Make a file's content durable, or the entries of a directory."""
    os.fsync(fd)
    if sys.platform == "darwin":  # There, fsync leaves the data in the drive's cache.
        with suppress(OSError):  # Not every file system supports this.
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)


def rename(source: Path, target: Path) -> None:
    source.replace(target)


def link(source: Path, target: Path) -> None:
    os.link(source, target)


def make_directory(directory: Path, mode: int) -> None:
    directory.mkdir(mode)


def unlink(path: Path) -> None:
    path.unlink(missing_ok=True)


# Operations built from the primitives


def sync_file(path: Path) -> None:
    """Make the content of `path` durable, even if another process wrote it."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        sync(fd)
    finally:
        os.close(fd)


def sync_directory(directory: Path) -> None:
    """Make created, renamed and removed entries of `directory` durable."""
    sync_file(directory)


def create_directory(directory: Path) -> None:
    """Create a private directory, and make its entry in the parent durable."""
    make_directory(directory, DIRECTORY_MODE)
    sync_directory(directory.parent)


def temporary_path(target: Path) -> Path:
    """Return the path at which the new content of `target` is written.

    The name is fixed, so the next writer replaces the file that a killed writer has left.
    """
    return target.with_name(f".{target.name}.tmp")


def write_atomically(
    target: Path,
    pieces: Buffer | Iterable[Buffer],
    *,
    final_head: Callable[[], Buffer] | None = None,
) -> None:
    """Write `pieces` to `target` in order. On any error, `target` is unchanged.

    Exceptions that the iterable raises propagate. After the last piece, the result of `final_head`
    overwrites the first bytes.
    """
    with replacing(target) as temporary:
        unlink(temporary)  # The mode applies only to a new file.
        if isinstance(pieces, Buffer):
            pieces = (pieces,)
        fd = open_file(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        try:
            offset = 0
            for piece in pieces:
                put(fd, piece, offset)
                offset += memoryview(piece).nbytes
            if final_head is not None:
                put(fd, final_head(), 0)
        finally:
            os.close(fd)


@contextmanager
def replacing(target: Path) -> Iterator[Path]:
    """Yield a temporary path that atomically replaces `target` if the block succeeds.

    This is for writers that need a path, such as safetensors.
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
    """Return the path at which to keep a damaged file. An interrupted attempt's path is reused."""
    number = 1
    while True:
        candidate = path.with_name(f"{path.name}{_QUARANTINE_MARK}{number}")
        if not exists(candidate) or (exists(path) and candidate.samefile(path)):
            return candidate
        number += 1


def is_quarantined(path: Path) -> bool:
    """Return True for a result of `quarantine_path`."""
    return _QUARANTINE_MARK in path.name


def is_full(directory: Path) -> bool:
    """Return True if the file system of `directory` has almost no free space."""
    stats = os.statvfs(directory)
    return stats.f_bavail * stats.f_frsize < ROOM_BYTES_MIN
