"""Define and validate the types and ranges of scenario keys."""

from __future__ import annotations

import math
from dataclasses import Field, field
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode, did_you_mean

Values = dict[str, Any]  # Keyed by scenario key.
OFF_S_MIN = 2.0  # The shortest absence of a node: longer than a graceful shutdown takes.
SHAPES = ("halves", "lopsided", "one", "one_way", "bridge", "flapping")


TYPE_DESCRIPTIONS = {
    "tuple[int, ...]": "a list of positive integers",
    "Mapping[str, float]": "a table",
    "str": "text",
    "int": "a whole number",
    "float": "a number",
    "bool": "true or false",
}


def within(default: float, low: float = 0, high: float = 1e7) -> Any:
    """Define a numeric key with an inclusive range."""
    return field(default=default, metadata={"low": low, "high": high})


def fraction(default: float) -> Any:
    """Define a key between 0 and 1."""
    return within(default, 0, 1)


def one_of(default: str, *others: str) -> Any:
    """Define a key that takes one of these strings."""
    return field(default=default, metadata={"words": (default, *others)})


def convert(key: Field[Any], value: Any) -> Any:
    """Convert a TOML value to the key's type, or raise `ConfigError`."""
    match key.type, value:
        case ("float", int() | float()) if not isinstance(value, bool):
            return float(value)
        case _ if key.type == type(value).__name__:
            return value
        case "Mapping[str, float]", dict():
            return value
        case "tuple[int, ...]", list() if all(isinstance(item, int) and item > 0 for item in value):
            return tuple(value)
    raise ConfigError(
        f"scenario key {key.name} is {value!r}; expected {TYPE_DESCRIPTIONS[str(key.type)]}.",
        code=ErrorCode.INVALID_VALUE,
        subject=key.name,
    )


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
