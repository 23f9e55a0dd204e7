"""The integer state of a model: the weighted sum of all entries' directions.

There is one int32 per trainable parameter. Arithmetic is modulo 2^32, so it is exact, commutative
and associative: the same entries give the same bits in any order, on any machine and by any method.
Sums of sparse updates must not wrap, so `reserve` widens them to int64 when necessary.

`add_one_by_one` is the reference, and `add_torch.add` is the fast method for many entries.
"""

from collections.abc import Iterable, Sequence
from hashlib import sha256
from itertools import islice
from operator import index

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.protocols.spsa import add_torch
from p2pnode.protocols.spsa.directions import KEY_BYTES, perturbed, signed

Entry = tuple[bytes, int]  # A direction key and an integer weight.

DIGEST_BYTES = 16
GROUP = 2048  # Entries per pass over the parameters.
PASS_WORK = 1 << 32  # Parameters times entries per pass: two seconds, to feed the watchdog.
PASS_MIN = 64  # With fewer entries per pass, the overhead dominates.
DIGEST_BLOCK = 1 << 22  # Parameters that are copied from a GPU and hashed at a time: 16 MiB.
PIECE_SIZE = 1 << 18  # Parameters updated at a time for a single entry, to stay in the cache.
ONE_BY_ONE = 4  # Up to this many entries, vectorizing over them costs more than it saves.
INT32_MAX = (1 << 31) - 1


class Sums:
    """The integer state of a model with `count` trainable parameters, initially zero."""

    def __init__(self, count: int, device: torch.device | str = "cpu") -> None:
        self.values = torch.zeros(count, dtype=torch.int32, device=device)
        # An upper bound on the values' magnitude. `reserve` tightens it when necessary.
        self._size_max = INT32_MAX

    def load(self, values: Tensor | None) -> None:
        """Copy int32 or int64 `values` of the same shape, or reset to zero if they are None."""
        if values is None:
            self.values.zero_()
        elif values.dtype == self.values.dtype:
            self.values.copy_(values)
        else:
            self.values = values.to(self.values.device, copy=True)
        self._size_max = INT32_MAX

    def reserve(self, growth: int) -> None:
        """Widen to int64 if adding up to `growth` to a value could overflow an int32."""
        self._size_max += growth
        if self.values.dtype == torch.int32 and self._size_max > INT32_MAX:
            self._size_max = _largest(self.values) + growth
            if self._size_max > INT32_MAX:
                self.values = self.values.to(torch.int64)

    def narrow(self) -> Tensor:
        """Return the values, as int32 if they fit, so that equal sums have the same dtype."""
        if self.values.dtype == torch.int64 and fits_int32(self.values):
            self.values = self.values.to(torch.int32)
        return self.values

    def add(self, entries: Iterable[Entry]) -> None:
        """Add weight times direction, modulo 2^32, for each (direction key, integer weight).

        Keys may repeat. After an error, none of the entries of the current pass have been added.

        Raises:
            ValueError: A key does not have 16 bytes.
            TypeError: A weight is not an integer.
        """
        nonzero = ((key, weight) for key, weight in entries if weight % (1 << 32))
        size = max(PASS_MIN, min(GROUP, PASS_WORK // max(self.values.numel(), 1)))
        while group := list(islice(nonzero, size)):
            keys = [key for key, _ in group]
            if not all(len(key) == KEY_BYTES for key in keys):
                raise ValueError(f"the key of a direction has {KEY_BYTES} bytes")
            add = add_one_by_one if len(keys) <= ONE_BY_ONE else add_torch.add
            weights = np.array([signed(index(weight)) for _, weight in group], np.int64)
            add(self.values, keys, weights)

    def digest(self) -> bytes:
        """Return the first 16 bytes of the SHA-256 of `narrow()`, in little-endian order."""
        hasher = sha256()
        values = self.narrow()
        for first in range(0, values.numel(), DIGEST_BLOCK):
            hasher.update(values[first : first + DIGEST_BLOCK].cpu().numpy().data)
        return hasher.digest()[:DIGEST_BYTES]


def add_one_by_one(values: Tensor, keys: Sequence[bytes], weights: NDArray[np.int64]) -> None:
    """Add weighted directions to int32 `values`, in place and modulo 2^32."""
    size = PIECE_SIZE if values.is_cpu else DIGEST_BLOCK
    for key, weight in zip(keys, weights.tolist(), strict=True):
        for first in range(0, values.numel(), size):
            piece = values[first : first + size]
            piece.copy_(perturbed(values, key, weight, first, piece.numel()))


def fits_int32(values: Tensor) -> bool:
    """Return True if every value and its negation fit into an int32."""
    return _largest(values) <= INT32_MAX


def _largest(values: Tensor) -> int:
    """Return the largest absolute value."""
    lowest, highest = values.aminmax()
    return max(-int(lowest), int(highest))
