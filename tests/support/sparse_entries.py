"""Entries in the sparse code that are made up instead of learned."""

from collections.abc import Sequence

import numpy as np

from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.sparse.scales import Scale


def drawn(
    code: SparseCode, count: int = 1, *, seed: int = 0, scales: Sequence[Scale] = ()
) -> bytes:
    """Return random entries. Their half bytes include those that no honest author writes."""
    rng = np.random.default_rng(seed)
    blocks = rng.integers(0, 256, (count, code.blocks, 1 + code.columns // 2), np.uint8)
    blocks[:, :, 0] %= code.levels
    return code.entries(UpdateHeader(samples=600, steps=30), blocks, [scales] * count)


def largest_entry(code: SparseCode, half_byte: int = 1) -> bytes:
    """Return an entry at the highest level, with this half byte in every column."""
    blocks = np.full((1, code.blocks, 1 + code.columns // 2), 0x11 * half_byte, np.uint8)
    blocks[:, :, 0] = code.levels - 1
    return code.entries(UpdateHeader(), blocks)
