"""Fields of messages: types and caps from a dataclass, and the check of values from the network
against them.

Owns the part of the decoder that is common to all messages: msgpack under the caps of the one
expected message, then each value's exact type (a bool is no int) and size. A `RecordDecoder` is
made once, when a message is declared; a field without a cap is a TypeError there. Bytes from the
network never make it raise anything but RemoteError, nor allocate the size that they claim.

Caps, because msgpack's defaults let a frame of 64 KiB allocate tens of MiB. Arrays, because a map
may hold a key twice.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import lru_cache
from operator import pos
from typing import Annotated, Any, Generic, NewType, TypeVar, get_args, get_origin, get_type_hints

import msgpack

from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.wire.identity import KEY_BYTES, PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import DIGEST_BYTES, Buffer, Digest

UINT_MAX = (1 << 53) - 1  # exact in every language's numbers
PENALTY_MALFORMED = 40.0  # bytes that no honest program sends: three strikes
# For `Annotated`: a value that many messages repeat, as they do peers and digests; equal ones are
# one object, and read once. Only for bytes and text: 1 equals True, and a cached 1 would let True
# through.
SHARED = "shared"
# Shared values kept: those of some rounds in a process with 1,000 nodes, a megabyte.
SHARED_MAX = 1 << 12

T = TypeVar("T")
# Finite and not negative; for the disk only, since no float travels.
Amount = NewType("Amount", float)
Most = int | Callable[[Limits], int]
Reader = Callable[[Any, Limits], Any]


@dataclass(frozen=True, slots=True)
class Cap:
    """Bounds of a field, for `Annotated`: of an int's value, the bytes of `bytes` and `str`, the
    items of a tuple.
    """

    most: Most
    least: int = 0


def exactly(size: int) -> Cap:
    """Return the cap of a field that always has `size` bytes or items."""
    return Cap(size, size)


def malformed(reason: str) -> RemoteError:
    """Return the error for malformed bytes from a peer."""
    return RemoteError(reason, PENALTY_MALFORMED, code=Violation.MALFORMED)


def pack(record: object) -> bytes:
    """Encode a dataclass, or a tuple, as one msgpack array of its fields; dataclasses inside it
    likewise.
    """
    return bytes(msgpack.packb(record, default=_values))


def _values(record: Any) -> list[Any]:
    return [getattr(record, name) for name in record.__match_args__]


class RecordDecoder(Generic[T]):
    """Decoder of a dataclass, or a NamedTuple, from one msgpack array of its fields."""

    def __init__(self, record: type[T]) -> None:
        """Raise TypeError when a field has a type that can't be encoded, or no cap."""
        field = _record(record.__name__, record)
        self._name = record.__name__
        self._read = field.read
        every = [field]
        for one in every:  # grows by all parts, and their parts
            every += one.parts
        self._caps = [
            [one.most for one in every if one.plain is plain] for plain in (tuple, bytes, str)
        ]
        # The last limits, and the caps by them.
        self._last: tuple[Limits | None, int, int, int] = (None, 0, 0, 0)

    def unpack(self, data: Buffer, limits: Limits) -> T:
        """Return the record in `data`. Raises RemoteError when there is none, or further bytes."""
        known, arrays, blobs, texts = self._last
        if limits is not known:
            arrays, blobs, texts = (
                max((_at(cap, limits) for cap in caps), default=0) for caps in self._caps
            )
            self._last = limits, arrays, blobs, texts
        try:
            value = msgpack.unpackb(
                data,
                use_list=False,
                object_pairs_hook=_no_map,
                max_array_len=arrays,
                max_map_len=0,
                max_ext_len=0,
                max_bin_len=blobs,
                max_str_len=texts,
            )
        except Exception as error:  # msgpack raises a dozen kinds, all for a peer's malformed bytes
            raise malformed(
                f"{self._name} that is no msgpack array within limits ({type(error).__name__})"
            ) from None
        record: T = self._read(value, limits)
        return record


# One field


@dataclass(frozen=True, slots=True)
class _Field:
    """One field, or one item of it.

    `plain`: its type in msgpack; `read`: converts that to the field's own type.
    """

    plain: type
    most: Most
    read: Reader
    parts: tuple[_Field, ...] = ()


_BYTES = {PeerId: exactly(KEY_BYTES), Digest: exactly(DIGEST_BYTES)}


def _field(name: str, hint: Any) -> _Field:
    """Return the field that a type annotation describes."""
    hint, *notes = get_args(hint) if get_origin(hint) is Annotated else (hint,)
    field = _unshared(name, hint, notes)
    if hint in _BYTES:
        return replace(field, read=_shared(field.read))
    return replace(field, read=_read_once(_shared(field.read))) if SHARED in notes else field


def _shared(read: Reader) -> Reader:
    return lambda value, limits: _known(read(value, limits))


def _read_once(read: Reader) -> Reader:
    """Read equal arrays only once, as long as the limits are the same: peers are sent the same
    contacts all the time.
    """
    last: Limits | None = None
    known: Callable[[Any], Any]

    def again(value: Any, limits: Limits) -> Any:
        nonlocal last, known
        if limits is not last:
            last = limits
            known = lru_cache(SHARED_MAX)(lambda one: read(one, limits))
        return known(value)

    return again


@lru_cache(SHARED_MAX)
def _known(value: T) -> T:
    """Return the first of equal values that were read lately."""
    return value


def _unshared(name: str, hint: Any, notes: Sequence[Any]) -> _Field:
    if isinstance(hint, type) and issubclass(hint, IntEnum):
        return _choice(name, hint)
    if hasattr(hint, "__match_args__"):
        return _record(name, hint)
    if hint is Amount:
        return _Field(float, 0, _checked(name, float, Cap(1 << 1024), pos))
    cap = next((note for note in notes if isinstance(note, Cap)), _BYTES.get(hint))
    if hint in (bool, int):
        cap = cap or Cap(UINT_MAX)
        return _Field(hint, cap.most, _checked(name, hint, cap, pos))
    if cap is None:
        raise TypeError(
            f"{name} has no cap; write Annotated[{getattr(hint, '__name__', hint)}, Cap(…)]"
        )
    if get_origin(hint) is tuple:
        return _items(name, _field(name, get_args(hint)[0]), cap)
    if hint is str:
        return _text(name, cap, next((note for note in notes if callable(note)), str.isprintable))
    if getattr(hint, "__supertype__", hint) is bytes:
        return _Field(bytes, cap.most, _checked(name, bytes, cap, len))
    raise TypeError(f"{name}: {hint} can't travel")


def _checked(name: str, plain: type, cap: Cap, size: Callable[[Any], int]) -> Reader:
    """Return a reader that accepts only values of exactly this type, within the cap."""
    least = cap.least
    most = cap.most

    def read(value: Any, limits: Limits) -> Any:
        if type(value) is not plain:
            raise malformed(f"{name} that is {type(value).__name__} instead of {plain.__name__}")
        if not least <= size(value) <= _at(most, limits):
            raise malformed(f"{name} of {size(value)}, not {least} to {_at(most, limits)}")
        return value

    return read


def _choice(name: str, enum: type[IntEnum]) -> _Field:
    members = {int(one): one for one in enum}

    def read(value: Any, limits: Limits) -> IntEnum:
        if type(value) is int and value in members:
            return members[value]
        raise malformed(f"{name} that is none of {len(members)}")

    return _Field(int, max(members), read)


def _text(name: str, cap: Cap, good: Callable[[str], bool]) -> _Field:
    def read(value: Any, limits: Limits) -> str:
        if (
            type(value) is str
            and good(value)
            and cap.least <= len(value.encode()) <= _at(cap.most, limits)
        ):
            return value
        raise malformed(f"{name} that is no text, too long, or has characters that it can't have")

    return _Field(str, cap.most, read)


def _items(name: str, item: _Field, cap: Cap) -> _Field:
    check = _checked(name, tuple, cap, len)
    read_item = item.read

    def read(value: Any, limits: Limits) -> tuple[Any, ...]:
        return tuple([read_item(one, limits) for one in check(value, limits)])

    return _Field(tuple, cap.most, read, (item,))


def _record(name: str, record: Any) -> _Field:
    hints = get_type_hints(record, include_extras=True)
    parts = tuple(
        _field(f"{record.__name__}.{part}", hints[part]) for part in record.__match_args__
    )
    check = _checked(name, tuple, exactly(len(parts)), len)

    def read(value: Any, limits: Limits) -> Any:
        return record(
            *[part.read(one, limits) for part, one in zip(parts, check(value, limits), strict=True)]
        )

    return _Field(tuple, len(parts), read, parts)


def _at(most: Most, limits: Limits) -> int:
    return most if isinstance(most, int) else most(limits)


def _no_map(pairs: object) -> None:
    # An empty map passes max_map_len=0, and a map costs 72 bytes for its one.
    raise ValueError("maps")
