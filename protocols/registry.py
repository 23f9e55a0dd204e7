"""Look up interchangeable classes and functions by name.

A registry maps names to import paths, as in `"Mean": "p2pnode.protocols.merging.mean:Mean"`.
Imports are lazy, so a process without torch can name a rule that another process uses. Only paths
from our own registries are imported, never paths from user or peer input.
"""

from collections.abc import Mapping
from difflib import SequenceMatcher
from pkgutil import resolve_name
from typing import Any


def load(kind: str, registry: Mapping[str, str], name: str) -> Any:
    """Call the named class or function without arguments. See `check_name` for errors."""
    return find(kind, registry, name)()


def find(kind: str, registry: Mapping[str, str], name: str) -> Any:
    """Import the named class or function. See `check_name` for errors."""
    check_name(kind, registry, name)
    return resolve_name(registry[name])


def check_name(kind: str, registry: Mapping[str, str], name: str) -> None:
    """Raise `ValueError` if `name` is unknown, listing the known names by similarity."""
    if name not in registry:
        nearest = sorted(
            registry, key=lambda known: -SequenceMatcher(None, name.lower(), known.lower()).ratio()
        )
        raise ValueError(f"unknown {kind} '{name}'; choose from {', '.join(nearest)}")


def is_user_code(value: object) -> bool:
    """Return True for an object or a name like `file.py:Name`, and False for a built-in name."""
    return not isinstance(value, str) or ":" in value
