"""Inspect a task's optimizer: its settings and the shape of its state."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from p2pnode.learning.files.packing import Json, Tensors, UnwritableError, pack_value
from p2pnode.tasks.combined_optimizer import parts_of


def copy_rate(rate: Any) -> Any:
    """Copy a learning rate, which may be a tensor."""
    return rate.clone() if isinstance(rate, Tensor) else rate


def qualified_name(optimizer: Optimizer) -> str:
    """Return the module and name of an optimizer's class, or those of its parts."""
    kinds = map(type, parts_of(optimizer))
    return " and ".join(f"{kind.__module__}.{kind.__qualname__}" for kind in kinds)


def plain_settings(optimizer: Optimizer) -> list[dict[str, Json]]:
    """Return each group's JSON-serializable settings, to detect that the user has edited one."""
    return [dict(_plain_items(group)) for group in optimizer.param_groups]


def _plain_items(group: dict[str, Any]) -> Iterator[tuple[str, Json]]:
    for key, value in group.items():
        tensors: Tensors = {}
        with suppress(UnwritableError):
            tree = pack_value(value, "", tensors)
            if not tensors:
                yield key, tree


def have_same_structure(first: Any, second: Any) -> bool:
    """Return True if two states have tensors of the same shapes and dtypes in the same places."""
    if isinstance(first, Tensor):
        return isinstance(second, Tensor) and (first.shape, first.dtype) == (
            second.shape,
            second.dtype,
        )
    if isinstance(first, dict):
        return (
            isinstance(second, dict)
            and first.keys() == second.keys()
            and all(have_same_structure(first[key], second[key]) for key in first)
        )
    if isinstance(first, list | tuple):
        return (
            isinstance(second, list | tuple)
            and len(first) == len(second)
            and all(map(have_same_structure, first, second, strict=True))
        )
    return True
