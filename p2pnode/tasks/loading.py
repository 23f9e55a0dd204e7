"""Find a task function by its name, call it with a shard, and validate the result.

A task is named by a built-in name, `module:function` or `path.py:function`, like a WSGI
application. Arguments may follow; see `arguments.py`.

Loading never runs a training step. torch is imported only when a task is made, so a parent
process that just passes the name along stays light.
"""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np

from p2pnode.errors import ConfigError, ErrorCode, NodeStartedByImport, did_you_mean
from p2pnode.tasks.arguments import format_arguments, parse_arguments, split_arguments
from p2pnode.tasks.context import task_context
from p2pnode.tasks.task import Shard, Task, TaskFunction
from p2pnode.tasks.user_errors import failure_location

# To add a task, add a module and an entry here; see examples/extensions/spirals.py.
BUILT_IN: Mapping[str, str] = {
    "digits": "p2pnode.tasks.digits:digits",
    "fashion-mnist": "p2pnode.tasks.images:fashion_mnist",
    "mnist": "p2pnode.tasks.images:mnist",
}
# Imported task files, each with its modification time in nanoseconds.
_imported_files: dict[Path, tuple[int, ModuleType]] = {}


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
    location, name = split_task_spec(spec)
    target: Any = (
        _load_file(spec, Path(location))
        if location.endswith(".py")
        else _load_module(spec, location)
    )
    for part in name.split("."):
        if not hasattr(target, part):
            raise ConfigError(
                f"task '{spec}': {location} has no '{name}'{did_you_mean(name, vars(target))}; "
                "check the function's name",
                code=ErrorCode.TASK_NOT_FOUND,
                subject="task",
            )
        target = getattr(target, part)
    if not callable(target):
        raise ConfigError(
            f"task '{spec}': '{name}' is a {type(target).__name__}, not a function; name a "
            "function that takes a shard",
            code=ErrorCode.TASK_NOT_FOUND,
            subject="task",
        )
    if arguments := split_arguments(spec)[1]:
        args, keywords = parse_arguments(arguments)
        return partial(target, *args, **keywords)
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
    location = os.path.expanduser(location)  # A shell expands `~` only at the start of a word.
    if location.endswith(".py") and not Path(location).is_file():
        raise ConfigError(
            f"task '{spec}': there is no file {location}; pass the path of a Python file",
            code=ErrorCode.TASK_NOT_FOUND,
            subject="task",
        )
    return location, name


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

    torch's global random number generator is left unchanged.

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

    from p2pnode.tasks.validation import validate

    with task_context(directory, bootstrap):
        function = load_task(spec)
    name = spec if isinstance(spec, str) else getattr(spec, "__qualname__", repr(spec))
    _check_signature(name, function, shard)
    if init_seed is None:
        init_seed = int(np.random.default_rng([shard.seed, shard.index, 2]).integers(1 << 62))
    with torch.random.fork_rng(devices=[]):
        if torch.accelerator.is_available():
            torch.manual_seed(init_seed)
        else:
            # `manual_seed` records a stack trace for each missing kind of device, which takes a
            # third of a simulated node's setup time.
            torch.default_generator.manual_seed(init_seed)
        with (
            _reporting_user_errors(f"task '{name}' failed", "fix it and try again"),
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


def _load_file(spec: str, path: Path) -> ModuleType:
    """Import a file by its path, with its directory on `sys.path` as for a script.

    It is not run as `__main__`. It is imported again only if it has changed, so the nodes of a
    simulation share its top-level values.
    """
    location = path.absolute()
    mtime_ns = path.stat().st_mtime_ns
    if (cached := _imported_files.get(location)) is not None and cached[0] == mtime_ns:
        return cached[1]
    root, name = _find_package(location)
    for directory in (str(root), str(location.parent)):
        if directory not in sys.path:
            sys.path.insert(0, directory)
    module_spec = importlib.util.spec_from_file_location(name, location)
    assert module_spec is not None, "a .py file always has a loader"
    assert module_spec.loader is not None, "and a module spec made from one names it"
    if "." in name:
        if getattr(sys.modules.get(name), "__file__", None) == str(location):
            return sys.modules[name]  # A second import would define different classes.
        with _reporting_user_errors(f"task '{spec}' can't be imported: it failed"):
            importlib.import_module(name.rpartition(".")[0])  # Needed by relative imports.
    module = importlib.util.module_from_spec(module_spec)
    sys.modules[name] = module  # dataclasses and typing look the module up here.
    with (
        _reporting_user_errors(f"task '{spec}' can't be imported: it failed"),
        # In a program without a `__main__` guard, everything before that point is defined.
        suppress(NodeStartedByImport),
    ):
        module_spec.loader.exec_module(module)
    _imported_files[location] = (mtime_ns, module)
    return module


def _find_package(location: Path) -> tuple[Path, str]:
    """Return the root directory for a file's imports, and its module name, dotted inside a
    package.
    """
    stem = location.stem.replace(".", "_")  # A dot would imply a package.
    root = location.parent
    names = [stem]
    while (root / "__init__.py").is_file() and root.name.isidentifier():
        names.insert(0, root.name)
        root = root.parent
    return root, ".".join(names) if len(names) > 1 else f"p2pnode_task_{stem}"


def _load_module(spec: str, name: str) -> ModuleType:
    if os.getcwd() not in sys.path and "" not in sys.path:
        sys.path.append(os.getcwd())  # Like `python -m`, but last, so that it shadows nothing.
    with _reporting_user_errors(f"task '{spec}' can't be imported: it failed"):
        try:
            return importlib.import_module(name)
        except ModuleNotFoundError as error:
            if not f"{name}.".startswith(f"{error.name}."):  # One of its own imports is missing.
                raise
            raise ConfigError(
                f"task '{spec}': there is no module {error.name}; install it, or pass the path of "
                "a file as path.py:function",
                code=ErrorCode.TASK_NOT_FOUND,
                subject="task",
            ) from None


@contextmanager
def _reporting_user_errors(prefix: str, remedy: str = "fix it") -> Iterator[None]:
    """Convert any failure of the user's code to a `ConfigError` whose message starts with `prefix`.

    `sys.argv` is truncated meanwhile, because a script that parses its arguments must not see ours.
    """
    arguments = sys.argv
    sys.argv = sys.argv[:1]
    try:
        yield
    except ConfigError:
        raise
    except SystemExit as error:
        raise ConfigError(
            f"{prefix} {failure_location(error)}, which exits the program; move that call under "
            "if __name__ == '__main__'",
            code=ErrorCode.TASK_FAILED,
            subject="task",
        ) from error
    except Exception as error:
        raise ConfigError(
            f"{prefix} {failure_location(error)}; {remedy}",
            code=ErrorCode.TASK_FAILED,
            subject="task",
        ) from error
    finally:
        sys.argv = arguments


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
