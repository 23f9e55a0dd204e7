"""Generate and check field values from a message's declaration, independently of the decoder."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, Any, get_args, get_origin, get_type_hints

from p2pnode.protocols.wire.fields import UINT_MAX, Cap
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import Digest

TEXT = "/ip4/1.2.3.4/tcp/1"  # Valid as an address and as any other text.


@dataclass(frozen=True, slots=True)
class Kind:
    """A field's base type, bounds and allowed characters."""

    bare: Any
    least: int
    most: int
    good: Callable[[str], bool]


def describe_type(hint: Any) -> Kind:
    """Parse the type annotation of a message field."""
    bare, *notes = get_args(hint) if get_origin(hint) is Annotated else (hint,)
    cap = next(
        (note for note in notes if isinstance(note, Cap)),
        Cap(32, 32) if bare in (PeerId, Digest) else Cap(UINT_MAX),
    )
    most = cap.maximum if isinstance(cap.maximum, int) else cap.maximum(LAPTOP)
    good = next((note for note in notes if callable(note)), str.isprintable)
    return Kind(getattr(bare, "__supertype__", bare), cap.minimum, most, good)


def hints_of(record: Any) -> list[Any]:
    """The annotations of a dataclass's fields, in their order."""
    hints = get_type_hints(record, include_extras=True)
    return [hints[name] for name in record.__match_args__]


def example(hint: Any) -> Any:
    """Return a valid constructor argument for a field."""
    kind = describe_type(hint)
    if kind.bare is int:
        return min(7, kind.most)
    if kind.bare is bytes:
        return bytes(kind.most)
    if kind.bare is str:
        return TEXT
    if get_origin(kind.bare) is tuple:
        return (example(get_args(kind.bare)[0]),)
    if kind.bare is bool or issubclass(kind.bare, IntEnum):
        return kind.bare(1)
    return kind.bare(*map(example, hints_of(kind.bare)))


def fits(hint: Any, value: Any) -> bool:
    """Return True if a value decoded by msgpack is valid for a field."""
    kind = describe_type(hint)
    if kind.bare is int:
        return type(value) is int and kind.least <= value <= kind.most
    if kind.bare is bool:
        return type(value) is bool
    if kind.bare in (bytes, str):
        size = (
            len(value.encode() if type(value) is str else value) if type(value) is kind.bare else -1
        )
        return kind.least <= size <= kind.most and (kind.bare is bytes or kind.good(value))
    if get_origin(kind.bare) is tuple:
        item = get_args(kind.bare)[0]
        return (
            type(value) is list
            and kind.least <= len(value) <= kind.most
            and all(fits(item, element) for element in value)
        )
    if issubclass(kind.bare, IntEnum):
        return type(value) is int and value in set(kind.bare)
    hints = hints_of(kind.bare)
    return (
        type(value) is list
        and len(value) == len(hints)
        and all(map(fits, hints, value, strict=True))
    )
