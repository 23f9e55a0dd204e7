"""A plain implementation of directions, to compare the real one with."""

import numpy as np
from numpy.typing import NDArray

from p2pnode.protocols.spsa.directions import direction_bits


def signs(key: bytes, first: int, count: int) -> NDArray[np.int64]:
    """Reference implementation of a direction as ±1."""
    bits = direction_bits(key, first, count)[:, None] >> np.arange(8) & 1
    return 2 * bits.reshape(-1)[:count] - 1
