"""Named values that all members of a swarm must share, such as a vocabulary or column names.

Metadata is part of the schema, so members whose values differ never exchange an update. A value is
JSON-like or bytes. The order of a mapping's keys is kept, but is not compared. This module must not
import torch.
"""

import re
import reprlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any

import msgpack

BYTES_MAX = 32 << 20  # A tokenizer with 250,000 tokens takes 17 MB as JSON.
CONTAINERS_MAX = 1 << 20  # Lists and mappings, each of which takes one byte but 60 once decoded.
DEPTH_MAX = 32
NAMES_MAX = 64
NAME = re.compile(r"[\w./-]{1,40}")  # Short enough for the outline in a close reason.
EXCERPT_LENGTH = 20  # Characters or bytes to show where two texts differ.


@dataclass(frozen=True, slots=True)
class Metadata:
    """Validated metadata. Create it with `of` or `decode`.

    Attributes:
        digests: Each name with the digest of its value in hex, sorted by name.
        encoded: All values as msgpack, or empty if there are none.
    """

    digests: tuple[tuple[str, str], ...] = ()
    encoded: bytes = field(default=b"", repr=False, compare=False)

    @classmethod
    def of(cls, values: object) -> Metadata:
        """Validate a mapping from names to values. Tuples and arrays become lists.

        Raises:
            ValueError: A name or a value is invalid, or the values are too large.
        """
        if not isinstance(values, Mapping):
            raise ValueError(f"expected a mapping from names to values, got {_type_name(values)}")
        if len(values) > NAMES_MAX:
            raise ValueError(f"expected at most {NAMES_MAX} names, got {len(values):,}")
        plain = {}
        for name, value in values.items():
            if not isinstance(name, str) or not NAME.fullmatch(name):
                raise ValueError(f"expected a name of up to 40 letters, got {reprlib.repr(name)}")
            plain[name] = _plain(value, name, depth=0)
        if not plain:
            return cls()
        try:
            encoded = msgpack.packb(plain)
        except OverflowError:
            raise ValueError("expected integers of at most 64 bits") from None
        _unpack(encoded)  # Peers apply these limits.
        digests = ((name, sha256(_canonical(plain[name])).hexdigest()) for name in sorted(plain))
        return cls(tuple(digests), encoded)

    @classmethod
    def decode(cls, data: bytes) -> Metadata:
        """Validate a peer's `encoded` bytes. Raises ValueError."""
        return cls.of(_unpack(data)) if data else cls()

    def to_dict(self) -> dict[str, Any]:
        """Return a new copy of the values."""
        return dict(_unpack(self.encoded)) if self.encoded else {}

    def difference(self, other: Metadata) -> tuple[str, str] | None:
        """Return the first name whose value differs and a description, or None if all are equal.

        In the description, "here" is this metadata and "there" is `other`.
        """
        if self == other:
            return None
        name, _ = min(set(self.digests) ^ set(other.digests))
        here = self.to_dict()
        there = other.to_dict()
        if name not in here or name not in there:
            return name, f"'{name}' is missing {'there' if name in here else 'here'}"
        return name, _describe(name, here[name], there[name])


def _unpack(data: bytes) -> Any:
    if len(data) > BYTES_MAX:
        raise ValueError(f"expected at most {BYTES_MAX:,} bytes, got {len(data):,}")
    containers = 0

    def count[T](container: T) -> T:
        nonlocal containers
        containers += 1
        if containers > CONTAINERS_MAX:
            raise ValueError(f"expected at most {CONTAINERS_MAX:,} lists and mappings")
        return container

    try:
        return msgpack.unpackb(data, strict_map_key=False, list_hook=count, object_hook=count)
    except TypeError:
        raise ValueError("expected strings or integers as keys") from None


def _plain(value: object, name: str, *, depth: int) -> Any:
    if depth > DEPTH_MAX:
        raise ValueError(f"'{name}' is nested more than {DEPTH_MAX} levels deep")
    if hasattr(value, "tolist"):  # An array, a tensor, or the columns of a data frame.
        value = value.tolist()
    if value is None or isinstance(value, str | bytes | int | float):
        return value
    if isinstance(value, list | tuple):
        return [_plain(item, name, depth=depth + 1) for item in value]
    if isinstance(value, Mapping):
        return {_key(key, name): _plain(item, name, depth=depth + 1) for key, item in value.items()}
    raise ValueError(f"expected JSON-like values or bytes in '{name}', got {_type_name(value)}")


def _key(key: object, name: str) -> str | bytes | int:
    plain = key.tolist() if hasattr(key, "tolist") else key
    if not isinstance(plain, str | bytes | int):
        raise ValueError(f"expected strings or integers as keys in '{name}', got {_type_name(key)}")
    return plain


def _type_name(value: object) -> str:
    return type(value).__name__


def _canonical(value: object) -> bytes:
    """Encode `value` so that the order of keys and the type of a whole number don't matter."""
    encoded: bytes = msgpack.packb(_normalized(value))
    return encoded


def _normalized(value: object) -> object:
    if isinstance(value, dict):
        return {key: _normalized(value[key]) for key in sorted(value, key=msgpack.packb)}
    if isinstance(value, list):
        return [_normalized(item) for item in value]
    if isinstance(value, float) and value.is_integer() and abs(value) < 1 << 53:
        return int(value)
    return value


def _describe(path: str, here: object, there: object) -> str:
    """Describe the first difference between two values that are known to differ."""
    match here, there:
        case dict(ours), dict(theirs):
            for key in ours | theirs:
                inner = f"{path}[{reprlib.repr(key)}]"
                if key not in ours or key not in theirs:
                    return f"{inner} is missing {'there' if key in ours else 'here'}"
                if _canonical(ours[key]) != _canonical(theirs[key]):
                    return _describe(inner, ours[key], theirs[key])
        case list(ours), list(theirs):
            for index, (item, other) in enumerate(zip(ours, theirs, strict=False)):
                if _canonical(item) != _canonical(other):
                    return _describe(f"{path}[{index}]", item, other)
            return f"{path} has {len(ours):,} items here and {len(theirs):,} there"
        case (str(ours), str(theirs)) | (bytes(ours), bytes(theirs)):
            if max(len(ours), len(theirs)) > EXCERPT_LENGTH:
                return _describe_texts(path, ours, theirs)
    return f"{path} is {reprlib.repr(here)} here and {reprlib.repr(there)} there"


def _describe_texts(path: str, here: Sequence[object], there: Sequence[object]) -> str:
    pairs = enumerate(zip(here, there, strict=False))
    first = next((index for index, (a, b) in pairs if a != b), min(len(here), len(there)))
    last = first + EXCERPT_LENGTH
    return f"{path}[{first}:{last}] is {here[first:last]!r} here and {there[first:last]!r} there"
