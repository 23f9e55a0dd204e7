"""Convert between changes of the model and the blocks of entries, on any device.

Only blocks cross between the host and the device. Decoding uses no floating-point operation, so
every device gets the same integers (S6). See `code` for the layout.

A trainer passes torch tensors. A node has no torch, and passes NumPy arrays for the sums of
in-network aggregation. So this uses only what both libraries spell alike.
"""

from collections.abc import Iterator, Sequence
from functools import cache
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.protocols.sparse.code import COMPRESSION_RATIO, LEVELS, NEGATIVE, ROW, SparseCode
from p2pnode.protocols.sparse.scales import Scale, largest_shift

if TYPE_CHECKING:
    import torch
    from torch import Tensor

INT32_MAX = np.iinfo(np.int32).max

EntryScales = Sequence[Sequence[Scale]]  # Those of each entry, or nothing if no entry has any.


def quantize[A: (Tensor, NDArray[Any])](
    code: SparseCode, changes: A, scales: EntryScales = (), *, factor: float
) -> A:
    """Keep the largest change of each column, rounded to its block's level or to zero.

    Args:
        code: The layout of entries.
        changes: Finite float32 changes of adjacent slices, shape (n,). They are overwritten.
        scales: Divide the changes.
        factor: Converts a change to the value to publish, in units of 2^-24.

    Returns:
        The uint8 blocks, shape (entries, blocks, 1 + columns / 2), on the same device.
    """
    xp = _library_of(changes)
    levels, rows = _tables(xp, changes.device)
    if padding := -len(changes) % code.length:
        zeros = xp.zeros(padding, dtype=changes.dtype, device=changes.device)
        changes = xp.concatenate([changes, zeros])
    for where, shift in _scaled_ranges(code, scales):
        xp.multiply(changes[where], 2.0**-shift, out=changes[where])

    # Each value carries its row in its lowest bits, which is far faster than an argmax.
    matrices = changes.reshape(-1, code.blocks, COMPRESSION_RATIO, code.columns)
    bits = matrices.view(xp.int32)
    bits &= ~ROW
    bits |= rows
    highest = xp.amax(matrices, 2)
    largest = xp.maximum(highest, -xp.amin(matrices, 2))
    halves = _cast(largest.view(xp.int32) & ROW, xp.uint8)
    halves += NEGATIVE * (largest > highest).view(xp.uint8)

    # The mean, weighted by size, follows the few large values of a block that is mostly still.
    largest *= factor
    sizes = xp.clip(largest, None, code.value_max, out=largest)
    means = xp.square(sizes).sum(2, keepdims=True) / sizes.sum(2, keepdims=True).clip(min=1.0)
    level = (8 * xp.log2(means.clip(min=1.0))).round().clip(max=code.levels - 1)
    chosen = levels[_cast(level, xp.int64)]
    halves *= sizes > 0.5 * _cast(chosen.clip(min=1), xp.float32)
    middle = code.columns // 2
    packed = halves[:, :, :middle] | halves[:, :, middle:] << 4
    blocks: A = xp.concatenate([_cast(level, xp.uint8), packed], 2)
    return blocks


def dequantize[A: (Tensor, NDArray[Any])](
    code: SparseCode, blocks: A, scales: EntryScales = ()
) -> A:
    """Return the values of blocks, in units of 2^-24: int32, or int64 if their scales need that.

    The result has shape (entries * code.length,), so it includes the padding.
    """
    xp = _library_of(blocks)
    levels, rows = _tables(xp, blocks.device)
    columns = blocks[:, :, None, 1:]
    halves = _cast(xp.concatenate([columns, columns >> 4], 3), xp.int32)
    signed_levels = 1 - ((halves & NEGATIVE) >> 2)
    signed_levels *= levels[_cast(blocks[:, :, None, :1], xp.int64)]
    matrices = (halves & ROW) ^ rows
    # The result stays int32, because booleans are slow on a CPU.
    (np.equal if xp is np else xp.eq)(matrices, 0, out=matrices)
    matrices *= signed_levels
    values: A = matrices.reshape(-1)
    if code.value_max << max(map(largest_shift, scales), default=0) > INT32_MAX:
        values = _cast(values, xp.int64)
    for where, shift in _scaled_ranges(code, scales):
        xp.multiply(values[where], 1 << shift, out=values[where])
    return values


def scales_of(code: SparseCode, codes: bytes) -> EntryScales:
    """Return the scales of consecutive entries."""
    return list(code.scales(codes)) if code.largest_shift(codes) else ()


def decode(code: SparseCode, codes: bytes, device: torch.device) -> Tensor:
    """Like `dequantize`, for consecutive entries, on a torch device."""
    import torch

    blocks = torch.from_numpy(code.blocks_of(codes).copy()).to(device)
    return dequantize(code, blocks, scales_of(code, codes))


def _scaled_ranges(code: SparseCode, scales: EntryScales) -> Iterator[tuple[slice, int]]:
    """Yield each longest range of the entries' values that has one shift other than 0."""
    starts = {}
    for index, own_scales in enumerate([*scales, ()]):
        for start, shift in (Scale(0, 0), *own_scales):
            starts[index * code.length + start] = shift
    steps = pairwise([(0, 0), *starts.items()])
    bounds = [(start, shift) for (_, previous), (start, shift) in steps if shift != previous]
    for (start, shift), (end, _) in pairwise(bounds):
        if shift:
            yield slice(start, end), shift


def _library_of(array: object) -> Any:
    if isinstance(array, np.ndarray):
        return np
    import torch

    return torch


def _cast(array: Any, dtype: Any) -> Any:
    return array.astype(dtype) if isinstance(array, np.ndarray) else array.to(dtype)


@cache
def _tables(xp: Any, device: object) -> tuple[Any, Any]:
    """Return `LEVELS`, and the numbers of the rows as a column."""
    rows = xp.arange(1, COMPRESSION_RATIO + 1, dtype=xp.int32, device=device)
    return xp.asarray(LEVELS, device=device), rows[:, None]
