"""List the names of members in a message."""

from __future__ import annotations

from collections.abc import Sequence

from p2pnode.protocols.wire.quoting import quote

NAMES_MAX = 3  # Further members are only counted.


def list_names(names: Sequence[str]) -> str:
    """Return "a", "a and b", or "a, b, c and 16 more". There must be at least one name."""
    *others, last = map(quote, names)
    if len(names) > NAMES_MAX:
        others = others[:NAMES_MAX]
        last = f"{len(names) - NAMES_MAX} more"
    return f"{', '.join(others)} and {last}" if others else last
