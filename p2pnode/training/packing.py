"""x"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import (
    raw_bytes,
)
from p2pnode.storage.safetensors import Entry

NESTING_MAX = 16  # of an optimizer's state; torch's own have four levels

Tensors = dict[str, Tensor]
Json = Any  # JSON: None, bool, int, float, str, or a list whose first item names its type

DTYPE_NAMES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint64: "U64",
    torch.uint32: "U32",
    torch.uint16: "U16",
    torch.uint8: "U8",
    torch.bool: "BOOL",
    torch.complex64: "C64",
}


class UnwritableError(Exception):
    """Error for a value that is neither a plain tensor nor plain data; the text names it."""


def pack_value(value: Any, name: str, tensors: Tensors, depth: int = 0) -> Json:
    """Return `value` as JSON; each tensor in it goes into `tensors` under `name` and a number.

    Raises UnwritableError.
    """
    if depth > NESTING_MAX:
        raise UnwritableError(f"it is nested more than {NESTING_MAX} deep")
    match value:
        # Older safetensors have no such dtype.
        case Tensor() if value.is_complex() and value.layout == torch.strided:
            return [
                "complex",
                pack_value(torch.view_as_real(value.detach()), name, tensors, depth + 1),
            ]
        case None | bool() | int() | float() | str() if type(value) in (
            type(None),
            bool,
            int,
            float,
            str,
        ):
            return value
        case Tensor() if (
            type(value) in (Tensor, torch.nn.Parameter)
            and value.layout == torch.strided
            and value.dtype in DTYPE_NAMES
        ):
            place = f"{name}.{len(tensors)}"
            tensors[place] = value.detach()
            return ["tensor", place]
        case list() | tuple() if type(value) in (list, tuple):
            return [
                type(value).__name__,
                *(pack_value(item, name, tensors, depth + 1) for item in value),
            ]
        case dict():  # a defaultdict too
            pairs = [
                [pack_value(part, name, tensors, depth + 1) for part in pair]
                for pair in value.items()
            ]
            return ["dict", *pairs]
    raise UnwritableError(f"it holds a {type(value).__name__}")


def unpack_value(tree: Json, tensor: Callable[[str], Tensor]) -> Any:
    """Return the value that `pack_value` turned into `tree`.

    `tensor` returns a tensor by name. Raises ValueError for other JSON.
    """
    match tree:
        case None | bool() | int() | float() | str():
            return tree
        case ["tensor", str() as place]:
            return tensor(place)
        case ["complex", parts]:
            return torch.view_as_complex(unpack_value(parts, tensor))
        case ["list", *items]:
            return [unpack_value(item, tensor) for item in items]
        case ["tuple", *items]:
            return tuple(unpack_value(item, tensor) for item in items)
        case ["dict", *pairs]:
            return {unpack_value(key, tensor): unpack_value(value, tensor) for key, value in pairs}
    raise ValueError(f"unknown value {str(tree)[:40]!r}")


def tensor_entry(name: str, value: Tensor) -> Entry:
    return Entry(name, DTYPE_NAMES[value.dtype], tuple(value.shape), lambda: raw_bytes(value))
