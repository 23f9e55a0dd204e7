"""Quote text that a peer has chosen, so that it cannot pass for a part of this node's message."""

import re
from collections.abc import Sequence

NAMES_MAX = 3  # Further members are only counted.
_WORD = re.compile(r"[\w./:-]+(\([\w.-]*\))?")  # A name, a shape, an address, or "mul(2)".


def quote(text: str) -> str:
    """Return a single word unchanged, and any other text as a Python string literal.

    Backticks are escaped, because in a hint they mark a command that the user should run.
    """
    return text if _WORD.fullmatch(text) else repr(text).replace("`", r"\x60")


def list_names(names: Sequence[str]) -> str:
    """Return "a", "a and b", or "a, b, c and 16 more". There must be at least one name."""
    *others, last = map(quote, names)
    if len(names) > NAMES_MAX:
        others = others[:NAMES_MAX]
        last = f"{len(names) - NAMES_MAX} more"
    return f"{', '.join(others)} and {last}" if others else last
