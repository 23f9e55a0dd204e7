"""Import slow modules without blocking the event loop."""

import asyncio
import importlib
from concurrent.futures import Future
from threading import Thread


async def import_in_thread(module: str) -> None:
    """Import `module` in a thread, while the event loop keeps handling signals and other tasks.

    The import takes seconds and can't be interrupted. It runs in a daemon thread, so that it
    doesn't delay the program's exit.
    """
    loading: Future[object] = Future()
    loading.set_running_or_notify_cancel()  # Now a canceled waiter can't cancel the future.

    def load() -> None:
        try:
            loading.set_result(importlib.import_module(module))
        except BaseException as error:
            loading.set_exception(error)

    Thread(target=load, name=f"import {module}", daemon=True).start()
    await asyncio.wrap_future(loading)
