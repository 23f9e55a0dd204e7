"""Run a member's script beside the test."""

import threading
from collections.abc import Callable
from concurrent.futures import Future


def in_thread[T](function: Callable[[], T]) -> Future[T]:
    """A daemon thread, so that a failing test does not wait forever for a member."""
    result: Future[T] = Future()

    def run() -> None:
        try:
            result.set_result(function())
        except BaseException as error:  # Includes the failures of `pytest.raises`.
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return result
