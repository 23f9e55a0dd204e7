"""Add weighted directions on any torch device, as one matrix product of 8-bit limbs and bits.

A GPU receives one packed bit per parameter. The product is in float32 but exact: bits are 0 or 1,
limbs are at most 255, and no sum reaches 2^24. So nothing is rounded, whatever the order of
summation, even with bfloat16 multipliers.
"""

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.protocols.spsa.directions import blocks_of_bits, ones, signed

ENTRIES_MAX = (1 << 24) // 255  # Entries per product, so that its sums are exact in float32.
# Bits unpacked at a time: 4 MiB of float32. That is the fastest size for 64 to 2048 entries.
UNPACKED_CPU = 1 << 20
UNPACKED_DEVICE = 1 << 26  # 256 MiB, since a GPU prefers a few large steps.


def add(values: Tensor, keys: Sequence[bytes], weights: NDArray[np.int64]) -> None:
    """Add up to `ENTRIES_MAX` weighted directions to int32 `values`, in place and modulo 2^32."""
    assert len(keys) <= ENTRIES_MAX
    shifted = torch.from_numpy(weights)[None] >> torch.arange(0, 32, 8, device="cpu")[:, None]
    limbs = (shifted & 255).float().to(values.device)
    count = values.numel()
    total = signed(int(weights.sum()))
    unpacked = UNPACKED_CPU if values.is_cpu else UNPACKED_DEVICE
    block = min(-(-count // 64), -(-unpacked // (64 * len(keys)))) * 8
    directions = blocks_of_bits(keys, block)
    for first in range(0, count, 8 * block):
        bits = next(directions)
        piece = values[first : first + 8 * block]
        products = limbs @ ones(bits, piece.numel(), values.device).float()
        byte0, byte1, byte2, byte3 = products.to(torch.int32)
        weighted = (byte3 << 24) + (byte2 << 16) + (byte1 << 8) + byte0
        piece.add_(weighted, alpha=2).sub_(total)
