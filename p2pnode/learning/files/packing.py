"""Convert nested state, such as an optimizer's, to JSON and a flat dictionary of tensors.

This replaces pickle, so that loading a checkpoint cannot run code.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor

from p2pnode.protocols.encoding.streamed import Source, pieces, sources_of
from p2pnode.protocols.encoding.tensors import raw_bytes
from p2pnode.storage.safetensors import Entry

NESTING_MAX = 16  # The state of torch's optimizers has four levels.

Tensors = dict[str, Tensor]
Json = Any  # None, bool, int, float, str, or a list whose first item names its type

_PLAIN_TYPES = (type(None), bool, int, float, str)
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
    """A value is neither a plain tensor nor plain data."""


def pack_value(value: Any, name: str, tensors: Tensors, depth: int = 0) -> Json:
    """Return `value` as JSON, and add its tensors to `tensors` as `<name>.<number>`.

    Raises:
        UnwritableError: `value` contains something else, or is nested too deeply.
    """
    if depth > NESTING_MAX:
        raise UnwritableError(f"it is nested more than {NESTING_MAX} deep")
    match value:
        # Stored as pairs of reals, because safetensors has no complex128.
        case Tensor() if value.is_complex() and value.layout == torch.strided:
            return [
                "complex",
                pack_value(torch.view_as_real(value.detach()), name, tensors, depth + 1),
            ]
        case _ if type(value) in _PLAIN_TYPES:
            return value
        case Tensor() if (
            type(value) in (Tensor, torch.nn.Parameter)
            and value.layout == torch.strided
            and value.dtype in DTYPE_NAMES
        ):
            tensor_name = f"{name}.{len(tensors)}"
            tensors[tensor_name] = value.detach()
            return ["tensor", tensor_name]
        case list() | tuple() if type(value) in (list, tuple):
            return [
                type(value).__name__,
                *(pack_value(item, name, tensors, depth + 1) for item in value),
            ]
        case dict():  # Includes defaultdict.
            pairs = [
                [pack_value(part, name, tensors, depth + 1) for part in pair]
                for pair in value.items()
            ]
            return ["dict", *pairs]
    raise UnwritableError(f"it holds a {type(value).__name__}")


def unpack_value(tree: Json, tensor: Callable[[str], Tensor]) -> Any:
    """Invert `pack_value`, using `tensor` to look up tensors by name.

    Raises:
        ValueError: `tree` did not come from `pack_value`.
    """
    match tree:
        case None | bool() | int() | float() | str():
            return tree
        case ["tensor", str() as tensor_name]:
            return tensor(tensor_name)
        case ["complex", parts]:
            return torch.view_as_complex(unpack_value(parts, tensor))
        case ["list", *items]:
            return [unpack_value(item, tensor) for item in items]
        case ["tuple", *items]:
            return tuple(unpack_value(item, tensor) for item in items)
        case ["dict", *pairs]:
            return {unpack_value(key, tensor): unpack_value(value, tensor) for key, value in pairs}
    raise ValueError(f"unknown value {str(tree)[:40]!r}")


def tensor_entries(tensors: Mapping[str, Source]) -> Iterator[Entry]:
    """Yield entries for `write_tensors` that copy or compute one piece at a time."""
    for name, source in sources_of(tensors).items():
        data = partial(_raw_pieces, source)
        yield Entry(name, DTYPE_NAMES[source.dtype], tuple(source.shape), data)


def _raw_pieces(source: Source) -> Iterator[memoryview]:
    return map(raw_bytes, pieces(source))
