"""Add up parts, and compress their sum again with error feedback.

The *carry* holds all that a member has received or contributed, and not sent on yet. It belongs to
the node, so a busy or resting trainer delays nobody. A node has no torch, so this repeats
`sparse.quantization` in NumPy. It knows no tensors, and scales whole blocks instead. Only the
aggregator's entries enter a sum, so these floats need not agree between machines.
"""

import numpy as np
from numpy.typing import NDArray

from p2pnode.protocols.sparse.code import (
    COMPRESSION_RATIO,
    LEVELS,
    NEGATIVE,
    ROW,
    SparseCode,
    UpdateHeader,
)
from p2pnode.protocols.sparse.scales import Scale, scales_within

# The carry holds at most this many of the largest allowed values. So one hostile part can't make
# the scales of many later updates grow.
VALUES_MAX = 2
CHUNK_ENTRIES = 32  # Bounds the temporary arrays.
_ROWS = np.arange(1, COMPRESSION_RATIO + 1, dtype=np.uint8)[:, None]
_LEVELS = LEVELS.astype(np.float32)

Values = NDArray[np.float32]


class Carry:
    """One float per parameter, in units of 2^-24. It takes no memory until it is used.

    Attributes:
        shift_max: The largest scale of the entries that `take` makes.
    """

    def __init__(self, code: SparseCode) -> None:
        self.shift_max = 1
        self._code = code
        self._values: Values | None = None

    @property
    def is_empty(self) -> bool:
        """True if there is nothing to take."""
        return self._values is None or not self._values.any()

    def clear(self) -> None:
        """Discard everything."""
        self._values = None

    def scale(self, factor: float) -> None:
        """Multiply everything by a factor."""
        if self._values is not None:
            self._values *= factor

    def add(self, first: int, codes: bytes) -> None:
        """Add valid entries for the slices from `first` on."""
        code = self._code
        limit = float(VALUES_MAX * code.value_max << self.shift_max)
        for offset in range(0, len(codes) // code.entry_bytes, CHUNK_ENTRIES):
            chunk = codes[offset * code.entry_bytes : (offset + CHUNK_ENTRIES) * code.entry_bytes]
            decoded = _decode(code, chunk)
            values = self._slices(first + offset, len(decoded))
            np.clip(values + decoded, -limit, limit, out=values)

    def take(self, header: UpdateHeader, first: int = 0) -> bytes:
        """Return entries for the slices from `first` to the last, and keep what they leave out."""
        chunks = []
        for start in range(first, self._code.slices, CHUNK_ENTRIES):
            values = self._slices(start, CHUNK_ENTRIES)
            chunks.append(_encode(self._code, values, header, self.shift_max))
            values -= _decode(self._code, chunks[-1])
        return b"".join(chunks)

    def _slices(self, first: int, count: int) -> Values:
        """Return a view, shape (entries, blocks, rows, columns)."""
        code = self._code
        if self._values is None:
            shape = (code.slices, code.blocks, COMPRESSION_RATIO, code.columns)
            self._values = np.zeros(shape, np.float32)
        return self._values[first : first + count]


def _decode(code: SparseCode, codes: bytes) -> Values:
    blocks = code.blocks_of(codes)
    columns = blocks[:, :, None, 1:]
    halves = np.concatenate([columns, columns >> 4], axis=3)
    levels = _LEVELS[blocks[:, :, None, :1]]
    values: Values = ((halves & ROW) == _ROWS) * np.where(halves & NEGATIVE, -levels, levels)
    if code.largest_shift(codes):
        for entry, scales in zip(values.reshape(len(values), -1), code.scales(codes), strict=True):
            previous = 0
            for start, shift in scales:
                entry[start:] *= 2.0 ** (shift - previous)
                previous = shift
    return values


def _encode(code: SparseCode, values: Values, header: UpdateHeader, shift_max: int) -> bytes:
    """Keep the largest value of each column, rounded to its block's level or to zero."""
    rows = np.abs(values).argmax(2, keepdims=True)
    largest = np.take_along_axis(values, rows, axis=2)[:, :, 0]
    sizes = np.abs(largest)
    shifts = np.frexp(sizes.max(2, keepdims=True) / (code.value_max + 1))[1].clip(0, shift_max)
    sizes = np.ldexp(sizes, -shifts).clip(max=code.value_max)

    means = np.square(sizes).sum(2, keepdims=True) / sizes.sum(2, keepdims=True).clip(min=1)
    levels = (8 * np.log2(means.clip(min=1))).round().clip(max=code.levels - 1).astype(np.uint8)
    halves = (rows[:, :, 0] + 1 + NEGATIVE * (largest < 0)).astype(np.uint8)
    halves *= sizes > 0.5 * _LEVELS[levels].clip(min=1)
    low, high = np.split(halves, 2, axis=2)
    blocks = np.concatenate([levels, low | high << 4], axis=2)

    starts = range(0, code.length, code.length // code.blocks)
    scales = [
        scales_within(list(map(Scale, starts, entry_shifts, strict=False)), 0, code.length)
        for entry_shifts in (shifts[:, :, 0].tolist() if shifts.any() else ())
    ]
    return code.entries(header, blocks, scales)
