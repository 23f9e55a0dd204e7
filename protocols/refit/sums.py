"""The arrays of a refit, as bytes. Each member adds its children's `Sums` to its own."""

import struct
from dataclasses import dataclass
from typing import Self

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]

VALUE_MAX = 1e30  # Leaves room for the sum of any number of members.
_SCALE = struct.Struct("<f")
_LENGTH = struct.Struct("<I")


@dataclass(frozen=True, slots=True)
class Sums:
    """Two flat arrays. `coarse` travels with 11 bits of precision, relative to each value."""

    exact: Floats
    coarse: Floats

    def fits(self, other: Sums) -> bool:
        """Return True if both have the same sizes."""
        return (len(self.exact), len(self.coarse)) == (len(other.exact), len(other.coarse))

    def __add__(self, other: Sums) -> Sums:
        exact = (self.exact + other.exact).clip(-VALUE_MAX, VALUE_MAX)
        return Sums(exact, (self.coarse + other.coarse).clip(-VALUE_MAX, VALUE_MAX))

    def pack(self) -> bytes:
        """Return the bytes that are sent."""
        exact = self.exact.astype("<f4").tobytes()
        return _LENGTH.pack(len(exact)) + exact + pack_coarse(self.coarse)

    @classmethod
    def unpack(cls, data: bytes) -> Self:
        """Undo `pack`, or raise `ValueError`."""
        end = _LENGTH.size + int.from_bytes(data[: _LENGTH.size], "little")
        exact = np.frombuffer(data[_LENGTH.size : end], "<f4")
        return cls(_checked(exact), unpack_coarse(data[end:]))


def pack_coarse(values: Floats) -> bytes:
    """Return finite values as one scale, followed by 16-bit floats."""
    scale = float(np.abs(values).max(initial=0.0)) or 1.0
    return _SCALE.pack(scale) + (values / scale).astype("<f2").tobytes()


def unpack_coarse(data: bytes) -> Floats:
    """Undo `pack_coarse`, for a flat array, or raise `ValueError`."""
    [scale] = _checked(np.frombuffer(data, "<f4", count=1))
    values = _checked(np.frombuffer(data[_SCALE.size :], "<f2").astype(np.float32))
    result: Floats = values.clip(-1, 1) * scale
    return result


def _checked(values: Floats) -> Floats:
    if not (np.isfinite(values).all() and np.abs(values).max(initial=0.0) <= 2 * VALUE_MAX):
        raise ValueError("a value is out of range")
    return values
