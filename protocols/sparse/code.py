"""Encode the largest values of a slice of the model as a position and two bits each.

An entry decodes to integers in units of 2^-24, without any floating-point operation, so it has the
same value on every machine.

Entry n of an author covers slice n mod `slices` of the parameters, in schema order. All slices are
equally long, so all entries have one length; the last may begin within the one before it. A slice
is divided into blocks of at most 4,096 parameters, the last one shorter. In each block `kept`
values are sent; each is ±LEVELS[low] or ±LEVELS[high].

The largest allowed value, about 6 / cbrt(P), depends only on the number of parameters P, so all
nodes agree on it. An author keeps any excess for its next entries. Honest entries rarely come near
the limit, and an entry whose values are all at the limit costs no accuracy (measured in
docs/figures/sparse-updates.md).

An adapter uses dense entries of shorter slices. Like sparse entries, they hold at most 4,096
values, so the same limits apply. Their largest value is lowered until an entry's total change is no
larger than that of a sparse entry of the same model (docs/figures/adapters.md).

In memory and in hashes, each block consists of `low` and `high`, one byte each, and `kept`
little-endian 16-bit words in ascending order of position. Bits 0 to 11 of a word hold the position
(its *place*), bit 12 selects the high level, and bit 13 is set for a negative value.

On the wire, all `low` and `high` bytes come first. A bit stream follows, most significant bit
first, grouped so that it can be decoded with vector operations:

1. The Rice quotient of each gap between positions, in unary: ones, then a zero.
2. The remainder of each gap, in `rice` bits.
3. The negative bit and the high bit of each value.
4. Zeros up to the next byte boundary.

Source: SparseLoCo, Sarfi et al. 2025, arXiv 2508.15706; Golomb 1966, Rice 1979.
"""

from __future__ import annotations

import math
import re
from functools import cache

import numpy as np
from numpy.typing import NDArray

from p2pnode.protocols.spsa.codes import Integers, power_of_two

# Parameters per entry, at most. For any model, two entries then fit into a frame, as a proof of
# equivocation requires.
SLICE = 1 << 18
BLOCK = 1 << 12  # Parameters that share a pair of quantization levels.
# One value in this many is sent. Small models send more, because their signatures cost as much as
# their values.
DENSITY = 64
DENSITY_SMALL = 16
SMALL = 10_000  # Models with fewer parameters use `DENSITY_SMALL`.
DENSITY_ADAPTER = 4  # Measured in docs/figures/adapters.md.
# Values per round of entries, about 700 kB. Larger adapters are sparser. Not tuned.
ADAPTER_VALUES_MAX = 1 << 20
# 2^(c / 8), in units of 2^-24: 6e-8 to 5.2.
LEVELS = np.array([power_of_two(eighth) for eighth in range(212)], np.int32)
HIGH = 1 << 12
NEGATIVE = 1 << 13
PLACE = BLOCK - 1
PREFIX = "sparse-"
NAME = re.compile(PREFIX + r"([1-9]\d{0,11})(?:-([1-9]\d?)|(-1in\d+))?", re.ASCII)
ROUNDS_MIN = 8  # The Byzantine bound always admits this many rounds of an author. Not tuned.
# Mean change per parameter that is always admitted, so that training can start. Measured.
MOVED_MIN = 0.0003


class SparseCode:
    """The layout of sparse entries for one model.

    Args:
        parameters: Number of trainable parameters.
        byzantine_max: Number of attackers to tolerate; see `ledger.byzantine_bound`.
        adapter: Use dense entries. This has no effect with `byzantine_max`, whose bounds were
            measured with sparse entries.
    """

    # Entries per link of a log's hash chain. An author produces this many in minutes.
    log_block = 16
    size_max = 0  # Authors scale their entries to fit the Byzantine bound.

    def __init__(self, parameters: int, byzantine_max: int = 0, *, adapter: bool = False) -> None:
        self.parameters = parameters
        self.byzantine_max = byzantine_max
        density = max(DENSITY_ADAPTER, 1 << ((parameters - 1) // ADAPTER_VALUES_MAX).bit_length())
        dense = adapter and not byzantine_max and density < DENSITY
        self.slices = -(-parameters // (SLICE // DENSITY * density if dense else SLICE))
        self.length = -(-parameters // self.slices)
        self.blocks = -(-self.length // BLOCK)
        self.block = -(-self.length // self.blocks)
        if not dense:
            density = DENSITY if parameters >= SMALL else DENSITY_SMALL
        self.kept = max(1, round(self.block / density))
        self.values = self.blocks * self.kept
        # Number of levels that entries may use: up to 6 / cbrt(P).
        self.levels = len(LEVELS) - 8 * parameters.bit_length() // 3
        if dense:  # Drop one level for each factor of 2^(1/8) more values.
            self.levels -= ((self.values**8 - 1) // SparseCode(parameters).values ** 8).bit_length()
        self.value_max = int(LEVELS[self.levels - 1])  # In units of 2^-24.
        self.entry_bytes = self.blocks * (2 + 2 * self.kept)
        self.rice = max(0, int(math.log2(max(1.0, math.log(2) * self.block / self.kept))))
        self.name = f"{PREFIX}{parameters}"
        if byzantine_max:
            self.name += f"-{byzantine_max}"
        elif dense:
            self.name += f"-1in{density}"
        self.count_min = ROUNDS_MIN * self.slices
        self.size_min = math.ceil(MOVED_MIN * (1 << 24) * self.length)
        self._starts = self.block * np.arange(self.blocks)

    @staticmethod
    @cache
    def named(name: str) -> SparseCode:
        """Return the code with this name, or raise `ValueError`."""
        found = NAME.fullmatch(name)
        code = found and SparseCode(int(found[1]), int(found[2] or 0), adapter=bool(found[3]))
        if not code or code.name != name:
            raise ValueError(f"there is no code '{name}'")
        return code

    def slice_of(self, step: int) -> tuple[int, int]:
        """Return the first parameter that entry `step` covers, and the end of its range."""
        first = min(step % self.slices * self.length, self.parameters - self.length)
        return first, first + self.length

    @property
    def payload_bytes_max(self) -> int:
        """Worst-case size of an entry on the wire, with all values at the ends of their blocks."""
        quotients = self.values + self.blocks * (self.block >> self.rice)
        return 2 * self.blocks + -(-(quotients + self.values * (self.rice + 2)) // 8)

    # Conversion to and from integers

    def entry(
        self,
        places: Integers,
        low: Integers,
        high: Integers,
        is_high: Integers,
        is_negative: Integers,
    ) -> bytes:
        """Encode an entry from arrays with one row per block.

        Args:
            places: Ascending positions within the block, shape (blocks, kept).
            low: Index of the lower level in `LEVELS`, shape (blocks,).
            high: Index of the higher level, shape (blocks,).
            is_high: Whether each value uses the higher level, shape (blocks, kept).
            is_negative: Whether each value is negative, shape (blocks, kept).
        """
        words = places | is_high * HIGH | is_negative * NEGATIVE
        rows = np.empty((self.blocks, 1 + self.kept), "<u2")
        rows[:, 0] = low | high << 8
        rows[:, 1:] = words
        return rows.tobytes()

    def integers(self, codes: bytes, first: int = 0) -> tuple[Integers, NDArray[np.int32]]:
        """Decode consecutive entries, starting at step `first`.

        Returns:
            The indices of the changed parameters, and their changes in units of 2^-24.
        """
        rows = np.frombuffer(codes, "<u2").reshape(-1, 1 + self.kept)  # One row per block.
        entries = len(rows) // self.blocks
        levels = rows[:, 0]
        words = rows[:, 1:]
        values = LEVELS.take(np.stack([levels & 0xFF, levels >> 8], 1))
        # Indexed by the two bits above a place: high is 1, negative 2.
        signed = np.concatenate([values, -values], 1)
        starts = np.array([self.slice_of(first + index)[0] for index in range(entries)], np.int64)
        begins = (starts[:, None] + self._starts).reshape(-1, 1)
        indices = (words & PLACE) + begins
        changes = signed.take((words >> 12) + 4 * np.arange(len(rows))[:, None])
        return indices.reshape(-1), changes.reshape(-1)

    def sizes(self, codes: bytes) -> list[int]:
        """Return the sum of the absolute values of each entry."""
        values = np.abs(self.integers(codes)[1].astype(np.int64))
        return [int(size) for size in values.reshape(-1, self.values).sum(1)]

    # Wire format

    def pack(self, codes: bytes) -> bytes:
        """Encode one entry for the wire."""
        rows = np.frombuffer(codes, "<u2").reshape(self.blocks, 1 + self.kept)
        words = rows[:, 1:].astype(np.int64)
        gaps = (np.diff(words & PLACE, prepend=-1, axis=1) - 1).reshape(-1)
        quotients = gaps >> self.rice
        unary = np.ones(int(quotients.sum()) + self.values, np.uint8)
        unary[np.cumsum(quotients + 1) - 1] = 0
        remainders = gaps[:, None] >> np.arange(self.rice)[::-1] & 1
        flags = np.stack([(words & NEGATIVE) > 0, (words & HIGH) > 0], -1)
        bits = np.concatenate([unary, remainders.reshape(-1), flags.reshape(-1)]).astype(np.uint8)
        return rows[:, 0].tobytes() + np.packbits(bits).tobytes()

    def unpack(self, payload: bytes, count: int) -> bytes:
        """Decode one entry from an untrusted payload.

        Raises:
            ValueError: The payload is not exactly what `pack` would produce.
        """
        if count != 1 or len(payload) > self.payload_bytes_max:
            raise ValueError(f"{len(payload)} bytes aren't {count} entries of '{self.name}'")
        levels = np.frombuffer(payload[: 2 * self.blocks], np.uint8)
        if len(levels) < 2 * self.blocks or (levels[::2] > levels[1::2]).any():
            raise ValueError("levels that aren't any")
        if (levels >= self.levels).any():
            raise ValueError("more than an entry may change")
        bits = np.unpackbits(np.frombuffer(payload, np.uint8, offset=2 * self.blocks))
        ends = np.flatnonzero(bits == 0)[: self.values]
        if len(ends) < self.values:
            raise ValueError("fewer places than there must be")
        start = int(ends[-1]) + 1
        middle = start + self.rice * self.values
        end = start + (self.rice + 2) * self.values
        if len(bits) != -(-end // 8) * 8 or bits[end:].any():
            raise ValueError("bits that belong to nothing")
        remainders = bits[start:middle].reshape(self.values, self.rice) @ (
            1 << np.arange(self.rice, dtype=np.int64)[::-1]
        )
        gaps = (np.diff(ends, prepend=-1) - 1 << self.rice) + remainders
        places = np.cumsum(gaps.reshape(self.blocks, self.kept) + 1, axis=1) - 1
        lengths = np.full(self.blocks, self.block)
        lengths[-1] = self.length - self.block * (self.blocks - 1)
        if (places[:, -1] >= lengths).any():
            raise ValueError("a place outside its block")
        flags = bits[middle:end].reshape(self.blocks, self.kept, 2).astype(np.int64)
        return self.entry(
            places,
            levels[::2].astype(np.int64),
            levels[1::2].astype(np.int64),
            flags[:, :, 1],
            flags[:, :, 0],
        )
