"""Loading of a task: the user's function is found, called with its shard of the data, and its
result checked.

Owns the names by which a task is found (`digits`, `module:function`, `path.py:function`) and the
checks of the user's function. Must never run a training step. Imports torch only when a task is
made, so that a parent process that only passes on a task's name stays light. The same functions
serve the daemon's training process and the simulator.

Idea: WSGI and ASGI servers' `module:attribute` application paths; multiprocessing's rules for what
a child can import.
"""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np

from p2pnode.errors import ConfigError, NodeStartedByImport, did_you_mean
from p2pnode.tasks.task import Shard, Task, TaskFunction
from p2pnode.tasks.user_errors import failure_location

# Each as `module:function`. A new task is a file and a line here, as in
# examples/extensions/spirals.py.
BUILT_IN: Mapping[str, str] = {
    "digits": "p2pnode.tasks.digits:digits",
    "fashion-mnist": "p2pnode.tasks.images:fashion_mnist",
    "mnist": "p2pnode.tasks.images:mnist",
    "sentiment": "p2pnode.tasks.sentiment:sentiment",
}
# Users' files, with their times of change at the last import (ns).
_LOADED: dict[Path, tuple[int, ModuleType]] = {}


def load_task(spec: str | TaskFunction) -> TaskFunction:
    """Return the function that makes a task, from a built-in name, `module:function`,
    `path.py:function` or the function itself.

    Raises ConfigError, one sentence, when it isn't found.
    """
    if callable(spec):
        return spec
    if not isinstance(spec, str):
        raise ConfigError(
            f"a task is a name or a function, not {type(spec).__name__}; give a function of one "
            "shard."
        )
    place, name = split_task_spec(spec)
    found: Any = (
        _load_file(spec, Path(place)) if place.endswith(".py") else _load_module(spec, place)
    )
    for part in name.split("."):
        if not hasattr(found, part):
            raise ConfigError(
                f"task '{spec}': {place} has no '{name}'{did_you_mean(name, vars(found))}; name a "
                "function in it."
            )
        found = getattr(found, part)
    if not callable(found):
        raise ConfigError(
            f"task '{spec}': '{name}' is a {type(found).__name__}, not a function; name a "
            "function of one shard."
        )
    return found  # type: ignore[no-any-return]


def split_task_spec(spec: str) -> tuple[str, str]:
    """Return the module or file of a task and its function there.

    Imports nothing, so that a typo is reported at once.

    Raises ConfigError when there is no such built-in task, or no such file.
    """
    place, _, name = BUILT_IN.get(spec, spec).rpartition(":")
    if not place or not name:
        if spec.rstrip(":").endswith(".py"):
            raise ConfigError(
                f"task '{spec}' names a file but no function; write {spec.rstrip(':')}:make_task."
            )
        raise ConfigError(
            f"there is no built-in task '{spec}'{did_you_mean(spec, BUILT_IN)}; take one of "
            f"{', '.join(BUILT_IN)}, or name your own as module:function or path.py:function."
        )
    place = os.path.expanduser(place)  # a shell expands `~` only at the start of a word
    if place.endswith(".py") and not Path(place).is_file():
        raise ConfigError(
            f"task '{spec}': there is no file {place}; give the path of a Python file."
        )
    return place, name


def to_task_spec(task: str | TaskFunction) -> str:
    """Return the text by which another process on this machine finds `task` again with `load_task`.

    That is `module:qualname`, or `path.py:function` when the function is in the program that was
    started. Raises ConfigError for a lambda, a function within a function, or a function typed at a
    prompt.
    """
    if isinstance(task, str):
        place, colon, name = task.rpartition(":")
        return (
            f"{Path(place).expanduser().absolute()}:{name}"
            if colon and place.endswith(".py")
            else task
        )
    module = getattr(task, "__module__", "") or ""
    name = getattr(task, "__qualname__", "")
    where = _module_address(module) if module and name else None
    found: object = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, part, None)
    if where is None or found is not task:
        raise ConfigError(
            f"the training process can't find task {name or task!r} by name; move it to the top "
            "level of a module or file."
        )
    return f"{where}:{name}"


def make(
    spec: str | TaskFunction,
    shard: Shard,
    init_seed: int | None,
    first_order: bool = True,
    *,
    is_known: bool = False,
) -> Task:
    """Call the task's function for `shard` and check the result; the optimizer only if
    `first_order`, as that takes seconds.

    `is_known`: the result for another shard was good, so only the parts that differ between shards
    are checked.

    Nodes that share `init_seed` start from the same parameters, if the function draws them from
    torch's generator as layers do; None gives each shard parameters of its own. torch's global
    generator is left as it was. Raises ConfigError, one sentence.
    """
    import torch

    from p2pnode.tasks.compiler_import import postpone_compiler
    from p2pnode.tasks.validation import validate

    postpone_compiler()

    function = load_task(spec)
    name = spec if isinstance(spec, str) else getattr(spec, "__qualname__", repr(spec))
    _takes_a_shard(name, function, shard)
    if init_seed is None:
        init_seed = int(np.random.default_rng([shard.seed, shard.index, 2]).integers(1 << 62))
    with torch.random.fork_rng(devices=[]):
        if any(device.is_available() for device in (torch.cuda, torch.backends.mps, torch.xpu)):
            torch.manual_seed(init_seed)
        else:
            # `manual_seed` keeps a stack trace for each kind of device that is missing: a third of
            # a simulated node's set-up.
            torch.default_generator.manual_seed(init_seed)
        with _users_code(f"task '{name}' failed", "correct it and start again"):
            task = function(shard)
        return validate(name, task, first_order, is_known=is_known)


def _takes_a_shard(name: str, function: TaskFunction, shard: Shard) -> None:
    """Raise ConfigError when a call would fail for its arguments: that error's last line is ours,
    not the user's.
    """
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):  # a function written in C may have no signature
        return
    try:
        signature.bind(shard)
    except TypeError:
        raise ConfigError(
            f"task '{name}' must take one argument, the shard, not {signature}; correct it."
        ) from None


def _load_file(spec: str, path: Path) -> ModuleType:
    """Import a file by path, its directory importable as for a script.

    Never as `__main__`: code under that guard doesn't run.

    Imported once, as by Python, and again when it has changed: a simulation's nodes share the
    file's top-level values.
    """
    place = path.absolute()
    changed = path.stat().st_mtime_ns
    if (known := _LOADED.get(place)) is not None and known[0] == changed:
        return known[1]
    root, name = _package(place)
    for directory in (str(root), str(place.parent)):
        if directory not in sys.path:
            sys.path.insert(0, directory)
    found = importlib.util.spec_from_file_location(name, place)
    assert found is not None, "a .py file always has a loader"
    assert found.loader is not None, "and a module spec made from one names it"
    if "." in name:
        if getattr(sys.modules.get(name), "__file__", None) == str(place):
            return sys.modules[name]  # the program has it: a second module would have other classes
        with _users_code(f"task '{spec}' can't be imported: it failed"):
            importlib.import_module(name.rpartition(".")[0])  # relative imports look for it
    module = importlib.util.module_from_spec(found)
    sys.modules[name] = module  # dataclasses and typing look their module up here
    with (
        _users_code(f"task '{spec}' can't be imported: it failed"),
        # A program without a `__main__` guard: all above its last line is defined.
        suppress(NodeStartedByImport),
    ):
        found.loader.exec_module(module)
    _LOADED[place] = (changed, module)
    return module


def _package(place: Path) -> tuple[Path, str]:
    """Return the directory that a file's imports start from, and the file's module name: a dotted
    one if it is in a package.
    """
    stem = place.stem.replace(".", "_")  # a dot would make it a part of a package
    root = place.parent
    names = [stem]
    while (root / "__init__.py").is_file() and root.name.isidentifier():
        names.insert(0, root.name)
        root = root.parent
    return root, ".".join(names) if len(names) > 1 else f"p2pnode_task_{stem}"


def _load_module(spec: str, name: str) -> ModuleType:
    if os.getcwd() not in sys.path and "" not in sys.path:
        sys.path.append(os.getcwd())  # as `python -m` does; last, so that it shadows nothing
    with _users_code(f"task '{spec}' can't be imported: it failed"):
        try:
            return importlib.import_module(name)
        except ModuleNotFoundError as error:
            if not f"{name}.".startswith(f"{error.name}."):  # a module that it imports is missing
                raise
            raise ConfigError(
                f"task '{spec}': there is no module {error.name}; install it, or give the path of "
                "a file as path.py:function."
            ) from None


@contextmanager
def _users_code(what: str, remedy: str = "correct it") -> Iterator[None]:
    """Turn any failure of the user's code in this context into one sentence, which begins with
    `what`.

    `sys.argv` has no arguments meanwhile: a script that reads its own must not get ours.
    """
    arguments = sys.argv
    sys.argv = sys.argv[:1]
    try:
        yield
    except ConfigError:
        raise
    except SystemExit as error:
        raise ConfigError(
            f"{what} {failure_location(error)}, which ends a program; put that under if __name__ "
            "== '__main__'."
        ) from error
    except Exception as error:
        raise ConfigError(f"{what} {failure_location(error)}; {remedy}.") from error
    finally:
        sys.argv = arguments


def _module_address(module: str) -> str | None:
    """Return the part of a task's text before the colon; None when another process can't import
    `module`.
    """
    if module != "__main__":
        return module
    main = sys.modules["__main__"]
    if main.__spec__ is not None:  # started with `python -m`
        return main.__spec__.name
    file = getattr(main, "__file__", None)
    return (
        str(Path(file).absolute())
        if file and file.endswith(".py") and Path(file).is_file()
        else None
    )
