"""Import a function or a class by its name: `module:name` or `path.py:name`, as in WSGI.

Arguments may follow; see `arguments.py`. A name must come from the local user's own settings, never
from a peer or an invitation. `subject` is the setting that holds it, such as "task" or "merge".
"""

import importlib
import importlib.util
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode, NodeStartedByImport, did_you_mean
from p2pnode.paths import is_file
from p2pnode.user_code.arguments import parse_arguments, split_arguments
from p2pnode.user_code.errors import describe_type, failure_location
from p2pnode.user_code.workers import fork_by_default

# Imported files, each with its modification time in nanoseconds.
_imported_files: dict[Path, tuple[int, ModuleType]] = {}


def load_code(subject: str, spec: object) -> Any:
    """Return what `spec` names, bound to its arguments. Anything but a string is returned as it is.

    Raises:
        ConfigError: There is no such name, or its module cannot be imported.
    """
    if not isinstance(spec, str):
        return spec
    location, name = locate(subject, spec)
    target: Any = (
        _load_file(subject, spec, Path(location))
        if location.endswith(".py")
        else _load_module(subject, spec, location)
    )
    for part in name.split("."):
        if not hasattr(target, part):
            raise ConfigError(
                f"{subject} '{spec}': {location} has no '{name}'{did_you_mean(name, dir(target))}",
                "check the name",
                code=ErrorCode.TASK_NOT_FOUND,
                subject=subject,
            )
        target = getattr(target, part)
    if arguments := split_arguments(spec)[1]:
        args, keywords = parse_arguments(arguments)
        with reporting_user_errors(subject, f"{subject} '{spec}' failed"):
            return partial(target, *args, **keywords)
    return target


def load_function(subject: str, spec: object) -> Callable[..., Any]:
    """Like `load_code`, for a function. Its exceptions become a `ConfigError` too."""
    function = load_code(subject, spec)
    if not callable(function):
        raise ConfigError(
            f"invalid {subject}: expected a function or its name, got {describe_type(function)}",
            code=ErrorCode.INVALID_VALUE,
            subject=subject,
        )

    def call(*arguments: object) -> Any:
        with reporting_user_errors(subject, f"{subject} '{name_of(spec)}' failed"):
            return function(*arguments)

    return call


def locate(subject: str, spec: str) -> tuple[str, str]:
    """Return the module or file in `spec`, and the name within it. This imports nothing.

    Raises:
        ConfigError: There is no such file.
    """
    location, _, name = split_arguments(spec)[0].rpartition(":")
    location = os.path.expanduser(location)  # A shell expands `~` only at the start of a word.
    if location.endswith(".py") and not is_file(Path(location)):
        raise ConfigError(
            f"{subject} '{spec}': there is no file {location}",
            "pass the path of a Python file",
            code=ErrorCode.TASK_NOT_FOUND,
            subject=subject,
        )
    return location, name


def unbound(code: Any) -> Any:
    """Return a function or a class without the arguments that are bound to it."""
    return code.func if isinstance(code, partial) else code


def name_of(code: object) -> str:
    """Return a short name of a function, a class or an object, for messages and labels."""
    if isinstance(code, str):
        return code
    code = unbound(code)
    return str(getattr(code, "name", "") or getattr(code, "__name__", type(code).__name__))


def _load_file(subject: str, spec: str, path: Path) -> ModuleType:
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
        with reporting_user_errors(subject, f"{subject} '{spec}' can't be imported: it failed"):
            importlib.import_module(name.rpartition(".")[0])  # Needed by relative imports.
    module = importlib.util.module_from_spec(module_spec)
    sys.modules[name] = module  # dataclasses and typing look the module up here.
    fork_by_default()  # Any other worker would fail to import the module by that name.
    with (
        reporting_user_errors(subject, f"{subject} '{spec}' can't be imported: it failed"),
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
    while is_file(root / "__init__.py") and root.name.isidentifier():
        names.insert(0, root.name)
        root = root.parent
    return root, ".".join(names) if len(names) > 1 else f"p2pnode_task_{stem}"


def _load_module(subject: str, spec: str, name: str) -> ModuleType:
    if os.getcwd() not in sys.path and "" not in sys.path:
        sys.path.append(os.getcwd())  # Like `python -m`, but last, so that it shadows nothing.
    with reporting_user_errors(subject, f"{subject} '{spec}' can't be imported: it failed"):
        try:
            return importlib.import_module(name)
        except ModuleNotFoundError as error:
            if not f"{name}.".startswith(f"{error.name}."):  # One of its own imports is missing.
                raise
            raise ConfigError(
                f"{subject} '{spec}': there is no module {error.name}",
                "install it",
                "pass the path of a file as path.py:name",
                code=ErrorCode.TASK_NOT_FOUND,
                subject=subject,
            ) from None


@contextmanager
def reporting_user_errors(subject: str, prefix: str, *hints: str) -> Iterator[None]:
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
            f"{prefix} {failure_location(error)}, which exits the program",
            "move that call under if __name__ == '__main__'",
            code=ErrorCode.TASK_FAILED,
            subject=subject,
        ) from error
    except Exception as error:
        raise ConfigError(
            f"{prefix} {failure_location(error)}",
            *hints,
            code=ErrorCode.TASK_FAILED,
            subject=subject,
        ) from error
    finally:
        sys.argv = arguments
