"""Save changes to a swarm's keys and members in the background.

Changes are written in order, so a ban holds after a restart however often the disk has failed. A
transport's thread never waits for the disk.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from p2pnode.network.access.joining import save_change
from p2pnode.network.access.policy import Access, AccessChange
from p2pnode.node.persistence.disk_writer import DiskWriter

SETTLE_S_MAX = 1.0  # Timeout for the final writes. A clean stop takes at most 5 s.


class AccessWriter:
    """Saves each future change of `access`, in tasks that it starts with `spawn`."""

    def __init__(
        self, disk: DiskWriter, access: Access, spawn: Callable[[Coroutine[Any, Any, None]], None]
    ) -> None:
        self._disk = disk
        self._access = access
        self._spawn = spawn
        self._lock = asyncio.Lock()
        self._pending: deque[AccessChange] = deque()
        loop = asyncio.get_running_loop()
        # This may be called from any thread.
        access.changed = lambda change: loop.call_soon_threadsafe(self._enqueue, change)

    async def settle(self) -> None:
        """Write all pending changes, but wait at most `SETTLE_S_MAX` seconds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(SETTLE_S_MAX):
                await self._write()

    def _enqueue(self, change: AccessChange) -> None:
        self._pending.append(change)
        self._spawn(self._write())

    async def _write(self) -> None:
        async with self._lock:
            while self._pending:
                write = partial(save_change, self._disk.store, self._access, self._pending[0])
                await self._disk.retry_until_written(write)
                self._pending.popleft()
