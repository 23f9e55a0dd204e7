"""Convert dataclasses to and from JSON values, guided by their type annotations.

Unknown keys are ignored and missing keys take their defaults, so a client can read the status of a
daemon of another version.
"""

from typing import Any

import msgspec


def to_json(value: object) -> Any:
    """Return `value` in the types that `json.dumps` accepts."""
    return msgspec.to_builtins(value, enc_hook=_plain_float)


def from_json[T](record_type: type[T], value: object) -> T:
    """Build a record from the result of `to_json` or `json.loads`.

    Raises:
        ValueError: A value has the wrong type, or a field without a default is missing.
    """
    return msgspec.convert(value, record_type)


def _plain_float(value: object) -> float:
    """Convert a subclass such as `numpy.float64`, which msgspec does not accept as a float."""
    if isinstance(value, float):
        return float(value)
    raise TypeError(f"{type(value).__name__} has no JSON form")
