"""Hypothesis strategies for letters, without its own table of them: making that takes each test
process four seconds.
"""

from __future__ import annotations

from hypothesis import strategies as st

ANY = st.one_of(st.integers(0, 0x7F), st.integers(0x80, 0xD7FF), st.integers(0xE000, 0x10FFFF)).map(
    chr
)
"""Any letter that UTF-8 has: control characters, marks that join, right-to-left ones and those that nobody has yet."""

VISIBLE = st.one_of(
    st.integers(0x21, 0x7E),
    st.integers(0xAE, 0x24F),
    st.integers(0x4E00, 0x9FFF),
    st.integers(0x1F600, 0x1F64F),
).map(chr)
"""Latin, Chinese and faces: printed, and no space."""
