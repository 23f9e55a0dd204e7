"""The public interfaces are exported, documented, and unchanged since their snapshots."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from typing import Any, get_args, get_origin, get_type_hints

import pytest
import torch
from numpy.typing import ArrayLike

import p2pnode
import p2pnode.status
from tests.golden import snapshots
from tests.golden.interfaces import public_objects, reference_entries

# Forward references, and names that the package imports only for type checkers.
LAZY_NAMES = {
    "ArrayLike": ArrayLike,
    "Data": Any,
    "Optimizer": torch.optim.Optimizer,
    "Shard": p2pnode.Shard,
    "Task": p2pnode.Task,
    "Tensor": torch.Tensor,
    "nn": torch.nn,
}


def exports() -> dict[str, Any]:
    return {
        f"{module.__name__}.{name}": getattr(module, name)
        for module in (p2pnode, p2pnode.status)
        for name in module.__all__
    }


def returned_types(value: Any) -> list[Any]:
    """Return the result type of a function or property, or the field types of a dataclass."""
    hints = get_type_hints(value.fget if isinstance(value, property) else value, localns=LAZY_NAMES)
    if is_dataclass(value):
        return [hints[spec.name] for spec in fields(value)]
    return [hints.get("return")]


def package_classes(hints: Any) -> Iterator[type]:
    for hint in hints:
        cls = get_origin(hint) or hint
        if inspect.isclass(cls) and cls.__module__.startswith("p2pnode."):
            yield cls
        yield from package_classes(hint if isinstance(hint, list) else get_args(hint))


@pytest.mark.parametrize("name", snapshots.SNAPSHOTS)
def test_interface_matches_snapshot(name: str) -> None:
    saved = (snapshots.DIRECTORY / name).read_text("utf-8").splitlines()
    assert list(snapshots.SNAPSHOTS[name]()) == saved, (
        "if docs/reference/compatibility.md allows this change, run "
        "`python -m tests.golden.snapshots` and update CHANGELOG.md"
    )


def test_reference_lists_exactly_the_exported_names() -> None:
    documented = {path for path in reference_entries() if ".integrations." not in path}
    assert documented == set(exports())


def test_every_returned_type_is_exported() -> None:
    exported = set(exports().values())
    missing = [
        (path, cls)
        for path, value in public_objects().items()
        for cls in package_classes(returned_types(value))
        if cls not in exported
    ]
    assert missing == []


def test_arguments_and_results_are_documented() -> None:
    objects = public_objects()
    missing = []
    for path, function in objects.items():
        if not inspect.isfunction(function):
            continue
        docstring = objects[path.removesuffix(".__init__")].__doc__ or ""
        signature = inspect.signature(function)
        labels = [name for name in signature.parameters if name != "self"]
        if str(signature.return_annotation) != "None":
            labels.append("(Returns|Yields)")
        missing += [
            (path, label) for label in labels if not re.search(rf"\n[ *]*{label}:", docstring)
        ]
    assert missing == []
