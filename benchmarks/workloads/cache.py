"""Keeps a baseline's score on disk for as long as its code and its inputs stay the same.

The key covers the contents of tensors, and the whole source file of each function and class.
`joblib.Memory` would hash a function among the arguments only by its name.
"""

import hashlib
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import partial
from pathlib import Path
from types import FunctionType

import psutil
import torch
from torch import Tensor

from benchmarks import CACHE, ROOT

DIRECTORY = CACHE / "baselines"
STARTED_AT = psutil.Process().create_time()
# They state the versions of the libraries that models use.
PINS = (ROOT / "constraints.txt", ROOT / ".ci" / "requirements-frameworks.txt")


def cached(call: Callable[[], float], *, depends_on: object = None) -> float:
    """Return the result of a call, which must also be a pure function of `depends_on`.

    Raises:
        TypeError: An argument is of a type whose contents can't be compared.
    """
    key = hashlib.sha256()
    for part in _contents([call, depends_on, torch.__version__, PINS]):
        key.update(hashlib.sha256(part).digest())
    path = DIRECTORY / key.hexdigest()
    with suppress(FileNotFoundError, ValueError):  # An interrupted write leaves an empty file.
        return float(path.read_text("utf-8"))
    result = call()
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    path.write_text(repr(result), "utf-8")
    return result


def _contents(value: object) -> Iterator[bytes]:
    match value:
        case None | int() | float() | str():
            yield repr(value).encode()
        case Path():
            yield value.read_bytes()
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
            place = list(value.__code__.co_positions())  # Lambdas have no names of their own.
            yield from _contents([Path(inspect.getfile(value)), place, captured, defaults])
        case type():
            yield from _contents([Path(sys.modules[value.__module__].__file__), value.__qualname__])
        case _ if is_dataclass(value):
            values = [getattr(value, field.name) for field in fields(value)]
            yield from _contents([type(value), values])
        case _:
            raise TypeError(f"can't cache by {value!r}; expected a function, a class or plain data")
