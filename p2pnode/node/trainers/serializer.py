"""Run the requests to a trainer one at a time."""

import asyncio
from collections.abc import Awaitable
from typing import Any


class RequestSerializer:
    """Runs requests in order. A cancelled caller never leaves a request half done."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._tasks = set[asyncio.Task[Any]]()

    @property
    def is_busy(self) -> bool:
        """True if any work has not ended yet."""
        return bool(self._tasks)

    async def run[Result](self, work: Awaitable[Result]) -> Result:
        """Return the result of `work`, which starts after all earlier work and runs to its end."""

        async def in_turn() -> Result:
            async with self._lock:
                return await work

        task = asyncio.create_task(in_turn())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # Retrieve the exception even if the caller is gone, or asyncio would log it.
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait((task,))
        return task.result()

    async def finish(self) -> None:
        """Wait until all work has ended."""
        if self._tasks:
            await asyncio.wait(self._tasks)
