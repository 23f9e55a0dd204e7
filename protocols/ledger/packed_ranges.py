"""Ranges of entries that are decoded only when they are needed.

A restart or a rollback may concern the whole ledger. Decoding copies its entries, so they are
decoded in pieces of a bounded size.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Self

from p2pnode.protocols.wire.entries import EntryCode, EntryRange, SignedBatch
from p2pnode.protocols.wire.identity import LogId

# Limit on one decoded piece: about 5,000 sparse entries.
DECODED_BYTES_MAX = 8 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class PackedRange:
    """The entries of a log from position `first` up to `end`.

    Attributes:
        entry_bytes: The length of an entry in canonical form.
        unpack: Returns at least these entries in canonical form.
    """

    log: LogId
    first: int
    end: int
    entry_bytes: int
    unpack: Callable[[], bytes]

    @property
    def decoded_bytes(self) -> int:
        """The length of the entries in canonical form."""
        return (self.end - self.first) * self.entry_bytes

    def before(self, position: int) -> Self:
        """Return the part before a position. It may be empty."""
        return replace(self, end=max(self.first, min(self.end, position)))

    def decode(self) -> EntryRange:
        """Return the entries in canonical form."""
        return EntryRange(self.log, self.first, self.unpack()[: self.decoded_bytes])


@dataclass(frozen=True, slots=True)
class DecodingView:
    """Decodes some ranges one at a time, whenever it is iterated over."""

    ranges: Sequence[PackedRange]

    def __iter__(self) -> Iterator[EntryRange]:
        return (packed.decode() for packed in self.ranges)


def _unpack(batches: Iterable[SignedBatch], code: EntryCode) -> bytes:
    return b"".join(code.unpack(batch.payload, batch.count) for batch in batches)


def packed_ranges(batches: Sequence[SignedBatch], code: EntryCode) -> tuple[PackedRange, ...]:
    """Return the entries of consecutive valid batches, in pieces within `DECODED_BYTES_MAX`."""
    entries_max = DECODED_BYTES_MAX // code.entry_bytes
    pieces: list[list[SignedBatch]] = []
    for batch in batches:
        if not pieces or batch.end - pieces[-1][0].first > entries_max:
            pieces.append([])
        pieces[-1].append(batch)
    return tuple(
        PackedRange(
            log=piece[0].log,
            first=piece[0].first,
            end=piece[-1].end,
            entry_bytes=code.entry_bytes,
            unpack=partial(_unpack, piece, code),
        )
        for piece in pieces
    )


def decode_leading(ranges: list[PackedRange]) -> tuple[EntryRange, ...]:
    """Remove and decode the first ranges, up to `DECODED_BYTES_MAX`, but at least one."""
    room = DECODED_BYTES_MAX
    decoded: list[EntryRange] = []
    for packed in ranges:
        room -= packed.decoded_bytes
        if decoded and room < 0:
            break
        decoded.append(packed.decode())
    del ranges[: len(decoded)]
    return tuple(decoded)
