"""Detect appends to a list that the training process has already copied."""

from __future__ import annotations

from functools import partial

from p2pnode.user_code.task_names import global_lists


class ListWatch:
    """Watches the lengths of a task's list arguments, and of the global lists that it trains on.

    Args:
        task: What the program has passed to `Node` as its task.
    """

    def __init__(self, task: object) -> None:
        self._task = task
        arguments = (*task.args, *task.keywords.values()) if isinstance(task, partial) else ()
        self._watched = [
            ("a list argument of the task", value, len(value))
            for value in arguments
            if isinstance(value, list)
        ]

    def watch_global(self, name: str, length: int) -> None:
        """Watch a global of the task's module, which has `length` items in the training process."""
        if (values := global_lists(self._task).get(name)) is not None:
            self._watched.append((f"the list {name}", values, length))

    @property
    def problem(self) -> str | None:
        """A message about the first list whose length differs from its copy's, if there is one."""
        for name, values, length in self._watched:
            if len(values) != length:
                return (
                    f"{name} has {len(values)} items here, but the training process has its own "
                    f"copy with {length}; use a SampleBuffer and add_sample instead"
                )
        return None
