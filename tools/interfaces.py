"""Snapshots of the public Python API, the settings and the commands, without any help text.

`tools.api_page` defines the public API. Special methods, such as `__enter__`, are always
public.
"""

import inspect
import pkgutil
import re
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from enum import Enum
from typing import Any

import typer

from p2pnode.cli.commands import application
from p2pnode.cli.render import ExitStatus
from p2pnode.config.config import Config, config_key
from tools.api_page import ENTRIES, public_fields, written_signature, written_type

# `__init__` depends on the entry.
_INTERNAL_METHODS = ("__init__", "__post_init__", "__annotate_func__")


def public_objects() -> dict[str, Any]:
    """Return all public functions, classes, methods and properties by their dotted names."""
    objects = {}
    for entry in ENTRIES:
        if entry.needs_extra:
            continue
        path = entry.path
        value = pkgutil.resolve_name(path)
        objects[path] = value
        if not inspect.isclass(value):
            continue
        names = entry.member_names(value)
        if entry.is_constructed:
            names.append("__init__")
        for name in (*names, *_special_methods(value)):
            member = getattr(value, name)
            if inspect.isfunction(member) or isinstance(member, property):
                objects[f"{path}.{name}"] = member
    return objects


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
            yield f"{path}: {written_signature(value.fget).return_annotation}"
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
        yield from sorted(
            f"{path}.{spec.name}: {written_type(cls, spec.name)}" for spec in public_fields(cls)
        )


def _describe_function(path: str, function: Any) -> str:
    signature = written_signature(function)
    parameters = [item.replace(annotation=item.empty) for item in signature.parameters.values()]
    is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
    keyword = "async def" if is_async else "def"
    return f"{keyword} {path}{inspect.Signature(parameters)} -> {signature.return_annotation}"


def settings() -> Iterator[str]:
    for spec in sorted(fields(Config), key=lambda spec: spec.name):
        rules = spec.metadata
        line = f"{config_key(spec.name)}: {written_type(Config, spec.name)} = {spec.default!r}"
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
