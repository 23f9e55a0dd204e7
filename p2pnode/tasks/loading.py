"""Find a task function by its name, call it with a shard, and validate the result.

A task has a built-in name, or is named like all of the user's code; see `p2pnode.user_code`.

Loading never runs a training step. torch is imported only when a task is made, so a parent
process that just passes the name along stays light.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from p2pnode.errors import ConfigError, ErrorCode, did_you_mean
from p2pnode.tasks.context import task_context
from p2pnode.tasks.task import Shard, Task, TaskFunction
from p2pnode.user_code.arguments import format_arguments, split_arguments
from p2pnode.user_code.loading import load_code, locate, reporting_user_errors

BUILT_IN: Mapping[str, str] = {
    "digits": "p2pnode.tasks.digits:digits",
    "fashion-mnist": "p2pnode.tasks.images:fashion_mnist",
    "mnist": "p2pnode.tasks.images:mnist",
}


def load_task(spec: str | TaskFunction) -> TaskFunction:
    """Return the task function that `spec` names, or `spec` itself if it is a function.

    Raises:
        ConfigError: The function does not exist, or its module cannot be imported.
    """
    if callable(spec):
        return spec
    if not isinstance(spec, str):
        raise ConfigError(
            f"a task is a name or a function, not {type(spec).__name__}; pass a function that "
            "takes a shard",
            code=ErrorCode.TASK_NOT_FOUND,
            subject="task",
        )
    _, name = split_task_spec(spec)
    target = load_code("task", BUILT_IN.get(spec, spec))
    if not callable(target):
        raise ConfigError(
            f"task '{spec}': '{name}' is a {type(target).__name__}, not a function; name a "
            "function that takes a shard",
            code=ErrorCode.TASK_NOT_FOUND,
            subject="task",
        )
    return target  # type: ignore[no-any-return]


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
                f"task '{spec}' names a file but no function; write {spec.rstrip(':')}:make_task",
                code=ErrorCode.TASK_NOT_FOUND,
                subject="task",
            )
        raise ConfigError(
            f"there is no built-in task '{spec}'{did_you_mean(spec, BUILT_IN)}; choose one of "
            f"{', '.join(BUILT_IN)}, or name your own as module:function or path.py:function",
            code=ErrorCode.TASK_NOT_FOUND,
            subject="task",
        )
    return locate("task", BUILT_IN.get(spec, spec))


def to_task_spec(task: str | TaskFunction) -> str:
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
            f"the task must be a function that returns a Task, not a {type(task).__name__}; pass "
            "the function without calling it, and its arguments with functools.partial",
            code=ErrorCode.TASK_NOT_IMPORTABLE,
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
            f"the training process can't find task {name or task!r} by name; move it to the top "
            "level of a module or file, and pass it values with functools.partial",
            code=ErrorCode.TASK_NOT_IMPORTABLE,
            subject="task",
        )
    return f"{address}:{name}"


def global_lists(task: object) -> dict[str, list[Any]]:
    """Return the lists among the globals of a task function. This imports nothing."""
    if isinstance(task, str):
        location = split_arguments(task)[0].rpartition(":")[0]
        is_main = location == _module_address("__main__")
        values = getattr(sys.modules.get("__main__" if is_main else location), "__dict__", {})
    else:
        values = getattr(task.func if isinstance(task, partial) else task, "__globals__", {})
    return {name: value for name, value in values.items() if isinstance(value, list)}


def make(
    spec: str | TaskFunction,
    shard: Shard,
    init_seed: int | None,
    first_order: bool = True,
    *,
    is_known: bool = False,
    directory: Path | None = None,
    bootstrap: tuple[str, ...] = (),
) -> Task:
    """Call the task function for `shard`, and validate the result.

    The global random generators are seeded for the call, and restored afterward. Those of Python
    and NumPy get the same seed on all nodes, so that all hold out the same test data.

    Args:
        spec: The task function or its name.
        shard: This node's part of the data.
        init_seed: Nodes with the same seed get the same initial weights, provided that the function
            draws them from torch's generator. With None, each shard gets different weights.
        first_order: Whether to validate the optimizer too, which takes seconds.
        is_known: Whether the task has passed validation for another shard. If so, only the training
            data is checked.
        directory: See `TaskContext.directory`.
        bootstrap: See `TaskContext.bootstrap`.

    Raises:
        ConfigError: The function failed, or returned an invalid task.
    """
    import torch

    from p2pnode.learning.random_state import keeping_random_state, seed_python_and_numpy
    from p2pnode.tasks.validation import validate

    with task_context(directory, bootstrap):
        function = load_task(spec)
    name = spec if isinstance(spec, str) else getattr(spec, "__qualname__", repr(spec))
    _check_signature(name, function, shard)
    if init_seed is None:
        init_seed = int(np.random.default_rng([shard.seed, shard.index, 2]).integers(1 << 62))
    with keeping_random_state():
        seed_python_and_numpy(shard.seed)
        if torch.accelerator.is_available():
            torch.manual_seed(init_seed)
        else:
            # `manual_seed` records a stack trace for each missing kind of device, which takes a
            # third of a simulated node's setup time.
            torch.default_generator.manual_seed(init_seed)
        with (
            reporting_user_errors("task", f"task '{name}' failed", "fix it and try again"),
            task_context(directory, bootstrap),
        ):
            task = function(shard)
        return validate(name, task, first_order, is_known=is_known)


def _check_signature(name: str, function: TaskFunction, shard: Shard) -> None:
    """Check the signature first, because the traceback of a bad call would not show the user's
    code.
    """
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):  # A function written in C may have no signature.
        return
    try:
        signature.bind(shard)
    except TypeError:
        raise ConfigError(
            f"task '{name}' must take one argument, the shard, not {signature}; fix it, or "
            "pass the other arguments with functools.partial or as in 'make_task(width=8)'",
            code=ErrorCode.INVALID_TASK,
            subject="task",
        ) from None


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
        if file and file.endswith(".py") and Path(file).is_file()
        else None
    )
