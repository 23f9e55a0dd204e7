"""Convert between changes of the model and the blocks of entries, on any device.

Only blocks cross between the host and the device. Decoding uses no floating-point operation, so
every device gets the same integers (S6). See `code` for the layout.
"""

from collections.abc import Iterator, Sequence
from functools import cache
from itertools import pairwise

import torch
from torch import Tensor
from torch.nn.functional import pad

from p2pnode.protocols.sparse.code import COMPRESSION_RATIO, LEVELS, NEGATIVE, ROW, SparseCode
from p2pnode.protocols.sparse.scales import Scale, largest_shift
from p2pnode.protocols.spsa.sums import INT32_MAX

EntryScales = Sequence[Sequence[Scale]]  # Those of each entry, or nothing if no entry has any.


def quantize(
    code: SparseCode, changes: Tensor, scales: EntryScales = (), *, factor: float
) -> Tensor:
    """Keep the largest change of each column, rounded to its block's level or to zero.

    Args:
        code: The layout of entries.
        changes: Finite float32 changes of adjacent slices, shape (n,). They are overwritten.
        scales: Divide the changes.
        factor: Converts a change to the value to publish, in units of 2^-24.

    Returns:
        The uint8 blocks, shape (entries, blocks, 1 + columns / 2), on the same device.
    """
    levels, rows = _tables(changes.device)
    if padding := -len(changes) % code.length:
        changes = pad(changes, (0, padding))
    for where, shift in _scaled_ranges(code, scales):
        changes[where].mul_(2.0**-shift)

    # Each value carries its row in its lowest bits, which is far faster than an argmax.
    matrices = changes.view(-1, code.blocks, COMPRESSION_RATIO, code.columns)
    matrices.view(torch.int32).bitwise_and_(~ROW).bitwise_or_(rows)
    highest = matrices.amax(2)
    largest = torch.maximum(highest, matrices.amin(2).neg_())
    halves = (largest.view(torch.int32) & ROW).to(torch.uint8)
    halves.add_((largest > highest).to(torch.uint8), alpha=NEGATIVE)

    # The mean, weighted by size, follows the few large values of a block that is mostly still.
    sizes = largest.mul_(factor).clamp_(max=code.value_max)
    means = sizes.square().sum(2, keepdim=True) / sizes.sum(2, keepdim=True).clamp_(min=1.0)
    level = means.clamp_(min=1.0).log2_().mul_(8).round_().clamp_(max=code.levels - 1).long()
    halves.mul_(sizes > levels[level].clamp_(min=1).float().mul_(0.5))
    low, high = halves.chunk(2, dim=2)
    return torch.cat([level.to(torch.uint8), low | high << 4], dim=2)


def dequantize(code: SparseCode, blocks: Tensor, scales: EntryScales = ()) -> Tensor:
    """Return the values of blocks, in units of 2^-24: int32, or int64 if their scales need that.

    The result has shape (entries * code.length,), so it includes the padding.
    """
    levels, rows = _tables(blocks.device)
    columns = blocks[:, :, None, 1:]
    halves = torch.cat([columns, columns >> 4], dim=3).int()
    signs = 1 - ((halves & NEGATIVE) >> 2)
    signed_levels = signs.mul_(levels[blocks[:, :, None, :1].long()])
    is_chosen = ((halves & ROW) ^ rows).eq_(0)  # As int32, because booleans are slow on a CPU.
    values = is_chosen.mul_(signed_levels).view(-1)
    if code.value_max << max(map(largest_shift, scales), default=0) > INT32_MAX:
        values = values.long()
    for where, shift in _scaled_ranges(code, scales):
        values[where].mul_(1 << shift)
    return values


def decode(code: SparseCode, codes: bytes, device: torch.device) -> Tensor:
    """Like `dequantize`, for consecutive entries."""
    blocks = torch.from_numpy(code.blocks_of(codes).copy()).to(device)
    return dequantize(code, blocks, list(code.scales(codes)) if code.largest_shift(codes) else ())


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


@cache
def _tables(device: torch.device) -> tuple[Tensor, Tensor]:
    """Return `LEVELS`, and the numbers of the rows as a column."""
    rows = torch.arange(1, COMPRESSION_RATIO + 1, dtype=torch.int32, device=device)
    return torch.from_numpy(LEVELS).to(device), rows[:, None]
