"""Ranges of entries that are decoded only when they are needed.

Decoded entries are padded to one length, so a very sparse entry takes almost 100 times as many
bytes in memory as on the wire. A restart or a rollback may concern the whole ledger, so its entries
are decoded in pieces of a bounded size.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Self

from p2pnode.protocols.ledger.author_log import BATCH_BYTES
from p2pnode.protocols.wire.entries import EntryCode, EntryRange, SignedBatch
from p2pnode.protocols.wire.identity import LogId

# Limit on one decoded piece: 1,000 sparse entries, or 2 million values by default.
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

    @classmethod
    def of(cls, entries: EntryRange, entry_bytes: int) -> Self:
        """Wrap entries that are already decoded."""
        return cls(
            log=entries.log,
            first=entries.first,
            end=entries.first + len(entries.codes) // entry_bytes,
            entry_bytes=entry_bytes,
            unpack=lambda: entries.codes,
        )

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


class Unpacker:
    """Decodes valid batches, and reuses the result if verification has just decoded a batch.

    Args:
        code: The encoding of entries.
        bytes_max: Limit on the decoded entries that are kept. The oldest are dropped first.
    """

    def __init__(self, code: EntryCode, *, bytes_max: int) -> None:
        self.entry_bytes = code.entry_bytes
        self.memory_bytes = 0
        self._code = code
        self._bytes_max = bytes_max
        self._kept: dict[SignedBatch, bytes] = {}

    def keep(self, batch: SignedBatch, codes: bytes) -> None:
        """Keep a batch's decoded entries until `unpack` takes them."""
        self._take(batch)
        self._kept[batch] = codes
        self.memory_bytes += len(codes) + BATCH_BYTES
        while self.memory_bytes > self._bytes_max:
            self._take(next(iter(self._kept)))

    def unpack(self, batches: Iterable[SignedBatch]) -> bytes:
        """Return the entries of these batches in canonical form."""
        return b"".join(
            self._take(batch) or self._code.unpack(batch.payload, batch.count) for batch in batches
        )

    def _take(self, batch: SignedBatch) -> bytes | None:
        codes = self._kept.pop(batch, None)
        if codes is not None:
            self.memory_bytes -= len(codes) + BATCH_BYTES
        return codes


def packed_ranges(batches: Sequence[SignedBatch], unpacker: Unpacker) -> tuple[PackedRange, ...]:
    """Return the entries of consecutive valid batches, in pieces within `DECODED_BYTES_MAX`."""
    entries_max = DECODED_BYTES_MAX // unpacker.entry_bytes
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
            entry_bytes=unpacker.entry_bytes,
            unpack=partial(unpacker.unpack, piece),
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
