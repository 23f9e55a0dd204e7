"""Hypothesis strategies for messages, made from their declarations."""

from enum import IntEnum
from typing import Any, get_args, get_origin

from hypothesis import strategies as st

from tests.corpus.fields import describe_type, hints_of
from tests.support import letters

PRINTABLE = [chr(code) for code in range(0x20, 0x7F)]


def values(hint: Any) -> st.SearchStrategy[Any]:
    """Generate valid values for a field of this type, or for a whole dataclass."""
    kind = describe_type(hint)
    if kind.bare is int:
        return st.integers(kind.least, kind.most)
    if kind.bare is bytes:
        return st.binary(min_size=kind.least, max_size=kind.most)
    if kind.bare is str and kind.good is str.isprintable:
        return st.text(letters.ANY, max_size=kind.most // 4).filter(kind.good)
    if kind.bare is str:
        return st.text(st.sampled_from(PRINTABLE), max_size=kind.most - 1).map("/".__add__)
    if get_origin(kind.bare) is tuple:
        return st.lists(
            values(get_args(kind.bare)[0]), min_size=kind.least, max_size=kind.most
        ).map(tuple)
    if kind.bare is bool or issubclass(kind.bare, IntEnum):
        return st.sampled_from([False, True] if kind.bare is bool else list(kind.bare))
    return st.builds(kind.bare, *map(values, hints_of(kind.bare)))
