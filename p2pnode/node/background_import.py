"""Import slow modules without blocking the event loop."""

from __future__ import annotations

import asyncio
import importlib
from concurrent.futures import Future
from threading import Thread


async def import_in_thread(module: str) -> None:
    """Import a heavy module in a thread; meanwhile the loop handles signals and the user's program.

    The import takes seconds and can't be stopped. The thread is a daemon, so a program that ends
    meanwhile doesn't wait for it.
    """
    loading: Future[object] = Future()
    loading.set_running_or_notify_cancel()  # so that a cancelled waiter doesn't cancel it

    def load() -> None:
        try:
            loading.set_result(importlib.import_module(module))
        except BaseException as error:
            loading.set_exception(error)

    Thread(target=load, name=f"import {module}", daemon=True).start()
    await asyncio.wrap_future(loading)
