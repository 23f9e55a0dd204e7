"""Add many weighted directions at once in numpy, with bit slices and carry-save adders.

Each weight is split into signed binary digits (its non-adjacent form, in which two thirds of the
digits are 0). A digit s * 2^j times a direction is 2^j * (2b - 1), where b are the direction's
bits, or their complement if s is -1. So a weighted direction is twice a sum of bit planes, minus a
constant. A full adder, five operations on 64-bit words, adds two planes to column j and carries
into column j + 1. At the end, the 31 columns are expanded to int32. The result is exact modulo
2^32.

Sources: Warren 2012, Hacker's Delight, chapter 5 (Harley-Seal counters); Reitwiesner 1960.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from p2pnode.protocols.spsa.codes import Integers
from p2pnode.protocols.spsa.directions import Directions, rows_of_bits, signed

COLUMNS = 31  # Column 31 would contribute 2 * 2^31, which is 0 modulo 2^32.
GROUP = 16  # Entries whose keystreams are in memory together.
# Bytes per row. From 4 KiB to 128 KiB, the throughput is 2.2, 3.5, 4.4, 5.6, 6.4 and 5.7 parameters
# times entries per nanosecond. Longer rows leave the cache; shorter ones add call overhead.
BLOCK_BYTES = 1 << 16
SPREAD = 1 << 16  # Parameters expanded at a time. Buffers of this size cause no page faults.

Words = NDArray[np.uint64]


def add(
    values: NDArray[np.int32], keys: Sequence[bytes], weights: Integers, group: int = GROUP
) -> None:
    """Add weight times direction of all entries to `values`, in place, modulo 2^32.

    The weights must be in the int32 range.
    """
    plus, minus, constant = digits(weights)
    used = min(COLUMNS, constant.bit_length())
    block = min(BLOCK_BYTES, -(-len(values) // 64) * 8)
    parts = [slice(at, at + group) for at in range(0, len(keys), group)]
    groups = [(Directions(keys[part]), _columns(plus[part], minus[part], group)) for part in parts]
    buffer, views = rows_of_bits(2 * group, block)
    rows = buffer.view(np.uint64)
    planes = np.empty((COLUMNS, block // 8), np.uint64)
    spare: list[Words] = []
    zeros = bytes(block)
    for first in range(0, len(values), 8 * block):
        planes[:] = 0
        for directions, columns in groups:
            directions.read(zeros, views)
            np.invert(rows[:group], out=rows[group:])
            _fold(planes, rows, columns, spare)
        _spread(planes[:used], values[first : first + 8 * block], signed(constant))


def digits(weights: Integers) -> tuple[Integers, Integers, int]:
    """Split weights into signed binary digits.

    Returns:
        For each weight, a mask of its +1 digits and a mask of its -1 digits; and the sum of all
        masks, which is the constant to subtract.
    """
    sizes = np.abs(weights)
    half = sizes >> 1
    three_halves = sizes + half
    changed = half ^ three_halves
    plus = three_halves & changed
    minus = half & changed
    return (
        np.where(weights < 0, minus, plus),
        np.where(weights < 0, plus, minus),
        int((plus + minus).sum()),
    )


def _columns(plus: Integers, minus: Integers, group: int) -> list[list[int]]:
    """Return the rows to add to each column.

    Row `entry` holds that entry's direction, and row `group + entry` holds its complement.
    """
    masks = [*enumerate(plus.tolist()), *enumerate(minus.tolist(), group)]
    return [[row for row, word in masks if word >> column & 1] for column in range(COLUMNS)]


def _fold(planes: Words, rows: Words, columns: Sequence[Sequence[int]], spare: list[Words]) -> None:
    """Add each column's rows to its bit plane.

    `spare` is a stack of buffers for carries, so that those still in the cache are reused first.
    """
    carried: list[Words] = []
    either, both = np.empty_like(planes[:2])
    for plane, column in zip(planes, columns, strict=True):
        inputs = [rows[row] for row in column] + carried
        emptied = carried
        carried = []
        while inputs:
            carry = spare.pop() if spare else np.empty_like(plane)
            left = inputs.pop()
            carried.append(carry)
            if inputs:  # Use a full adder.
                right = inputs.pop()
                np.bitwise_xor(left, right, out=either)
                np.bitwise_and(left, right, out=carry)
                carry |= np.bitwise_and(plane, either, out=both)
                plane ^= either
            else:
                np.bitwise_and(plane, left, out=carry)
                plane ^= left
        spare += emptied
    spare += carried


def _spread(planes: Words, values: NDArray[np.int32], constant: int) -> None:
    """Add twice the planes' sum, minus `constant`, to `values`. Plane j has the weight 2^j."""
    for first in range(0, len(values), SPREAD):
        piece = values[first : first + SPREAD]
        part = planes[:, first // 64 : (first + SPREAD) // 64]
        sums = np.zeros((64 * part.shape[1], 4), np.uint8)
        for byte in range(-(-len(part) // 8)):
            # Each word holds one byte for each of eight parameters, so one shift moves all eight.
            eight = np.zeros(8 * part.shape[1], np.uint64)
            for bit, plane in enumerate(part[8 * byte : 8 * byte + 8]):
                eight |= np.unpackbits(plane.view(np.uint8), bitorder="little").view(
                    np.uint64
                ) << np.uint64(bit)
            sums[:, byte] = eight.view(np.uint8)
        piece += (sums.view("<i4")[: len(piece), 0] << 1) - np.int32(constant)
