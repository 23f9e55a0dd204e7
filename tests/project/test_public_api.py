"""The public interfaces are exported, documented, and unchanged since their snapshots."""

import inspect
import re
from collections.abc import Iterator
from dataclasses import is_dataclass
from typing import Any, get_args, get_origin, get_type_hints

import pytest
import torch
from numpy.typing import ArrayLike, NDArray

import p2pnode
from tools import snapshots
from tools.api_page import ENTRIES, public_fields
from tools.interfaces import public_objects

# Forward references, and names that the package imports only for type checkers.
LAZY_NAMES = {
    "ArrayLike": ArrayLike,
    "NDArray": NDArray,
    "Data": Any,
    "Optimizer": torch.optim.Optimizer,
    "Shard": p2pnode.Shard,
    "T": Any,  # `get_type_hints` of a method doesn't see the type parameters of its class.
    "Task": p2pnode.Task,
    "Tensor": torch.Tensor,
    "nn": torch.nn,
}
# Python calls these, and the class's docstring describes their effect.
IMPLICIT_METHODS = ("__enter__", "__exit__", "__aenter__", "__aexit__", "__str__", "__reduce__")


def exports() -> dict[str, Any]:
    return {f"p2pnode.{name}": getattr(p2pnode, name) for name in p2pnode.__all__}


def returned_types(value: Any) -> list[Any]:
    """Return the result type of a function or property, or the field types of a dataclass."""
    hints = get_type_hints(value.fget if isinstance(value, property) else value, localns=LAZY_NAMES)
    if is_dataclass(value):
        return [hints[spec.name] for spec in public_fields(value)]
    return [hints.get("return")]


def package_classes(hints: Any) -> Iterator[type]:
    for hint in hints:
        cls = get_origin(hint) or hint
        if inspect.isclass(cls) and cls.__module__.startswith("p2pnode."):
            yield cls
        yield from package_classes(hint if isinstance(hint, list) else get_args(hint))


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.realtime) if name == "downloads.txt" else name
        for name in snapshots.SNAPSHOTS
    ],
)
def test_interface_matches_snapshot(name: str) -> None:
    saved = (snapshots.DIRECTORY / name).read_text("utf-8").splitlines()
    assert list(snapshots.SNAPSHOTS[name]()) == saved, (
        "if CONTRIBUTING.md allows this change, run "
        "`python -m tools.snapshots` and update CHANGELOG.md"
    )


def test_reference_lists_exactly_the_exported_names() -> None:
    documented = {entry.path for entry in ENTRIES if ".integrations." not in entry.path}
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
        if not inspect.isfunction(function) or path.endswith(IMPLICIT_METHODS):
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
