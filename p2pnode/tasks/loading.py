"""Find a task function by its name, call it with a shard, and validate the result.

A task has a built-in name, or is named like all of the user's code; see `p2pnode.user_code`.

Loading never runs a training step. torch is imported only when a task is made.
"""

import inspect
from pathlib import Path

import numpy as np

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.tasks.task import Shard, Task, TaskFunction
from p2pnode.user_code.context import task_context
from p2pnode.user_code.loading import load_code, reporting_user_errors
from p2pnode.user_code.task_names import BUILT_IN, split_task_spec


def load_task(spec: str | TaskFunction) -> TaskFunction:
    """Return the task function that `spec` names, or `spec` itself if it is a function.

    Raises:
        ConfigError: The function does not exist, or its module cannot be imported.
    """
    if callable(spec):
        return spec
    if not isinstance(spec, str):
        raise ConfigError(
            f"a task is a name or a function, not {type(spec).__name__}",
            "pass a function that takes a shard",
            code=ErrorCode.TASK_NOT_FOUND,
            subject="task",
        )
    _, name = split_task_spec(spec)
    target = load_code("task", BUILT_IN.get(spec, spec))
    if not callable(target):
        raise ConfigError(
            f"task '{spec}': '{name}' is a {type(target).__name__}, not a function",
            "name a function that takes a shard",
            code=ErrorCode.TASK_NOT_FOUND,
            subject="task",
        )
    return target  # type: ignore[no-any-return]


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
            reporting_user_errors("task", f"task '{name}' failed"),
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
    except TypeError, ValueError:  # A function written in C may have no signature.
        return
    try:
        signature.bind(shard)
    except TypeError:
        raise ConfigError(
            f"task '{name}' must take one argument, the shard, not {signature}",
            "define it as in `def make_task(shard)`",
            "pass the other arguments with functools.partial or as in 'make_task(width=8)'",
            code=ErrorCode.INVALID_TASK,
            subject="task",
        ) from None
