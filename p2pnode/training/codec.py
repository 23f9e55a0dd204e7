"""Codec of the messages between a node and its trainer.

Owns the form of a frame. Must never build anything from bytes but the classes of `messages.py`: no
pickle.

A frame is a length of four bytes, big-endian, and a msgpack array. A request is its class's name
and its fields in order; a path travels absolute. The answer is `["done", RESULT, SECONDS]` or
`["failed", WHY, TEXT, SECONDS]`. Before it there may be any number of `["beat", SECONDS]`. SECONDS
is how long the trainer was silent before that message (see `watchdog.py`). WHY is a name in
`FAILURES`, or `crash`.
"""

from __future__ import annotations

import dataclasses
import os
from functools import cache
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, NewType, Union, get_args, get_origin, get_type_hints

import msgpack

from p2pnode.errors import ConfigError, DiskError
from p2pnode.training.messages import REQUESTS, Request, Result

LENGTH_BYTES = 4
FRAME_BYTES_MAX = 1 << 26  # leaf hashes of a 2 GiB model are 256 KiB, a traceback less
FAILURES = {"config": ConfigError, "disk": DiskError}  # failures that aren't the trainer's fault

_hints = cache(get_type_hints)
_KINDS = {kind.__name__: kind for kind in REQUESTS}
_RESULTS = {kind: get_args(kind.__orig_bases__[0])[0] for kind in REQUESTS}  # type: ignore[attr-defined]  # the type in the brackets


def frame(words: list[Any]) -> bytes:
    """Return the bytes of one message."""
    data: bytes = msgpack.packb(words, default=_plain)
    return len(data).to_bytes(LENGTH_BYTES, "big") + data


def words_in(data: bytes) -> list[Any]:
    """Decode a frame's content, without its length."""
    return list(msgpack.unpackb(data, use_list=False))


def request_frame(request: Request[Any]) -> bytes:
    """Return a request as a frame."""
    return frame([type(request).__name__, *_fields(request)])


def request_in(data: bytes) -> Request[Any]:
    """Decode the request in a frame's content. Raises ValueError for anything else."""
    name, *fields = words_in(data)
    if name not in _KINDS:
        raise ValueError(f"unknown request {name!r}")
    request: Request[Any] = _made(_KINDS[name], tuple(fields))
    return request


def result_in(request: Request[Any], data: Any) -> Any:
    """Decode the result that `request` declares from the data after "done".

    Raises ValueError for anything else.
    """
    return _made(_RESULTS[type(request)], data)


def answer_in(request: Request[Result], words: list[Any], error: type[Exception]) -> Result:
    """Return the result in an answer without its SECONDS.

    Raises the trainer's failure, and `error` for anything else.
    """
    match words:
        case ["done", data]:
            try:
                result: Result = result_in(request, data)
            except ValueError as fault:
                raise error(f"it answers {type(request).__name__} with {fault}") from None
            return result
        case ["failed", str() as why, str() as text]:
            raise FAILURES.get(why, error)(text)
    raise error(f"it answers {type(request).__name__} with {str(words)[:40]}")


def _plain(value: Any) -> Any:
    """Convert a value that msgpack doesn't know: a path to text, a dataclass to a list."""
    return os.path.abspath(value) if isinstance(value, Path) else _fields(value)


def _fields(data: Any) -> list[Any]:
    return [getattr(data, field.name) for field in dataclasses.fields(data)]


def _made(kind: Any, data: Any) -> Any:
    """Convert decoded msgpack `data` to a value of type `kind`. Raises ValueError."""
    if isinstance(kind, NewType):
        return _made(kind.__supertype__, data)
    if isinstance(kind, type) and dataclasses.is_dataclass(kind) and isinstance(data, tuple):
        hints = _hints(kind)
        if len(data) == len(hints):
            return kind(*map(_made, hints.values(), data))
    elif kind is Path and isinstance(data, str):
        return Path(data)
    elif get_origin(kind) in (Union, UnionType):
        [wanted] = (one for one in get_args(kind) if one is not NoneType)
        return None if data is None else _made(wanted, data)
    elif get_origin(kind) is tuple and isinstance(data, tuple):
        inner = get_args(kind)
        if inner[-1] is Ellipsis:
            return tuple(_made(inner[0], one) for one in data)
        if len(inner) == len(data):
            return tuple(map(_made, inner, data))
    elif isinstance(data, (float, int) if kind is float else get_origin(kind) or kind):
        return data
    raise ValueError(f"{type(data).__name__} in the place of {getattr(kind, '__name__', kind)}")
