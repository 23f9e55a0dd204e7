"""Convert dataclasses to and from JSON values, guided by their type annotations.

Supported types are `bool`, `int`, `float`, `str`, enums, dataclasses, `X | None`, `tuple[X, ...]`
and `Mapping[K, V]`. Unknown keys are ignored and missing keys take their defaults, so a client can
read the status of a daemon of another version.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache
from types import NoneType, UnionType
from typing import Any, TypeVar, cast, get_args, get_origin, get_type_hints

T = TypeVar("T")


def to_json(value: object) -> Any:
    """Return `value` in the types that `json.dumps` accepts."""
    if is_dataclass(value):
        return {field.name: to_json(getattr(value, field.name)) for field in fields(value)}
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, Mapping):
        return {to_json(key): to_json(item) for key, item in value.items()}
    if isinstance(value, tuple | list):
        return [to_json(item) for item in value]
    return value


def from_json(record_type: type[T], value: object) -> T:
    """Build a record from the result of `to_json` or `json.loads`.

    Raises:
        ValueError: A value has the wrong type, or a field without a default is missing.
    """
    return cast(T, _convert(record_type, value, record_type.__name__))


def _convert(annotation: Any, value: Any, path: str) -> Any:
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is UnionType:
        [inner] = (argument for argument in arguments if argument is not NoneType)
        return None if value is None else _convert(inner, value, path)
    if origin is tuple:
        _expect(list, value, path)
        return tuple(_convert(arguments[0], item, path) for item in value)
    if origin is Mapping:
        _expect(dict, value, path)
        key_type, item_type = arguments
        return {
            _convert(key_type, key, path): _convert(item_type, item, path)
            for key, item in value.items()
        }
    if issubclass(annotation, Enum):
        return annotation(value)
    if annotation is float and isinstance(value, int):
        return float(value)
    if annotation in (bool, int, float, str):
        _expect(annotation, value, path)
        return value
    return _convert_record(annotation, value, path)


def _convert_record(record_type: type, value: Any, path: str) -> Any:
    _expect(dict, value, path)
    arguments = {
        name: _convert(annotation, value[name], f"{path}.{name}")
        for name, annotation in _field_types(record_type).items()
        if name in value
    }
    try:
        return record_type(**arguments)
    except TypeError as error:
        raise ValueError(f"{path}: {error}") from None


@cache
def _field_types(record_type: type) -> dict[str, Any]:
    return get_type_hints(record_type)


def _expect(expected: type, value: object, path: str) -> None:
    if not isinstance(value, expected):
        raise ValueError(f"{path}: expected {expected.__name__}, found {type(value).__name__}")
