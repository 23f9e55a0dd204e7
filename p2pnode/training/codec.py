"""Encode and decode the messages between a node and its trainer.

A frame is a big-endian length of four bytes, followed by a msgpack array:

* A request is the name of its class and its fields in order. Paths are absolute.
* An answer is `["done", RESULT, SECONDS]` or `["failed", KIND, TEXT, CODE, SUBJECT, SECONDS]`.
  KIND is a key of `FAILURES`, or "crash" if the trainer is about to exit.
* Any number of `["beat", SECONDS]` may precede the answer.

SECONDS is the time since the trainer's previous message (see `watchdog.py`). Decoding builds only
the classes in `messages.py`; nothing is unpickled.
"""

from __future__ import annotations

import dataclasses
import os
import traceback
from collections.abc import Mapping
from enum import Enum
from functools import cache
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, NewType, Union, get_args, get_origin, get_type_hints

import msgpack

from p2pnode.errors import ConfigError, DiskError, ErrorCode, P2PNodeError
from p2pnode.training.errors import TrainerError
from p2pnode.training.messages import REQUESTS, Request, Result

LENGTH_BYTES = 4
FRAME_BYTES_MAX = 1 << 29  # A sparse update of a 2 GiB model takes 256 MiB in canonical form.

# Failures that the trainer survives. A subclass comes before its base class.
FAILURES: Mapping[str, type[P2PNodeError]] = {
    "disk": DiskError,
    "config": ConfigError,
    "trainer": TrainerError,
}

_type_hints = cache(get_type_hints)
_REQUEST_TYPES = {kind.__name__: kind for kind in REQUESTS}
# The `T` of each `Request[T]`.
_RESULT_TYPES = {kind: get_args(kind.__orig_bases__[0])[0] for kind in REQUESTS}  # type: ignore[attr-defined]


def encode_frame(items: list[Any]) -> bytes:
    """Return one message as bytes, with its length in front."""
    data: bytes = msgpack.packb(items, default=_to_msgpack)
    return len(data).to_bytes(LENGTH_BYTES, "big") + data


def decode_frame(data: bytes) -> list[Any]:
    """Decode a frame whose length prefix has been removed."""
    return list(msgpack.unpackb(data, use_list=False))


def encode_request(request: Request[Any]) -> bytes:
    """Return a request as a frame."""
    return encode_frame([type(request).__name__, *_field_values(request)])


def decode_request(data: bytes) -> Request[Any]:
    """Decode a request whose length prefix has been removed.

    Raises:
        ValueError: `data` is not a valid request.
    """
    name, *fields = decode_frame(data)
    if name not in _REQUEST_TYPES:
        raise ValueError(f"unknown request {name!r}")
    request: Request[Any] = _from_msgpack(_REQUEST_TYPES[name], tuple(fields))
    return request


def describe_failure(error: BaseException) -> list[Any]:
    """Return the items of the answer that reports `error`, without SECONDS."""
    if not isinstance(error, P2PNodeError):
        text = "".join(traceback.format_exception(error))
        return ["failed", "crash", text, ErrorCode.TRAINER_FAILED.value, None]
    kinds = (kind for kind, error_type in FAILURES.items() if isinstance(error, error_type))
    return ["failed", next(kinds, "trainer"), str(error), error.code.value, error.subject]


def decode_result(request: Request[Any], data: Any) -> Any:
    """Convert RESULT to the type that `request` declares.

    Raises:
        ValueError: `data` does not have that type.
    """
    return _from_msgpack(_RESULT_TYPES[type(request)], data)


def decode_answer(
    request: Request[Result], items: list[Any], crash_type: type[Exception]
) -> Result:
    """Return the result in an answer, or raise the failure that it reports.

    Args:
        request: The request that was answered.
        items: The answer, without SECONDS.
        crash_type: The exception to raise if the trainer crashed or the answer is malformed.

    Raises:
        P2PNodeError: One of `FAILURES`, with the code and subject that it had in the trainer.
    """
    name = type(request).__name__
    match items:
        case ["done", data]:
            try:
                result: Result = decode_result(request, data)
            except ValueError as error:
                raise crash_type(f"it answered {name} with {error}") from None
            return result
        case ["failed", str() as kind, str() as text, str() as code, str() | None as subject]:
            if kind not in FAILURES or code not in list(ErrorCode):
                raise crash_type(text)
            raise FAILURES[kind](text, code=ErrorCode(code), subject=subject)
    raise crash_type(f"it answered {name} with {str(items)[:40]}")


def _to_msgpack(value: Any) -> Any:
    """Convert a type that msgpack does not know: a path, an enum or a dataclass."""
    if isinstance(value, Path):
        return os.path.abspath(value)
    if isinstance(value, Enum):
        return value.value
    return _field_values(value)


def _field_values(record: Any) -> list[Any]:
    return [getattr(record, field.name) for field in dataclasses.fields(record)]


def _from_msgpack(kind: Any, data: Any) -> Any:
    """Convert decoded msgpack data to a value of type `kind`, or raise ValueError."""
    if isinstance(kind, NewType):
        return _from_msgpack(kind.__supertype__, data)
    if isinstance(kind, type) and dataclasses.is_dataclass(kind) and isinstance(data, tuple):
        names = [field.name for field in dataclasses.fields(kind)]
        if len(data) == len(names):
            hints = _type_hints(kind)
            pairs = zip(names, data, strict=True)
            return kind(**{name: _from_msgpack(hints[name], item) for name, item in pairs})
    elif kind is Path and isinstance(data, str):
        return Path(data)
    elif isinstance(kind, type) and issubclass(kind, Enum):
        return kind(data)
    elif get_origin(kind) in (Union, UnionType):
        [inner_type] = (option for option in get_args(kind) if option is not NoneType)
        return None if data is None else _from_msgpack(inner_type, data)
    elif get_origin(kind) is tuple and isinstance(data, tuple):
        item_types = get_args(kind)
        if item_types[-1] is Ellipsis:
            return tuple(_from_msgpack(item_types[0], item) for item in data)
        if len(item_types) == len(data):
            return tuple(map(_from_msgpack, item_types, data))
    elif isinstance(data, (float, int) if kind is float else get_origin(kind) or kind):
        return data
    raise ValueError(f"{type(data).__name__} instead of {getattr(kind, '__name__', kind)}")
