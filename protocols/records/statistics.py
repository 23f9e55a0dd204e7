"""Named sums over a member's data, and their encoding.

`Statistics.decode` is the only validation, for this node's values and for those of peers alike. It
guarantees finite values that are small enough for their total over all members to be finite too.
"""

import math
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated

from p2pnode.protocols.wire.fields import Cap, RecordDecoder, malformed, pack
from p2pnode.protocols.wire.limits import LAPTOP

STATISTICS_BYTES_MAX = 96 * 1024  # Fits 20 prototypes of 512 64-bit floats.
NAMES_MAX = 4096
NAME_BYTES_MAX = 256
ABOUT_BYTES_MAX = 128
DIMENSIONS_MAX = 4
COUNT_MAX = 1 << 40
MAGNITUDE_MAX = 1e100  # Squares and products of totals stay finite in 64 bits.

_FORMATS = {4: "f", 8: "d"}  # By the size of one value.


@dataclass(frozen=True, slots=True)
class NamedSum:
    """One array. `data` holds its values in row-major order, as 32-bit or 64-bit floats."""

    name: Annotated[str, Cap(NAME_BYTES_MAX, minimum=1)]
    shape: Annotated[
        tuple[Annotated[int, Cap(STATISTICS_BYTES_MAX, minimum=1)], ...], Cap(DIMENSIONS_MAX)
    ]
    data: Annotated[bytes, Cap(STATISTICS_BYTES_MAX)] = field(repr=False)

    @classmethod
    def of(cls, name: str, shape: Sequence[int], values: Sequence[float]) -> NamedSum:
        """Store `values` in 32 bits if that loses nothing, and otherwise in 64 bits."""
        narrow = struct.Struct(f">{len(values)}f")
        try:
            data = narrow.pack(*values)
            if narrow.unpack(data) == tuple(values):
                return cls(name, tuple(shape), data)
        except OverflowError:
            pass
        return cls(name, tuple(shape), struct.pack(f">{len(values)}d", *values))

    @property
    def values(self) -> tuple[float, ...]:
        """The values in row-major order."""
        size = math.prod(self.shape)
        return struct.unpack(f">{size}{_FORMATS[len(self.data) // size]}", self.data)


@dataclass(frozen=True, slots=True)
class Statistics:
    """What one member publishes.

    Attributes:
        count: The number of samples that were summed.
        about: What the statistics refer to, such as the digest of a model.
        position: For an evaluation, how far that model was trained: its entries, or its age.
    """

    count: Annotated[int, Cap(COUNT_MAX)]
    about: Annotated[str, Cap(ABOUT_BYTES_MAX)] = ""
    arrays: Annotated[tuple[NamedSum, ...], Cap(NAMES_MAX)] = ()
    position: int = 0

    def to_dict(self) -> dict[str, tuple[float, ...]]:
        """Return the flattened values by name."""
        return {array.name: array.values for array in self.arrays}

    def encode(self) -> bytes:
        """Return the bytes that `decode` reads."""
        return pack(self)

    @staticmethod
    def decode(data: bytes) -> Statistics:
        """Validate untrusted bytes. Raise `RemoteError` unless they are valid statistics."""
        if len(data) > STATISTICS_BYTES_MAX:
            raise malformed(f"statistics of more than {STATISTICS_BYTES_MAX:,} bytes")
        statistics = _DECODER.unpack(data, LAPTOP)  # No cap depends on the limits.
        if len({array.name for array in statistics.arrays}) < len(statistics.arrays):
            raise malformed("statistics with a repeated name")
        for array in statistics.arrays:
            if len(array.data) not in (width * math.prod(array.shape) for width in _FORMATS):
                raise malformed("statistics whose size does not match their shape")
            if not all(abs(value) <= MAGNITUDE_MAX for value in array.values):  # False for NaN.
                raise malformed("statistics that are not finite, or too large")
        return statistics


_DECODER = RecordDecoder(Statistics)
