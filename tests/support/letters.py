"""Hypothesis strategies for characters.

They avoid Hypothesis's Unicode table, which takes each test process four seconds to build.
"""

from hypothesis import strategies as st

ANY = st.one_of(st.integers(0, 0x7F), st.integers(0x80, 0xD7FF), st.integers(0xE000, 0x10FFFF)).map(
    chr
)
"""Any UTF-8 character, including control, combining, right-to-left and unassigned ones."""

VISIBLE = st.one_of(
    st.integers(0x21, 0x7E),
    st.integers(0xAE, 0x24F),
    st.integers(0x4E00, 0x9FFF),
    st.integers(0x1F600, 0x1F64F),
).map(chr)
"""Printable Latin, Chinese and emoji characters, without whitespace."""
