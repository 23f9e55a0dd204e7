"""Keeps a baseline's figures on disk for as long as its code and its inputs stay the same.

The key covers the contents of tensors, and the code of the whole file of each function and class.
`joblib.Memory` would hash a function among the arguments only by its name. A published result
contains the entries that it has used, so that no other checkout has to compute them again.
"""

import hashlib
import inspect
import json
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from functools import partial
from pathlib import Path
from types import FunctionType

import psutil
from torch import Tensor

from benchmarks import CACHE, ROOT
from benchmarks.common.digests import code_of, numeric_libraries
from benchmarks.common.records import Record

DIRECTORY = CACHE / "baselines"
STARTED_AT = psutil.Process().create_time()
FRAMEWORKS = ROOT / ".ci" / "requirements-frameworks.txt"  # Some models come from these.
KEY_DIGITS = 16

_used: Record = {}  # By key.


def cached[T](call: Callable[[], T], *, depends_on: object = None) -> T:
    """Return the result of a call, which must be JSON, and a pure function also of `depends_on`.

    Raises:
        TypeError: An argument is of a type whose contents can't be compared.
    """
    hashed = hashlib.sha256()
    for part in _contents([call, depends_on, numeric_libraries(), FRAMEWORKS]):
        hashed.update(hashlib.sha256(part).digest())
    key = hashed.hexdigest()[:KEY_DIGITS]
    result: T
    try:
        result = json.loads((DIRECTORY / key).read_text("utf-8"))
    except FileNotFoundError, ValueError:  # An interrupted write leaves an empty file.
        result = call()
        restore({key: result})
    _used[key] = result
    return result


def with_entries(call: Callable[[], Record]) -> tuple[Record, Record]:
    """Return the result of a call, and the entries of the cache that it has read or written."""
    _used.clear()
    result = call()
    return result, dict(_used)


def restore(entries: Record) -> None:
    """Put entries into the cache, such as those that `with_entries` has returned elsewhere."""
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    for key, value in entries.items():
        (DIRECTORY / key).write_text(json.dumps(value), "utf-8")


def _contents(value: object) -> Iterator[bytes]:
    match value:
        case None | int() | float() | str():
            yield repr(value).encode()
        case Path():
            yield code_of(value).encode()
            if value.stat().st_mtime > STARTED_AT:  # This program may have imported other code.
                yield repr(STARTED_AT).encode()
        case Tensor():
            yield f"{value.dtype} {value.shape}".encode()
            yield value.numpy(force=True).tobytes()
        case list() | tuple():
            yield f"{len(value)} items".encode()
            for item in value:
                yield from _contents(item)
        case Mapping():
            yield from _contents(list(value.items()))
        case partial():
            yield from _contents([value.func, value.args, value.keywords])
        case FunctionType():
            captured = [cell.cell_contents for cell in value.__closure__ or ()]
            defaults = [value.__defaults__, value.__kwdefaults__]
            is_lambda = value.__name__ == "<lambda>"
            place = list(value.__code__.co_positions()) if is_lambda else value.__qualname__
            yield from _contents([Path(inspect.getfile(value)), place, captured, defaults])
        case type():
            yield from _contents([Path(sys.modules[value.__module__].__file__), value.__qualname__])
        case _ if is_dataclass(value):
            values = [getattr(value, field.name) for field in fields(value)]
            yield from _contents([type(value), values])
        case _:
            raise TypeError(f"can't cache by {value!r}; expected a function, a class or plain data")
