"""The integer state of a model: the weighted sum of all entries' directions.

There is one int32 per trainable parameter. Arithmetic is modulo 2^32, so it is exact, commutative
and associative: the same entries give the same bits in any order, on any machine and by any method.
Sums of sparse updates must not wrap, so `reserve` widens them to int64 when necessary.

`Sums.add` chooses the fastest method. On one EPYC core with 10^6 parameters, the throughput in
parameters times entries per nanosecond is 6.5 for `add_numpy`, 2 for `add_torch`, 1.5 for
`perturbed` and 0.27 for adding `torch.randn` as MeZO does. `add_numba` is about three times as fast
as `add_numpy`. To measure this, run `python -m benchmarks performance scalars`.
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

Entry = tuple[bytes, int]  # A direction key and an integer weight.
Compiled = Callable[[NDArray[np.int32], Sequence[bytes], NDArray[np.int64]], None]

DIGEST_BYTES = 16
GROUP = 2048  # Entries per pass over the parameters. At 300 bytes each, they fill half an L2 cache.
PASS_WORK = 1 << 32  # Parameters times entries per pass: about a second, to feed the watchdog.
PASS_MIN = 64  # With fewer entries per pass, the overhead dominates.
DIGEST_BLOCK = 1 << 22  # Parameters that are copied from a GPU and hashed at a time: 16 MiB.
PIECE_SIZE = 1 << 18  # Parameters updated at a time for a single entry, to stay in the cache.
ONE_BY_ONE = 4  # Up to this many entries, vectorizing over them costs more than it saves.
# With 10^6 parameters, a single entry takes 8.5 ms compiled and 4.1 ms with `perturbed`.
COMPILED_MIN_ENTRIES = 4
BITSLICES_MIN = 60_000  # Parameters. Below this, `add_torch` is faster: twice as fast at 10^4.
# Loading `add_numba` takes a second, or three if it must compile. It is loaded once the process has
# done about that much work, in parameters times entries.
COMPILED_PAYS = 10**10
CIPHER_SETUP_COST = 30_000  # Per entry, in parameters.
INT32_MAX = (1 << 31) - 1
LIMBS_COST = 5  # The cost of a parameter in `add_torch`, relative to `add_numpy`.


class _ProcessWork:
    """Work done by this process so far. It affects only the choice of method, never a result."""

    work = 0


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
            self._add(keys, np.array([signed(index(weight)) for _, weight in group], np.int64))

    def digest(self) -> bytes:
        """Return the first 16 bytes of the SHA-256 of `narrow()`, in little-endian order."""
        hasher = sha256()
        values = self.narrow()
        for first in range(0, values.numel(), DIGEST_BLOCK):
            hasher.update(values[first : first + DIGEST_BLOCK].cpu().numpy().data)
        return hasher.digest()[:DIGEST_BYTES]

    def _add(self, keys: Sequence[bytes], weights: NDArray[np.int64]) -> None:
        values = self.values
        if values.is_cpu:
            parameter_cost = 1 if values.numel() >= BITSLICES_MIN else LIMBS_COST
            _ProcessWork.work += len(keys) * (CIPHER_SETUP_COST + values.numel() * parameter_cost)
        should_compile = len(keys) >= COMPILED_MIN_ENTRIES and _ProcessWork.work >= COMPILED_PAYS

        if values.is_cpu and should_compile and (add_compiled := load_compiled()):
            add_compiled(values.numpy(), keys, weights)
        elif len(keys) <= ONE_BY_ONE:
            self._add_one_by_one(keys, weights)
        elif values.is_cpu and values.numel() >= BITSLICES_MIN:
            add_numpy.add(values.numpy(), keys, weights)
        else:
            add_torch.add(values, keys, weights)

    def _add_one_by_one(self, keys: Sequence[bytes], weights: NDArray[np.int64]) -> None:
        size = PIECE_SIZE if self.values.is_cpu else DIGEST_BLOCK
        for key, weight in zip(keys, weights.tolist(), strict=True):
            for first in range(0, self.values.numel(), size):
                piece = self.values[first : first + size]
                piece.copy_(perturbed(self.values, key, weight, first, piece.numel()))


def fits_int32(values: Tensor) -> bool:
    """Return True if every value and its negation fit into an int32."""
    return _largest(values) <= INT32_MAX


def _largest(values: Tensor) -> int:
    """Return the largest absolute value."""
    lowest, highest = values.aminmax()
    return max(-int(lowest), int(highest))


@cache
def load_compiled() -> Compiled | None:
    """Return `add_numba.add`, or None if it cannot be loaded."""
    try:
        from p2pnode.protocols.spsa import add_numba
    except ImportError:
        return None
    return add_numba.add
