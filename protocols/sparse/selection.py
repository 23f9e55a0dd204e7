"""Select the largest changes of some slices, and quantize them to entries."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.protocols.sparse.code import PLACE, SparseCode, UpdateHeader
from p2pnode.protocols.sparse.decoding import decode
from p2pnode.protocols.spsa.codes import Integers

# An entry above the threshold is scaled down to the target. Both are fractions of the size limit.
# The margin allows for rounding to a level, which can add 9%.
SHRINK_THRESHOLD = 0.99
SHRINK_TARGET = 0.9
ENTRIES_AT_ONCE = 16  # Encoded or decoded together. Their temporary arrays take a few megabytes.

Floats = NDArray[np.floating[Any]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Encoded:
    """Entries, together with what `decode` would return for them.

    Attributes:
        codes: The entries.
        excess: The largest value before clipping, relative to `SparseCode.value_max`.
        indices: Ascending positions in the progress that was encoded, on its device.
        values: The int32 changes at those positions, in units of 2^-24, on the same device.
    """

    codes: bytes
    excess: float
    indices: Tensor
    values: Tensor


def encode(
    code: SparseCode, header: UpdateHeader, progress: Tensor, *, scale: float, size_max: int = 0
) -> Encoded:
    """Encode the largest changes in adjacent slices, as one entry per slice.

    Args:
        code: The layout of entries.
        header: States the density.
        progress: Finite float32 changes on any device, shape (entries * code.length,). It is not
            modified. The last slice of a model overlaps the one before it, so encode it alone.
        scale: Converts a change to the value to publish, in units of 2^-24.
        size_max: Each entry is scaled down to this size. 0 means no limit.
    """
    rows = progress.cpu().numpy().reshape(-1, code.length)
    places, values = _largest(rows, code, code.kept(header.density))
    values *= scale
    excess = float(np.abs(values).max()) / code.value_max
    limit = code.value_limit(header.density)
    values = values.clip(-limit, limit)

    codes = _quantize(code, header, places, values)
    if size_max:
        sizes = np.array(code.sizes(codes))
        is_too_large = sizes > SHRINK_THRESHOLD * size_max
        scales = np.where(is_too_large, SHRINK_TARGET * size_max / sizes, 1.0)
        codes = _quantize(code, header, places, values * scales[:, None, None])
    indices, integers = decode(code, codes, 0, progress.device)
    return Encoded(codes=codes, excess=excess, indices=indices, values=integers)


def _quantize(code: SparseCode, header: UpdateHeader, places: Integers, values: Floats) -> bytes:
    """Quantize `values`, in units of 2^-24. Both arrays are (entries, blocks, kept)."""
    sizes = np.abs(values)
    is_high = sizes > sizes.mean(-1, keepdims=True)
    low = _level(sizes, ~is_high)
    high = np.maximum(low, _level(sizes, is_high))
    arrays = (places, low, high, is_high.astype(np.int64), (values < 0).astype(np.int64))
    return b"".join(code.entry(header, *entry) for entry in zip(*arrays, strict=True))


def _largest(progress: Floats, code: SparseCode, kept: int) -> tuple[Integers, Floats]:
    """Return the ascending positions and the values of the `kept` largest changes in each block.

    Non-negative floats sort like their bit patterns, so a magnitude and its position, in the lowest
    12 bits, fit into one integer. Partitioning those is several times faster than `argpartition`.

    Args:
        progress: One row of float32 per slice.
        code: The layout of entries.
        kept: Number of values per block.

    Returns:
        Two arrays of shape (slices, blocks, kept).
    """
    shape = (len(progress), code.blocks, code.block)
    keys = np.full((len(progress), code.blocks * code.block), -1, np.int32)  # Padding is negative.
    np.bitwise_and(progress.view(np.int32), 0x7FFFFFFF - PLACE, out=keys[:, : code.length])
    block_keys = keys.reshape(shape) | np.arange(code.block, dtype=np.int32)
    places = np.sort(np.partition(block_keys, -kept)[..., -kept:] & PLACE).astype(np.int64)
    indices = places + code.block * np.arange(code.blocks)[:, None]
    values = np.take_along_axis(progress, indices.reshape(len(progress), -1), 1)
    return places, values.reshape(places.shape)


def _level(sizes: Floats, chosen: NDArray[np.bool_]) -> Integers:
    """Return the level nearest to each block's mean `chosen` size, or 0 if none is chosen."""
    mean = (sizes * chosen).sum(-1) / np.maximum(1, chosen.sum(-1))
    levels: Integers = np.rint(8 * np.log2(np.maximum(1.0, mean))).astype(np.int64)
    return levels
