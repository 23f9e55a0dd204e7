"""Run the requests to a trainer one at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any

from p2pnode.training.messages import Result


class RequestSerializer:
    """Conversations with a trainer, one after the other.

    A cancelled caller doesn't leave half a conversation behind.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._tasks = set[asyncio.Task[Any]]()

    async def take(self, work: Awaitable[Result]) -> Result:
        """Return the result of `work`, which begins after all earlier work and runs to its end."""

        async def in_turn() -> Result:
            async with self._lock:
                return await work

        task = asyncio.create_task(in_turn())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # Seen, even if the caller is gone.
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return await asyncio.shield(task)

    async def finish(self) -> None:
        """Wait for the end of all work."""
        if self._tasks:
            await asyncio.wait(self._tasks)
