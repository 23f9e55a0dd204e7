"""Addition of many weighted directions at once, 64 parameters a word: bit-slices and carry-save
adders, in numpy.

Owns the arithmetic of bit-planes. A weight is split into signed binary digits (its non-adjacent
form, two thirds of whose digits are 0). A digit s·2^j times a direction is 2^j(2b - 1), where b are
the direction's bits, or their complement if s is -1. So weight times direction is twice a sum of
bit-planes, less a constant. A full adder, five operations on words, adds two bit-planes to column
j. Carries go to column j + 1. After the last entry, the 31 columns are spread to int32. Must never
lose a carry: all is exact modulo 2^32.

Sources: carry-save counters, Harley and Seal in Warren, Hacker's Delight, 2nd ed. 2012, ch. 5;
non-adjacent form, Reitwiesner 1960.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from p2pnode.protocols.spsa.codes import Integers
from p2pnode.protocols.spsa.directions import Directions, rows_of_bits, signed

COLUMNS = 31  # column 31 would count 2 · 2^31, which is 0
GROUP = 16  # entries read together
# Bytes of a row. Measured at 4 KiB to 128 KiB, 16 entries a group: 2.2, 3.5, 4.4, 5.6, 6.4, 5.7
# parameters·entries a nanosecond; above, rows leave the cache, below, calling numpy costs more than
# its work.
BLOCK_BYTES = 1 << 16
# Parameters spread together: room for them comes back from the allocator without a page fault.
SPREAD = 1 << 16

Words = NDArray[np.uint64]


def add(
    values: NDArray[np.int32], keys: Sequence[bytes], weights: Integers, group: int = GROUP
) -> None:
    """Add weight times direction of all entries to `values`, in place, modulo 2^32.

    Weights: int32 range.
    """
    plus, minus, constant = digits(weights)
    used = min(COLUMNS, constant.bit_length())
    block = min(BLOCK_BYTES, -(-len(values) // 64) * 8)
    parts = [slice(at, at + group) for at in range(0, len(keys), group)]
    groups = [(Directions(keys[part]), _columns(plus[part], minus[part], group)) for part in parts]
    room, views = rows_of_bits(2 * group, block)
    rows = room.view(np.uint64)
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
    """Split weights into signed binary digits. Returns two words for each weight, of the places
    that are 1 and of those that are -1.

    The third result is the sum of 2^place over all of them, to be subtracted at the end.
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
    """Return the rows to add to each column: `entry` for its direction, `group + entry` for the
    complement.
    """
    places = [*enumerate(plus.tolist()), *enumerate(minus.tolist(), group)]
    return [[row for row, word in places if word >> column & 1] for column in range(COLUMNS)]


def _fold(planes: Words, rows: Words, columns: Sequence[Sequence[int]], spare: list[Words]) -> None:
    """Add the rows that each column names to its bit-plane.

    `spare`: buffers for carries; the last used are in the cache.
    """
    carried: list[Words] = []
    either, both = np.empty_like(planes[:2])
    for plane, column in zip(planes, columns, strict=True):
        inputs = [rows[row] for row in column] + carried
        emptied = carried
        carried = []
        while inputs:
            carry = spare.pop() if spare else np.empty_like(plane)
            one = inputs.pop()
            carried.append(carry)
            if inputs:  # a full adder
                other = inputs.pop()
                np.bitwise_xor(one, other, out=either)
                np.bitwise_and(one, other, out=carry)
                carry |= np.bitwise_and(plane, either, out=both)
                plane ^= either
            else:
                np.bitwise_and(plane, one, out=carry)
                plane ^= one
        spare += emptied
    spare += carried


def _spread(planes: Words, values: NDArray[np.int32], constant: int) -> None:
    """Add twice the planes' sum, column j's bits counting 2^j, less the constant, to one value for
    each bit.
    """
    for first in range(0, len(values), SPREAD):
        piece = values[first : first + SPREAD]
        part = planes[:, first // 64 : (first + SPREAD) // 64]
        sums = np.zeros((64 * part.shape[1], 4), np.uint8)
        for byte in range(-(-len(part) // 8)):
            # Of eight parameters each: few shifts, within bytes.
            eight = np.zeros(8 * part.shape[1], np.uint64)
            for place, plane in enumerate(part[8 * byte : 8 * byte + 8]):
                eight |= np.unpackbits(plane.view(np.uint8), bitorder="little").view(
                    np.uint64
                ) << np.uint64(place)
            sums[:, byte] = eight.view(np.uint8)
        piece += (sums.view("<i4")[: len(piece), 0] << 1) - np.int32(constant)
