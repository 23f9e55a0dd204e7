"""Codes that quantize a projected gradient to a ledger entry of a few bits.

An entry's value is an integer, in which `UNIT` stands for the configured scale. Floats would let
models drift apart between machines. Each value has exactly one representation, and any other is
rejected.

* `log`: a sign and a 7-bit exponent in eighths of an octave, for a range of 2^15.9 and an error of
  at most 4.4%. It learns as well as floats (MNIST, 8 nodes, 64,000 entries: 0.8835 against 0.8795).
* `sign`: one bit, as in signSGD.
* `float32`: a baseline for comparison.

Source: Zelikman et al. 2023, arXiv 2306.10015, whose byte has 8 exponent bits besides the sign.
"""

import math
import struct
from abc import abstractmethod

import numpy as np
from numpy.typing import NDArray

from p2pnode.protocols.wire.entries import EntryCode

Integers = NDArray[np.int64]

# The smallest code of `log` is then 140 units, so rounding it costs less than its step.
UNIT_BITS = 23
UNIT = 1 << UNIT_BITS
LOG_STEPS_PER_OCTAVE = 8
LOG_EXPONENT_MAX = 127
NEGATIVE = 0x80  # The sign bit of `log`.
SIZE_BITS = 7  # An entry's size is 1 for a negligible gradient, and 129 at the configured scale.


class Code(EntryCode):
    """A gradient code."""

    @abstractmethod
    def encode(self, gradient: float, scale: float) -> bytes:
        """Return the entry nearest to `gradient`, which is clipped to `scale`.

        Raises:
            ValueError: The gradient is not finite.
        """

    @abstractmethod
    def integers(self, codes: bytes) -> Integers:
        """Return the value of each entry, from -UNIT to UNIT.

        `codes` are valid entries, as `encode` and `unpack` return them.
        """

    def count_batchable(self, codes: bytes, offset: int = 0) -> int:
        """Return the number of entries from byte `offset` on, because all can share a batch."""
        return (len(codes) - offset) // self.entry_bytes

    def pack(self, codes: bytes) -> bytes:
        """Encode entries for the wire. Only `sign` changes them."""
        return codes

    def state_after(self, state: bytes, first: int, codes: bytes) -> bytes | None:
        """See `EntryCode`. A gradient is valid whatever precedes it."""
        return state

    def sizes(self, codes: bytes) -> list[int]:
        """Return each entry's size: 1 plus the gradient's magnitude, in 128ths of the scale."""
        sizes: list[int] = (1 + (np.abs(self.integers(codes)) >> UNIT_BITS - SIZE_BITS)).tolist()
        return sizes


class Logarithmic(Code):
    """Encodes ±scale * 2^((k - 127) / 8), or zero if k is 0.

    The lower seven bits hold k, and the top bit holds the sign. Negative zero is invalid.
    """

    name = "log"
    entry_bytes = 1

    def __init__(self) -> None:
        largest = LOG_STEPS_PER_OCTAVE * UNIT_BITS
        sizes = {
            k: power_of_two(largest + k - LOG_EXPONENT_MAX) for k in range(1, LOG_EXPONENT_MAX + 1)
        }
        values = {0: 0} | sizes | {NEGATIVE | k: -size for k, size in sizes.items()}
        self._values = np.array([values.get(code, 0) for code in range(256)], np.int64)

    def encode(self, gradient: float, scale: float) -> bytes:
        relative = _relative(gradient, scale)
        size = abs(relative)
        k = LOG_EXPONENT_MAX + round(LOG_STEPS_PER_OCTAVE * math.log2(size)) if size else 0
        if k <= 0:
            return b"\x00"
        return bytes([k | NEGATIVE if relative < 0 else k])

    def integers(self, codes: bytes) -> Integers:
        return self._values[np.frombuffer(codes, np.uint8)]

    def unpack(self, payload: bytes, count: int) -> bytes:
        _check_length(self.name, payload, count, count)
        if NEGATIVE in payload:
            raise ValueError("a code that 'log' doesn't have")
        return payload


class Sign(Code):
    """Encodes ±scale as one bit, which is 1 for a positive or zero gradient.

    On the wire, a byte holds eight entries, starting at the lowest bit.
    """

    name = "sign"
    entry_bytes = 1

    def encode(self, gradient: float, scale: float) -> bytes:
        return b"\x00" if _relative(gradient, scale) < 0 else b"\x01"

    def integers(self, codes: bytes) -> Integers:
        return (2 * np.frombuffer(codes, np.uint8).astype(np.int64) - 1) * UNIT

    def pack(self, codes: bytes) -> bytes:
        return np.packbits(np.frombuffer(codes, np.uint8), bitorder="little").tobytes()

    def unpack(self, payload: bytes, count: int) -> bytes:
        _check_length(self.name, payload, count, -(-count // 8))
        if count % 8 and payload[-1] >> count % 8:
            raise ValueError("bits beyond the last entry of 'sign'")
        return np.unpackbits(np.frombuffer(payload, np.uint8), bitorder="little")[:count].tobytes()


class Float32(Code):
    """Encodes gradient / scale as a big-endian float32 from -1 to 1. Negative zero is invalid."""

    name = "float32"
    entry_bytes = 4

    def encode(self, gradient: float, scale: float) -> bytes:
        return struct.pack(">f", np.float32(_relative(gradient, scale)) + 0.0)  # -0.0 + 0.0 is 0.0

    def integers(self, codes: bytes) -> Integers:
        # The product is exact, and ties round to even.
        return np.rint(np.frombuffer(codes, ">f4").astype(np.float64) * UNIT).astype(np.int64)

    def unpack(self, payload: bytes, count: int) -> bytes:
        _check_length(self.name, payload, count, 4 * count)
        values = np.frombuffer(payload, ">f4")
        if not (np.abs(values) <= 1).all():  # This also rejects NaN.
            raise ValueError("a value of 'float32' that isn't finite or exceeds the scale")
        if ((values == 0) & np.signbit(values)).any():
            raise ValueError("a zero of 'float32' with a sign")
        return payload


def code_named(name: str) -> Code:
    """Return the code with this name, or raise `ValueError`."""
    if name not in CODES:
        raise ValueError(f"unknown code '{name}'; choose from {', '.join(CODES)}.")
    return CODES[name]


def _relative(gradient: float, scale: float) -> float:
    """Return `gradient` in units of `scale`, clipped to [-1, 1].

    Raises:
        ValueError: The gradient is not finite.
    """
    if not math.isfinite(gradient):
        raise ValueError(f"a gradient of {gradient} can't be encoded")
    return max(-1.0, min(gradient / scale, 1.0))


def power_of_two(eighths: int) -> int:
    """Return 2^(eighths / 8), rounded, in integer arithmetic: an 8th root is three square roots."""
    doubled = math.isqrt(math.isqrt(math.isqrt(1 << eighths + 8)))
    return (doubled + 1) // 2


def _check_length(name: str, payload: bytes, count: int, expected: int) -> None:
    if count < 0 or len(payload) != expected:
        raise ValueError(f"{len(payload)} bytes aren't {count} entries of '{name}'")


CODES: dict[str, Code] = {code.name: code for code in (Logarithmic(), Sign(), Float32())}
