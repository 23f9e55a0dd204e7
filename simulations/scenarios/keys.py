"""Define and validate the types and ranges of scenario keys."""

from collections.abc import Iterable, Mapping
from dataclasses import Field, field
from typing import Annotated, Any

import msgspec
import numpy as np

from p2pnode.config.config import SETTINGS
from p2pnode.config.privacy import parse_private
from p2pnode.errors import ConfigError, ErrorCode, did_you_mean
from p2pnode.protocols.registry import is_user_code

# A built-in name, or else the user's own: an object, or its name as in `file.py:name`.
type Code = Any
Values = dict[str, Any]  # Keyed by scenario key.
OFF_S_MIN = 2.0  # The shortest absence of a node: longer than a graceful shutdown takes.


_PositiveInt = Annotated[int, msgspec.Meta(gt=0)]
_PositiveFloat = Annotated[float, msgspec.Meta(gt=0, le=1e6)]
# For each annotation in `Scenario`: the type to convert to, and its name in error messages.
_TYPES: dict[Any, tuple[Any, str]] = {
    tuple[int, ...]: (tuple[_PositiveInt, ...], "a list of positive integers"),
    tuple[float, ...]: (tuple[_PositiveFloat, ...], "a list of positive numbers"),
    Mapping[str, float]: (dict, "a table"),  # Whole numbers must stay integers.
    str: (str, "text"),
    int: (int, "a whole number"),
    float: (float, "a number"),
    bool: (bool, "true or false"),
}


def key(default: object, doc: str, **rules: object) -> Any:
    """Define a key. `doc` is its description in the reference."""
    return field(default=default, metadata={"doc": doc, **rules})


def number(default: float, doc: str, *, low: float = 0, high: float = 1e7) -> Any:
    """Define a numeric key with an inclusive range."""
    return key(default, doc, low=low, high=high)


def as_in_daemon(name: str, doc: str) -> Any:
    """Define a numeric key with the default and the range of the daemon's setting."""
    setting = SETTINGS[name]
    return key(setting.default, doc, low=setting.metadata["low"], high=setting.metadata["high"])


def fraction(default: float, doc: str) -> Any:
    """Define a key between 0 and 1."""
    return number(default, doc, high=1)


def one_of(choices: Iterable[str], doc: str, *, with_arguments: Iterable[str] = ()) -> Any:
    """Define a key that takes one of these strings. The first is the default."""
    words = tuple(dict.fromkeys([*choices, *with_arguments]))
    return key(words[0], doc, words=words, with_arguments=with_arguments)


def takes_code(key: Field[Any]) -> bool:
    """Return True if a key accepts the user's own code."""
    return key.type is Code


def convert(key: Field[Any], value: Any) -> Any:
    """Convert a value to the key's type, or raise `ConfigError`."""
    if takes_code(key):
        return key.default if value is None else value
    if key.name == "private":
        return parse_private(value)
    kind, description = _TYPES[key.type]
    if key.name in ("steps", "baseline_lr_factors") and isinstance(value, int | float):
        value = [value]
    if isinstance(value, np.generic):  # msgspec rejects numpy's scalars.
        value = value.item()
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
    if takes_code(key) and is_user_code(value):
        return
    if "low" in key.metadata:
        low = key.metadata["low"]
        high = key.metadata["high"]
        if not low <= value <= high:  # Also rejects NaN.
            raise ConfigError(
                f"scenario key {key.name} is {value}; expected a value from {low:g} to {high:g}.",
                code=ErrorCode.INVALID_VALUE,
                subject=key.name,
            )
    words = key.metadata.get("words", (value,))
    has_arguments = str(value).partition("(")[0] in key.metadata.get("with_arguments", ())
    if value not in words and not has_arguments:
        listed = ", ".join(word or '""' for word in words)
        if takes_code(key):
            listed += ", or name your own as file.py:name"
        raise ConfigError(
            f"unknown {key.name} '{value}'{did_you_mean(value, words)}",
            f"choose from {listed}",
            code=ErrorCode.UNKNOWN_NAME,
            subject=key.name,
        )
