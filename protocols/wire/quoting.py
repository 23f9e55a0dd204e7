"""Quote text that a peer has chosen, so that it cannot pass for a part of this node's message."""

from __future__ import annotations

import re

_WORD = re.compile(r"[\w./:-]+(\([\w.-]*\))?")  # A name, a shape, an address, or "mul(2)".


def quote(text: str) -> str:
    """Return a single word unchanged, and any other text as a Python string literal."""
    return text if _WORD.fullmatch(text) else repr(text)
