"""Watches directories for file changes with inotify.

Each `Watch` holds one inotify(7) descriptor, so this works only on Linux.
"""

import ctypes
import io
import os
import select
import struct
import time
from collections.abc import Iterable
from pathlib import Path

MODIFY = 0x2
CLOSE_WRITE = 0x8
MOVED_TO = 0x80
CREATE = 0x100
DELETE = 0x200
ANY_CHANGE = MODIFY | CLOSE_WRITE | MOVED_TO | CREATE | DELETE
_HEADER = struct.Struct("iIII")
_libc = ctypes.CDLL(None, use_errno=True)


class Watch:
    """Changes in `directories` since the watch was created. Missing directories are skipped.

    Use it as a context manager.
    """

    def __init__(self, directories: Iterable[Path]) -> None:
        self._fd = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if self._fd < 0:
            raise OSError(ctypes.get_errno(), "inotify")
        for directory in directories:
            _libc.inotify_add_watch(self._fd, os.fsencode(directory), ANY_CHANGE)

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._fd)

    def until(self, change: int, name_part: str, *, timeout_s: float) -> bool:
        """Wait for this change to a file with a matching name. Return False after the timeout."""
        end = time.monotonic() + timeout_s
        while (left_s := end - time.monotonic()) > 0 and select.select([self._fd], [], [], left_s)[
            0
        ]:
            events = io.BytesIO(os.read(self._fd, 65_536))
            while header := events.read(_HEADER.size):
                _, mask, _, length = _HEADER.unpack(header)
                name = events.read(length)
                if mask & change and name_part.encode() in name:
                    return True
        return False
