"""Record for which node a task function is running, so that `swarm_metadata` needs no arguments."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class TaskContext:
    """The circumstances in which a task function is called.

    Attributes:
        directory: The run's directory. None if there is no swarm with a creator: in an open
            swarm, in a simulation and in `p2pnode check`.
        bootstrap: The entry points of the public network, if the node has opted in.
    """

    directory: Path | None
    bootstrap: tuple[str, ...]


current_task: ContextVar[TaskContext | None] = ContextVar("current_task", default=None)


@contextmanager
def task_context(directory: Path | None, bootstrap: tuple[str, ...]) -> Iterator[None]:
    """Set `current_task` while a task's file is imported and its function is called."""
    token = current_task.set(TaskContext(directory, bootstrap))
    try:
        yield
    finally:
        current_task.reset(token)
