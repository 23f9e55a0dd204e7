"""Derive a strict, bounded decoder from a dataclass's type annotations.

A record is one msgpack array of its fields. Decoding checks each value's exact type (a bool is not
an int) and size. Whatever the input, it raises only `RemoteError` and never allocates a size that
the input merely claims.

Every field needs a `Cap`, because with msgpack's defaults a 64 KiB frame can allocate tens of MiB.
Arrays are used instead of maps, because a map could contain a key twice.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import lru_cache
from operator import pos
from typing import Annotated, Any, NewType, get_args, get_origin, get_type_hints

import msgpack

from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.wire.identity import KEY_BYTES, PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import DIGEST_BYTES, Buffer, Digest

UINT_MAX = (1 << 53) - 1  # Exactly representable in every language's numbers.
PENALTY_MALFORMED = 40.0  # No honest program sends such bytes, so three of them graylist a peer.
# Marks values that many messages repeat, so that equal ones are decoded once and share memory. Use
# it only for bytes and text: 1 equals True, so a cached 1 would let True through.
SHARED = "shared"
SHARED_MAX = 1 << 12  # About a megabyte: several rounds of a simulation with 1,000 nodes.

# A finite, non-negative float. It is only stored on disk, never sent.
Amount = NewType("Amount", float)
Bound = int | Callable[[Limits], int]
Reader = Callable[[Any, Limits], Any]


@dataclass(frozen=True, slots=True)
class Cap:
    """An annotation that bounds an int's value, a string's size in bytes, or a tuple's length."""

    maximum: Bound
    minimum: int = 0


def exactly(size: int) -> Cap:
    """Return the cap of a field that always has `size` bytes or items."""
    return Cap(size, size)


def malformed(reason: str) -> RemoteError:
    """Return the error for malformed bytes from a peer."""
    return RemoteError(reason, PENALTY_MALFORMED, code=Violation.MALFORMED)


def pack(record: object) -> bytes:
    """Encode a dataclass or tuple as a msgpack array of its fields, recursively."""
    return bytes(msgpack.packb(record, default=_values))


def _values(record: Any) -> list[Any]:
    return [getattr(record, name) for name in record.__match_args__]


class RecordDecoder[T]:
    """Decodes one dataclass or named tuple.

    Raises:
        TypeError: A field has no cap, or a type that cannot be encoded.
    """

    def __init__(self, record: type[T]) -> None:
        root = _record(record.__name__, record)
        self._name = record.__name__
        self._read = root.read
        self._fields = list(_walk(root))
        self._limits: Limits | None = None
        self._sizes_max: dict[type, int] = {}  # For msgpack, cached for `self._limits`.

    def _size_max(self, wire_type: type, limits: Limits) -> int:
        caps = (field.maximum for field in self._fields if field.wire_type is wire_type)
        return max((_resolve(cap, limits) for cap in caps), default=0)

    def unpack(self, data: Buffer, limits: Limits) -> T:
        """Decode `data`. Raise `RemoteError` unless it is exactly one valid record."""
        if limits is not self._limits:
            self._sizes_max = {kind: self._size_max(kind, limits) for kind in (tuple, bytes, str)}
            self._limits = limits
        try:
            value = msgpack.unpackb(
                data,
                use_list=False,
                object_pairs_hook=_reject_map,
                max_array_len=self._sizes_max[tuple],
                max_map_len=0,
                max_ext_len=0,
                max_bin_len=self._sizes_max[bytes],
                max_str_len=self._sizes_max[str],
            )
        except Exception as error:  # msgpack raises a dozen types for malformed input.
            raise malformed(
                f"{self._name} that is not a msgpack array within limits ({type(error).__name__})"
            ) from None
        record: T = self._read(value, limits)
        return record


# One field


@dataclass(frozen=True, slots=True)
class _Field:
    """A field's msgpack type and bound, and the function that validates and converts it."""

    wire_type: type
    maximum: Bound
    read: Reader
    parts: tuple[_Field, ...] = ()


def _walk(field: _Field) -> Iterator[_Field]:
    yield field
    for part in field.parts:
        yield from _walk(part)


_FIXED_SIZES = {PeerId: exactly(KEY_BYTES), Digest: exactly(DIGEST_BYTES)}


def _field(name: str, hint: Any) -> _Field:
    """Return the field that a type annotation describes."""
    hint, *metadata = get_args(hint) if get_origin(hint) is Annotated else (hint,)
    field = _plain_field(name, hint, metadata)
    if hint in _FIXED_SIZES:
        return replace(field, read=_interned(field.read))
    return replace(field, read=_memoized(_interned(field.read))) if SHARED in metadata else field


def _interned(read: Reader) -> Reader:
    return lambda value, limits: _intern(read(value, limits))


def _memoized(read: Reader) -> Reader:
    """Cache `read` while the limits stay the same. Peers send the same contacts repeatedly."""
    last: Limits | None = None
    known: Callable[[Any], Any]

    def read_cached(value: Any, limits: Limits) -> Any:
        nonlocal last, known
        if limits is not last:
            last = limits
            known = lru_cache(SHARED_MAX)(lambda element: read(element, limits))
        return known(value)

    return read_cached


@lru_cache(SHARED_MAX)
def _intern[T](value: T) -> T:
    """Return the first of several equal values that were decoded recently."""
    return value


def _plain_field(name: str, hint: Any, metadata: Sequence[Any]) -> _Field:
    if isinstance(hint, type) and issubclass(hint, IntEnum):
        return _choice(name, hint)
    if hasattr(hint, "__match_args__"):
        return _record(name, hint)
    if hint is Amount:
        return _Field(float, 0, _checked(name, float, Cap(1 << 1024), pos))
    cap = next((note for note in metadata if isinstance(note, Cap)), _FIXED_SIZES.get(hint))
    if hint in (bool, int):
        cap = cap or Cap(UINT_MAX)
        return _Field(hint, cap.maximum, _checked(name, hint, cap, pos))
    if cap is None:
        raise TypeError(
            f"{name} has no cap; write Annotated[{getattr(hint, '__name__', hint)}, Cap(…)]"
        )
    if get_origin(hint) is tuple:
        return _items(name, _field(name, get_args(hint)[0]), cap)
    if hint is str:
        return _text(
            name, cap, next((note for note in metadata if callable(note)), str.isprintable)
        )
    if getattr(hint, "__supertype__", hint) is bytes:
        return _Field(bytes, cap.maximum, _checked(name, bytes, cap, len))
    raise TypeError(f"{name}: {hint} can't travel")


def _checked(name: str, wire_type: type, cap: Cap, size: Callable[[Any], int]) -> Reader:
    """Return a reader that accepts only values of exactly this type, within the cap."""
    minimum = cap.minimum
    maximum = cap.maximum

    def read(value: Any, limits: Limits) -> Any:
        if type(value) is not wire_type:
            raise malformed(
                f"{name} that is {type(value).__name__} instead of {wire_type.__name__}"
            )
        if not minimum <= size(value) <= _resolve(maximum, limits):
            raise malformed(
                f"{name} of {size(value)}, not {minimum} to {_resolve(maximum, limits)}"
            )
        return value

    return read


def _choice(name: str, enum: type[IntEnum]) -> _Field:
    members = {int(member): member for member in enum}

    def read(value: Any, limits: Limits) -> IntEnum:
        if type(value) is int and value in members:
            return members[value]
        raise malformed(f"{name} that is not one of the {len(members)} valid values")

    return _Field(int, max(members), read)


def _text(name: str, cap: Cap, is_valid: Callable[[str], bool]) -> _Field:
    def read(value: Any, limits: Limits) -> str:
        if (
            type(value) is str
            and is_valid(value)
            and cap.minimum <= len(value.encode()) <= _resolve(cap.maximum, limits)
        ):
            return value
        raise malformed(f"{name} that is not text, is too long, or has invalid characters")

    return _Field(str, cap.maximum, read)


def _items(name: str, item: _Field, cap: Cap) -> _Field:
    check = _checked(name, tuple, cap, len)
    read_item = item.read

    def read(value: Any, limits: Limits) -> tuple[Any, ...]:
        return tuple([read_item(element, limits) for element in check(value, limits)])

    return _Field(tuple, cap.maximum, read, (item,))


def _record(name: str, record: Any) -> _Field:
    hints = get_type_hints(record, include_extras=True)
    parts = tuple(
        _field(f"{record.__name__}.{part}", hints[part]) for part in record.__match_args__
    )
    check = _checked(name, tuple, exactly(len(parts)), len)

    def read(value: Any, limits: Limits) -> Any:
        return record(
            *[
                part.read(element, limits)
                for part, element in zip(parts, check(value, limits), strict=True)
            ]
        )

    return _Field(tuple, len(parts), read, parts)


def _resolve(maximum: Bound, limits: Limits) -> int:
    return maximum if isinstance(maximum, int) else maximum(limits)


def _reject_map(pairs: object) -> None:
    # An empty map passes max_map_len=0, yet turns one byte into 72.
    raise ValueError("maps")
