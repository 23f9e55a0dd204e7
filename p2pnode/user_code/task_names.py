"""Name a task function so that another process can load it. Nothing here imports the task."""

import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode, did_you_mean
from p2pnode.paths import is_file
from p2pnode.user_code.arguments import format_arguments, split_arguments
from p2pnode.user_code.loading import locate

BUILT_IN: Mapping[str, str] = {
    "digits": "p2pnode.tasks.digits:digits",
    "fashion-mnist": "p2pnode.tasks.images:fashion_mnist",
    "mnist": "p2pnode.tasks.images:mnist",
}

TaskOrName = Callable[[Any], object] | str  # The function takes a `Shard`, and returns a `Task`.


def split_task_spec(spec: str) -> tuple[str, str]:
    """Return the task's module or file, and the name of its function.

    This imports nothing, so a typo is reported at once.

    Raises:
        ConfigError: There is no such built-in task or file.
    """
    spec = split_arguments(spec)[0]
    location, _, name = BUILT_IN.get(spec, spec).rpartition(":")
    if not location or not name:
        if spec.rstrip(":").endswith(".py"):
            raise ConfigError(
                f"task '{spec}' names a file but no function",
                f"write {spec.rstrip(':')}:make_task",
                code=ErrorCode.TASK_NOT_FOUND,
                subject="task",
            )
        raise ConfigError(
            f"there is no built-in task '{spec}'{did_you_mean(spec, BUILT_IN)}",
            f"choose one of {', '.join(BUILT_IN)}",
            "name your own as module:function or path.py:function",
            code=ErrorCode.TASK_NOT_FOUND,
            subject="task",
        )
    return locate("task", BUILT_IN.get(spec, spec))


def to_task_spec(task: TaskOrName) -> str:
    """Return the name by which another process on this machine can load `task`.

    That is `module:qualname`, or `path.py:function` for a function of the main program. The
    arguments of a `functools.partial` follow in parentheses.

    Raises:
        ConfigError: `task` is a lambda or a nested function, was typed at a prompt, or has
            arguments that are not plain values.
    """
    if isinstance(task, partial):
        return to_task_spec(task.func) + format_arguments(task.args, task.keywords)
    if isinstance(task, str):
        function, arguments = split_arguments(task)
        location, colon, name = function.rpartition(":")
        if colon and location.endswith(".py"):
            return f"{Path(location).expanduser().absolute()}:{name}{arguments}"
        return task
    if not callable(task):
        raise ConfigError(
            f"the task must be a function that returns a Task, not a {type(task).__name__}",
            "pass the function without calling it, and its arguments with functools.partial",
            code=ErrorCode.INVALID_TASK,
            subject="task",
        )
    module = getattr(task, "__module__", "") or ""
    name = getattr(task, "__qualname__", "")
    address = _module_address(module) if module and name else None
    target: object = sys.modules.get(module)
    for part in name.split("."):
        target = getattr(target, part, None)
    if address is None or target is not task:
        raise ConfigError(
            f"the training process can't find task {name or task!r} by name",
            "move it to the top level of a module or file, and pass it values with "
            "functools.partial",
            code=ErrorCode.INVALID_TASK,
            subject="task",
        )
    return f"{address}:{name}"


def _module_address(module: str) -> str | None:
    """Return the name or path by which another process can import `module`, or None."""
    if module != "__main__":
        return module
    main = sys.modules["__main__"]
    if main.__spec__ is not None:  # Started with `python -m`.
        return main.__spec__.name
    file = getattr(main, "__file__", None)
    return (
        str(Path(file).absolute())
        if file and file.endswith(".py") and is_file(Path(file))
        else None
    )
