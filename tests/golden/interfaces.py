"""Snapshots of the public Python API, the settings and the commands, without any help text.

The reference pages define the public API: a class's methods are public unless its entry there has
a `members` list that omits them. Special methods, such as `__enter__`, are always public.
"""

from __future__ import annotations

import inspect
import pkgutil
import re
from collections.abc import Iterator
from dataclasses import Field, fields, is_dataclass
from enum import Enum
from pathlib import Path
from typing import Any

import typer

from p2pnode import NodeStatus
from p2pnode.cli.commands import application
from p2pnode.cli.render import ExitStatus
from p2pnode.config.config import Config, config_key

REFERENCE = Path(__file__).parents[2] / "docs/reference"
_ENTRY = re.compile(r"^::: (\S+)\n((?: .*\n)*)", re.MULTILINE)
# `__init__` depends on the options. Python 3.14 adds `__annotate_func__`.
_INTERNAL_METHODS = ("__init__", "__post_init__", "__annotate_func__")


def reference_entries() -> dict[str, str]:
    """Return the mkdocstrings options of each documented name."""
    pages = [(REFERENCE / name).read_text("utf-8") for name in ("python-api.md", "status.md")]
    return dict(_ENTRY.findall("\n".join(pages)))


def public_objects() -> dict[str, Any]:
    """Return all public functions, classes, methods and properties by their dotted names."""
    objects = {}
    for path, options in reference_entries().items():
        if path.endswith(".SwarmCallback"):  # Needs an extra. `LoopCallback` has its interface.
            continue
        value = pkgutil.resolve_name(path)
        objects[path] = value
        if not inspect.isclass(value):
            continue
        names = [name for name in vars(value) if not name.startswith("_")]
        if listed := re.search(r"members: \[([^]]*)\]", options):
            names = re.findall(r"\w+", listed[1])
        if "merge_init_into_class: false" not in options and not issubclass(value, Enum):
            names.append("__init__")
        for name in (*names, *_special_methods(value)):
            member = getattr(value, name)
            if inspect.isfunction(member) or isinstance(member, property):
                objects[f"{path}.{name}"] = member
    return objects


def public_fields(cls: Any) -> list[Field[Any]]:
    """Return the fields of a dataclass. Of `NodeStatus`, only those in its page's table count."""
    if cls is not NodeStatus:
        internal = re.findall(r"(\w+): Internal\.", cls.__doc__)
        return [spec for spec in fields(cls) if spec.init and spec.name not in internal]
    cells = re.findall(r"^\| (`[^|]+)", (REFERENCE / "status.md").read_text("utf-8"), re.MULTILINE)
    specs = {spec.name: spec for spec in fields(cls)}
    return [specs[name] for name in re.findall(r"\w+", "".join(cells))]


def _special_methods(cls: type) -> Iterator[str]:
    """Yield the special methods in the source of `cls`, but none that a dataclass generates."""
    for name, member in vars(cls).items():
        if not name.startswith("__") or name in _INTERNAL_METHODS:
            continue
        if inspect.isfunction(member) and member.__code__.co_filename == inspect.getfile(cls):
            yield name


def python_api() -> Iterator[str]:
    for path, value in sorted(public_objects().items()):
        if inspect.isclass(value):
            yield from _describe_class(path, value)
        elif isinstance(value, property):
            yield f"{path}: {value.fget.__annotations__['return']}"
        else:
            yield _describe_function(path, value)


def _describe_class(path: str, cls: type) -> Iterator[str]:
    yield f"class {path}({', '.join(base.__name__ for base in cls.__bases__)})"
    if issubclass(cls, Enum):
        for name, member in sorted(cls.__members__.items()):
            value = f" = {member.value!r}" if isinstance(member.value, str) else ""
            yield f"{path}.{name}{value}"
    elif not is_dataclass(cls):
        assigned = re.findall(r"self\.([a-z]\w*)(?::[^=\n]+)? = ", inspect.getsource(cls))
        documented = (cls.__doc__ or "").partition("Attributes:")[2]
        yield from (f"{path}.{name}" for name in sorted(set(assigned)) if f" {name}:" in documented)
    elif cls is not Config:
        yield from sorted(f"{path}.{spec.name}: {spec.type}" for spec in public_fields(cls))


def _describe_function(path: str, function: Any) -> str:
    signature = inspect.signature(function)
    parameters = [item.replace(annotation=item.empty) for item in signature.parameters.values()]
    is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
    keyword = "async def" if is_async else "def"
    return f"{keyword} {path}{inspect.Signature(parameters)} -> {signature.return_annotation}"


def settings() -> Iterator[str]:
    for spec in sorted(fields(Config), key=lambda spec: spec.name):
        rules = spec.metadata
        line = f"{config_key(spec.name)}: {spec.type} = {spec.default!r}"
        if rules["low"] is not None:
            line += f", from {rules['low']} to {rules['high']}"
        if rules["choices"]:
            line += f", one of {sorted(rules['choices'])}"
        yield line


def commands() -> Iterator[str]:
    yield from _describe_command("p2pnode", typer.main.get_command(application()))
    yield from (f"exit status {status.value} {status.name}" for status in ExitStatus)


def _describe_command(path: str, command: Any) -> Iterator[str]:
    yield path
    options = []
    for parameter in command.params:
        required = " (required)" if parameter.required else ""
        if parameter.param_type_name == "argument":
            yield f"{path} {parameter.name.upper()}{required}"
        elif not parameter.hidden:
            names = ", ".join([*parameter.opts, *parameter.secondary_opts])
            value = "" if parameter.is_flag else " VALUE"
            default = "" if parameter.default is None else f" = {parameter.default!r}"
            options.append(f"{path} {names}{value}{required}{default}")
    yield from sorted(options)
    for name, subcommand in sorted(getattr(command, "commands", {}).items()):
        yield from _describe_command(f"{path} {name}", subcommand)
