"""Add up parts, and compress their sum again with error feedback.

The *carry* holds all that a member has received or contributed, and not sent on yet. It belongs to
the node, so a busy or resting trainer delays nobody. It knows no tensors, and scales whole blocks
instead. Only the aggregator's entries enter a sum, so these floats need not agree between machines.
"""

import numpy as np
from numpy.typing import NDArray

from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.sparse.quantization import EntryScales, dequantize, quantize, scales_of
from p2pnode.protocols.sparse.scales import Scale, scales_within

CHUNK_ENTRIES = 32  # Bounds the temporary arrays.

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
        """Add valid entries for the slices from `first` on.

        An honest part is within `shift_max`. So the limit on its values loses nothing, and keeps
        one hostile part from making the scales of many later updates grow.
        """
        code = self._code
        limit = code.value_max << self.shift_max
        for offset in range(0, len(codes) // code.entry_bytes, CHUNK_ENTRIES):
            chunk = codes[offset * code.entry_bytes : (offset + CHUNK_ENTRIES) * code.entry_bytes]
            decoded = dequantize(code, code.blocks_of(chunk), scales_of(code, chunk))
            values = self._slices(first + offset, len(decoded) // code.length)
            values += decoded.astype(np.float32).clip(-limit, limit)

    def take(self, header: UpdateHeader, first: int = 0) -> bytes:
        """Return entries for the slices from `first` to the last, and keep what they leave out."""
        code = self._code
        chunks = []
        for start in range(first, code.slices, CHUNK_ENTRIES):
            values = self._slices(start, CHUNK_ENTRIES)
            scales = self._choose_scales(values)
            blocks = quantize(code, values.copy(), scales, factor=1.0)
            values -= dequantize(code, blocks, scales)
            chunks.append(code.entries(header, blocks, scales))
        return b"".join(chunks)

    def _choose_scales(self, values: Values) -> EntryScales:
        """Return the smallest scale for each block, as far as `shift_max` allows."""
        code = self._code
        peaks = np.abs(values).reshape(-1, code.blocks, code.length // code.blocks).max(2)
        shifts = np.frexp(peaks / (code.value_max + 1))[1].clip(0, self.shift_max)
        starts = range(0, code.length, code.length // code.blocks)
        return [
            scales_within(list(map(Scale, starts, entry_shifts, strict=True)), 0, code.length)
            for entry_shifts in (shifts.tolist() if shifts.any() else ())
        ]

    def _slices(self, first: int, count: int) -> Values:
        """Return a flat view."""
        length = self._code.length
        if self._values is None:
            self._values = np.zeros(self._code.slices * length, np.float32)
        return self._values[first * length : (first + count) * length]
