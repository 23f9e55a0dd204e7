"""Add many weighted directions to a model with carry-save adders, compiled by numba.

The arithmetic is that of `add_numpy`, and the results are identical bit for bit (invariant S6).
For each block of parameters:

1. `cryptography` generates the keystreams of a group of entries, one row of bits per entry.
2. Each nonzero signed digit of a weight adds its entry's row, or the complement, to the bit plane
   of that digit's column. An adder takes four rows and sends one carry row two columns up. The
   order of the adders depends only on the weights, so it is planned once for all blocks.
3. After the last group, the bit planes are converted to integers and added to the model.

The kernels are plain loops that LLVM vectorizes for any CPU. They all live in this file, because
numba invalidates its cache only when the file of the compiled function changes. Importing numba
and compiling take seconds, so `sums` decides when this module is worth loading.

Raises:
    ImportError: If numba is not installed, or if its compiler is disabled.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, TypeVar, cast

import numpy as np
from numba import config, njit
from numpy.typing import NDArray

from p2pnode.protocols.spsa.add_numpy import COLUMNS, digits
from p2pnode.protocols.spsa.directions import Directions, rows_of_bits, signed

if config.DISABLE_JIT:
    raise ImportError("numba's compiler is disabled: unset NUMBA_DISABLE_JIT to use it")

GROUP_SIZE = 64  # Entries whose keystreams are in memory together.
BLOCK_BYTES = 1 << 14  # Per entry and call of `cryptography`. A group's keystreams take 1 MiB.
TILE_WORDS = 64  # The adders work on this many uint64 of each row at a time, to stay in the cache.
TILE_BYTES = 8 * TILE_WORDS
TILE_PARAMETERS = 8 * TILE_BYTES

ADDER_INPUTS = 4
# A column receives at most one row per entry, and one carry per adder two columns below.
MAX_ADDERS_PER_COLUMN = math.ceil(GROUP_SIZE / (ADDER_INPUTS - 1))
NUM_PLANES = COLUMNS + 1  # An adder also writes to the plane above its column.

# Rows of a tile: each entry's keystream, then the complements, a zero row, and the carries.
# A carry is consumed two columns later, so columns take turns using three banks of carry rows.
CARRY_BANKS = 3
FIRST_COMPLEMENT_ROW = GROUP_SIZE
ZERO_ROW = 2 * GROUP_SIZE
FIRST_CARRY_ROW = ZERO_ROW + 1
NUM_ROWS = FIRST_CARRY_ROW + CARRY_BANKS * MAX_ADDERS_PER_COLUMN

# Fields of an adder in a plan. The input rows come first.
CARRY_FIELD = ADDER_INPUTS
COLUMN_FIELD = ADDER_INPUTS + 1

_Function = TypeVar("_Function", bound=Callable[..., Any])


def add(values: NDArray[np.int32], keys: Sequence[bytes], weights: NDArray[np.int64]) -> None:
    """Add weight times direction of each entry to `values`, in place, modulo 2^32.

    Args:
        values: The integer state of the model, shape (parameters,).
        keys: The 16-byte direction key of each entry.
        weights: The weight of each entry, in the int32 range, shape (entries,).
    """
    plus, minus, offset = digits(weights)
    num_columns = min(COLUMNS, offset.bit_length())
    groups = _split_into_groups(len(keys))
    directions = [Directions(keys[group]) for group in groups]
    plans = [_plan_adders(plus[group], minus[group], num_columns) for group in groups]

    block_bytes = _block_bytes(len(values))
    zeros = bytes(block_bytes)
    bits, bit_rows = rows_of_bits(GROUP_SIZE, block_bytes)
    for start in range(0, len(values), 8 * block_bytes):
        planes = np.zeros((block_bytes // TILE_BYTES, NUM_PLANES, TILE_WORDS), np.uint64)
        for group_directions, plan in zip(directions, plans, strict=True):
            group_directions.read(zeros, bit_rows)
            _accumulate(planes, bits.view(np.uint64), plan)
        block = values[start : start + 8 * block_bytes]
        _add_planes(block, planes.view(np.uint8), num_columns, signed(offset))


def keystreams(keys: Sequence[bytes], count: int) -> None:
    """Generate the keystreams as `add` does and discard them, as a baseline for benchmarks.

    Args:
        keys: The 16-byte direction key of each entry.
        count: The number of parameters.
    """
    directions = [Directions(keys[group]) for group in _split_into_groups(len(keys))]
    block_bytes = _block_bytes(count)
    zeros = bytes(block_bytes)
    _, bit_rows = rows_of_bits(GROUP_SIZE, block_bytes)
    for _ in range(0, count, 8 * block_bytes):
        for group_directions in directions:
            group_directions.read(zeros, bit_rows)


def _split_into_groups(num_entries: int) -> list[slice]:
    return [slice(start, start + GROUP_SIZE) for start in range(0, num_entries, GROUP_SIZE)]


def _block_bytes(num_parameters: int) -> int:
    """Return a block size in whole tiles that splits the model about evenly."""
    num_tiles = max(1, math.ceil(num_parameters / TILE_PARAMETERS))
    num_blocks = math.ceil(num_tiles * TILE_BYTES / BLOCK_BYTES)
    return math.ceil(num_tiles / num_blocks) * TILE_BYTES


def _compile(function: _Function) -> _Function:
    try:
        return cast(_Function, njit(nogil=True, cache=True)(function))
    except RuntimeError:  # No cache directory is writable.
        return cast(_Function, njit(nogil=True)(function))


@_compile
def _plan_adders(
    plus: NDArray[np.int64], minus: NDArray[np.int64], num_columns: int
) -> NDArray[np.uint32]:
    """Return one group's adders in execution order, shape (adders, fields)."""
    plan = np.empty((num_columns * MAX_ADDERS_PER_COLUMN, COLUMN_FIELD + 1), np.uint32)
    num_adders = 0
    for column in range(num_columns):
        rows = [
            int(adder[CARRY_FIELD])
            for adder in plan[:num_adders]
            if adder[COLUMN_FIELD] == column - 2
        ]
        for entry in range(len(plus)):
            if (plus[entry] >> column) & 1:
                rows.append(entry)
            elif (minus[entry] >> column) & 1:
                rows.append(FIRST_COMPLEMENT_ROW + entry)
        carry_row = FIRST_CARRY_ROW + (column % CARRY_BANKS) * MAX_ADDERS_PER_COLUMN
        while rows:
            for i in range(ADDER_INPUTS):
                plan[num_adders, i] = rows.pop() if rows else ZERO_ROW
            plan[num_adders, CARRY_FIELD] = carry_row
            plan[num_adders, COLUMN_FIELD] = column
            carry_row += 1
            num_adders += 1
    return plan[:num_adders]


@_compile
def _full_adder(a: np.uint64, b: np.uint64, c: np.uint64) -> tuple[np.uint64, np.uint64]:
    """Return the sum bits and the carry bits of 64 independent additions."""
    return a ^ b ^ c, (a & b) | ((a ^ b) & c)


@_compile
def _accumulate(
    planes: NDArray[np.uint64], words: NDArray[np.uint64], plan: NDArray[np.uint32]
) -> None:
    """Add a group's keystreams (entries, words) to the bit planes (tiles, columns, words)."""
    rows = np.empty((NUM_ROWS, TILE_WORDS), np.uint64)
    rows[ZERO_ROW] = 0
    for tile in range(len(planes)):
        for entry in range(GROUP_SIZE):
            # This copies nothing, but it lets the compiler assume a stride of one word.
            keystream = np.ascontiguousarray(words[entry, tile * TILE_WORDS :])
            for i in range(TILE_WORDS):
                rows[entry, i] = keystream[i]
                rows[FIRST_COMPLEMENT_ROW + entry, i] = ~keystream[i]
        for adder in range(len(plan)):
            a = plan[adder, 0]
            b = plan[adder, 1]
            c = plan[adder, 2]
            d = plan[adder, 3]
            carry_row = plan[adder, CARRY_FIELD]
            column = plan[adder, COLUMN_FIELD]
            for i in range(TILE_WORDS):
                ones, first_carry = _full_adder(planes[tile, column, i], rows[a, i], rows[b, i])
                ones, second_carry = _full_adder(ones, rows[c, i], rows[d, i])
                twos, fours = _full_adder(planes[tile, column + 1, i], first_carry, second_carry)
                planes[tile, column, i] = ones
                planes[tile, column + 1, i] = twos
                rows[carry_row, i] = fours


@_compile
def _add_planes(
    values: NDArray[np.int32], planes: NDArray[np.uint8], num_columns: int, offset: int
) -> None:
    """Add twice the number that the planes hold for each parameter, minus `offset`."""
    # Indexed by (bit, byte), so that the innermost loop is contiguous and can be vectorized.
    sums = np.empty((8, TILE_BYTES), np.uint32)
    for tile in range(len(planes)):
        sums[:] = 0
        for column in range(num_columns):
            place_value = np.uint32(2 << column)
            for bit in range(8):
                mask = np.uint8(1 << bit)
                for byte in range(TILE_BYTES):
                    is_set = planes[tile, column, byte] & mask
                    sums[bit, byte] |= place_value if is_set else np.uint32(0)
        tile_values = values[tile * TILE_PARAMETERS : (tile + 1) * TILE_PARAMETERS]
        for i in range(len(tile_values)):
            tile_values[i] += sums[i % 8, i // 8] - offset
