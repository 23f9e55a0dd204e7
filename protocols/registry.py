"""Lookup of interchangeable classes and functions by name: merge rules, model encodings, metric
sinks.

A registry is a mapping from names to places, such as `"FedAvg":
"p2pnode.protocols.merging.mean:FedAvg"`. A place is imported on demand, so that a process without
torch can name a rule that another process uses. Must never import a place that isn't written in a
registry of our own.
"""

from __future__ import annotations

from collections.abc import Mapping
from difflib import SequenceMatcher
from importlib import import_module
from typing import Any


def load(kind: str, registry: Mapping[str, str], name: str) -> Any:
    """Create the object named `name`, without arguments. Errors as `check_name`."""
    return find(kind, registry, name)()


def find(kind: str, registry: Mapping[str, str], name: str) -> Any:
    """Return the class or function that creates the object named `name`. Errors as `check_name`."""
    check_name(kind, registry, name)
    module, _, made_by = registry[name].partition(":")
    return getattr(import_module(module), made_by)


def check_name(kind: str, registry: Mapping[str, str], name: str) -> None:
    """Raise ValueError, with the known names, the nearest first, unless `name` is one."""
    if name not in registry:
        nearest = sorted(
            registry, key=lambda known: -SequenceMatcher(None, name.lower(), known.lower()).ratio()
        )
        raise ValueError(f"there is no {kind} '{name}'; take one of {', '.join(nearest)}")
