"""Limits the memory of some processes, with a control group below that of this process."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def memory_limit(size_bytes: int) -> Iterator[Path | None]:
    """Yield the file to which a process writes its id to enter the group, which has no swap.

    Yields None if this machine allows no such group.
    """
    own = Path("/proc/self/cgroup")
    lines = own.read_text().splitlines() if own.exists() else []
    places = {kinds: place for _, kinds, place in (line.split(":", 2) for line in lines)}
    is_v1 = "memory" in places
    parent = f"/memory{places['memory']}" if is_v1 else places.get("", "")
    group = Path(f"/sys/fs/cgroup{parent}", f"board{os.getpid()}")
    processes = None
    with suppress(OSError):
        group.mkdir()
        (group / ("memory.limit_in_bytes" if is_v1 else "memory.max")).write_text(str(size_bytes))
        processes = group / "cgroup.procs"
        # A kernel without swap lacks this file.
        (group / ("memory.swappiness" if is_v1 else "memory.swap.max")).write_text("0")
    try:
        yield processes
    finally:
        with suppress(OSError):
            group.rmdir()
