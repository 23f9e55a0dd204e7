"""The integer state of a model: the sum of all entries' directions, each times its weight.

Owns one int32 per trainable parameter, and the choice of method by which entries are added.
Arithmetic is modulo 2^32, so it is exact, commutative and associative: the same set of entries
gives the same bits, in any order, on any machine, by any method. Must never round. Sparse updates
may add up to more than an int32 holds. Their sums become int64 where they have to (`reserve`), and
never wrap to the other sign.

Measured in one run on one core of an EPYC, 10^6 parameters, in parameters times entries a
nanosecond: `add_numba` 130, `add_numpy` 6.5, `add_torch` 2, `perturbed` for each entry 1.5, and
adding `torch.randn` as MeZO does 0.27 (`python -m benchmarks.performance scalars`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache
from hashlib import sha256
from itertools import islice
from operator import index

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.protocols.spsa import add_numpy, add_torch
from p2pnode.protocols.spsa.directions import KEY_BYTES, perturbed, signed

Entry = tuple[bytes, int]  # direction key, integer weight
Compiled = Callable[[NDArray[np.int32], Sequence[bytes], NDArray[np.int64]], None]

DIGEST_BYTES = 16
# entries added in one pass over the parameters: each takes 300 bytes, half a second-level cache in
# all
GROUP = 2048
# Parameters times entries in one pass: a second or so without `add_numba`, so that there are signs
# of life.
PASS_WORK = 1 << 32
PASS_MIN = 64  # entries: with fewer, a pass has too much overhead for each
DIGEST_BLOCK = 1 << 22  # parameters hashed together, copied at a time from a GPU: 16 MiB
# Parameters moved at a time for a single entry: few enough for a cache, and for memory.
PIECE = 1 << 18
# Entries; measured: up to so many, preparing to add them together costs more than it saves.
ONE_BY_ONE = 4
# Parameters; below, `add_torch` is faster: measured equal at 10^5 and 100 entries, half as fast at
# 10^4.
BITSLICES_MIN = 60_000
# Loading `add_numba` takes a second, and the first time on a machine three to compile. So it is
# loaded when a process has done about that much work: parameters times entries, where the set-up of
# an entry's cipher counts as 30,000 parameters.
COMPILED_PAYS = 10**10
SETUP = 30_000
INT32_MAX = (1 << 31) - 1
LIMBS_COST = 5  # the cost of a parameter in `add_torch`, where it is 1 in `add_numpy`


class _Spent:
    """Work of this process so far without `add_numba`; it decides the speed of later sums, never
    their result.
    """

    work = 0


class Sums:
    """Integer state of one model of `count` trainable parameters."""

    def __init__(self, count: int, device: torch.device | str = "cpu") -> None:
        """Create a sum of zeros on `device`."""
        self.values = torch.zeros(count, dtype=torch.int32, device=device)
        # Upper bound of the values' distance from zero, far too high before `reserve`.
        self._size_max = INT32_MAX

    def load(self, values: Tensor | None) -> None:
        """Replace all values by a copy of these (int32 or int64, of the same shape), or by
        zeros.
        """
        if values is None:
            self.values.zero_()
        elif values.dtype == self.values.dtype:
            self.values.copy_(values)
        else:
            self.values = values.to(self.values.device, copy=True)
        self._size_max = INT32_MAX

    def reserve(self, growth: int) -> None:
        """Make room for values that are up to `growth` further from zero: int64 where an int32
        could overflow.
        """
        self._size_max += growth
        if self.values.dtype == torch.int32 and self._size_max > INT32_MAX:
            self._size_max = _largest(self.values) + growth
            if self._size_max > INT32_MAX:
                self.values = self.values.to(torch.int64)

    def narrow(self) -> Tensor:
        """Return the values, as int32 again where that holds them all: their type depends on
        nothing but the numbers.
        """
        if self.values.dtype == torch.int64 and fits_int32(self.values):
            self.values = self.values.to(torch.int32)
        return self.values

    def add(self, entries: Iterable[Entry]) -> None:
        """Add weight times direction for each (direction key, weight), modulo 2^32.

        Any number of entries; keys may repeat. Of weights, which are integers, the lowest 32 bits
        count; a weight of 0 costs nothing. Raises ValueError for a key of another length than 16
        bytes, and TypeError for a weight that is no integer. Then none of its group of up to 2048
        entries is added.
        """
        useful = ((key, weight) for key, weight in entries if weight % (1 << 32))
        size = max(PASS_MIN, min(GROUP, PASS_WORK // max(self.values.numel(), 1)))
        while group := list(islice(useful, size)):
            keys = [key for key, _ in group]
            if not all(len(key) == KEY_BYTES for key in keys):
                raise ValueError(f"the key of a direction has {KEY_BYTES} bytes")
            self._add(keys, np.array([signed(index(weight)) for _, weight in group], np.int64))

    def digest(self) -> bytes:
        """SHA-256 over the sum as little-endian int32, or int64 where it needs that: the first 16
        bytes.
        """
        hasher = sha256()
        values = self.narrow()
        for first in range(0, values.numel(), DIGEST_BLOCK):
            hasher.update(values[first : first + DIGEST_BLOCK].cpu().numpy().data)
        return hasher.digest()[:DIGEST_BYTES]

    def _add(self, keys: Sequence[bytes], weights: NDArray[np.int64]) -> None:
        values = self.values
        cost = SETUP + values.numel() * (1 if values.numel() >= BITSLICES_MIN else LIMBS_COST)
        _Spent.work += len(keys) * cost if values.is_cpu else 0
        if values.is_cpu and _Spent.work >= COMPILED_PAYS and (fast := compiled_way()):
            fast(values.numpy(), keys, weights)
        elif len(keys) <= ONE_BY_ONE:
            size = PIECE if values.is_cpu else DIGEST_BLOCK
            for key, weight in zip(keys, weights.tolist(), strict=True):
                for first in range(0, values.numel(), size):
                    piece = values[first : first + size]
                    piece.copy_(perturbed(values, key, weight, first, piece.numel()))
        elif values.is_cpu and values.numel() >= BITSLICES_MIN:
            add_numpy.add(values.numpy(), keys, weights)
        else:
            add_torch.add(values, keys, weights)


def fits_int32(values: Tensor) -> bool:
    """Return True if an int32 holds each value, and its opposite."""
    return _largest(values) <= INT32_MAX


def _largest(values: Tensor) -> int:
    """Return the largest distance from zero."""
    lowest, highest = values.aminmax()
    return max(-int(lowest), int(highest))


@cache
def compiled_way() -> Compiled | None:
    """Return `add_numba.add`; None where it can't be loaded."""
    try:
        from p2pnode.protocols.spsa import add_numba
    except ImportError:
        return None
    return add_numba.add
