"""Define and validate the types and ranges of scenario keys."""

from __future__ import annotations

import math
from dataclasses import Field, field
from typing import Annotated, Any

import msgspec

from p2pnode.config.config import SETTINGS
from p2pnode.errors import ConfigError, ErrorCode, did_you_mean

Values = dict[str, Any]  # Keyed by scenario key.
OFF_S_MIN = 2.0  # The shortest absence of a node: longer than a graceful shutdown takes.
SHAPES = ("halves", "lopsided", "one", "one_way", "bridge", "flapping")


_PositiveInt = Annotated[int, msgspec.Meta(gt=0)]
# For each annotation in `Scenario`: the type to convert to, and its name in error messages.
_TYPES: dict[str, tuple[Any, str]] = {
    "tuple[int, ...]": (tuple[_PositiveInt, ...], "a list of positive integers"),
    "Mapping[str, float]": (dict, "a table"),  # Whole numbers must stay integers.
    "str": (str, "text"),
    "int": (int, "a whole number"),
    "float": (float, "a number"),
    "bool": (bool, "true or false"),
}


def within(default: float, low: float = 0, high: float = 1e7) -> Any:
    """Define a numeric key with an inclusive range."""
    return field(default=default, metadata={"low": low, "high": high})


def as_in_daemon(name: str) -> Any:
    """Define a numeric key with the default and the range of the daemon's setting."""
    return field(default=SETTINGS[name].default, metadata=SETTINGS[name].metadata)


def fraction(default: float) -> Any:
    """Define a key between 0 and 1."""
    return within(default, 0, 1)


def one_of(default: str, *others: str) -> Any:
    """Define a key that takes one of these strings."""
    return field(default=default, metadata={"words": (default, *others)})


def convert(key: Field[Any], value: Any) -> Any:
    """Convert a TOML value to the key's type, or raise `ConfigError`."""
    kind, description = _TYPES[str(key.type)]
    if isinstance(value, float):
        value = float(value)  # msgspec rejects subclasses such as `numpy.float64`.
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError:
        raise ConfigError(
            f"scenario key {key.name} is {value!r}; expected {description}.",
            code=ErrorCode.INVALID_VALUE,
            subject=key.name,
        ) from None


def check_range(key: Field[Any], value: Any) -> None:
    """Raise `ConfigError` if a value is outside the key's range or choices."""
    if "low" in key.metadata:
        low = key.metadata["low"]
        high = key.metadata["high"]
        if not (math.isfinite(value) and low <= value <= high):
            raise ConfigError(
                f"scenario key {key.name} is {value}; expected a value from {low:g} to {high:g}.",
                code=ErrorCode.INVALID_VALUE,
                subject=key.name,
            )
    words = key.metadata.get("words", (value,))
    if value not in words:
        listed = ", ".join(word or '""' for word in words)
        raise ConfigError(
            f"unknown {key.name} '{value}'{did_you_mean(value, words)}; choose from {listed}.",
            code=ErrorCode.UNKNOWN_NAME,
            subject=key.name,
        )
