"""Support the worker processes that the user's code starts, such as those of a `DataLoader`.

By default, Python doesn't fork a worker. The worker imports the program's modules again, and
receives its data as pickles.
"""

import multiprocessing
import sys

from p2pnode.errors import ConfigError, ErrorCode

# A forked worker needs no pickles, which fail for lambdas and for classes inside a task's function.
# Forking is unsafe on macOS.
START_METHOD = "fork" if sys.platform == "linux" else None


def fork_by_default() -> None:
    """Make `START_METHOD` this process's default. A method that the user chooses still applies."""
    if START_METHOD is not None:
        # After `set_start_method`, the user's own call of it would raise an error.
        default = multiprocessing.context._default_context
        default._default_context = multiprocessing.get_context(START_METHOD)  # type: ignore[attr-defined]


def refuse_starting_worker(call: str) -> None:
    """Raise `ConfigError` in a worker that is importing its parent's script.

    The worker would otherwise train under the member's identity, and overwrite the script's files.
    """
    # `multiprocessing` sets this flag to detect the same mistake.
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise ConfigError(
            f"{call} was called again by a worker process, which imports the script when it starts",
            'move the script\'s work under `if __name__ == "__main__":`',
            'on Linux, pass multiprocessing_context="fork" to each DataLoader that has workers',
            code=ErrorCode.MISPLACED_CALL,
        )
