"""Split and measure the ranges of ledger entries that a trainer receives."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId

# Limits of one request. With a large model it takes minutes, and a crash repeats all of it.
PART_BYTES_MAX = 1 << 14
PART_SPANS_MAX = 1 << 10  # Each range costs a lookup.


def split_ranges(spans: Iterable[EntryRange], entry_bytes: int) -> Iterator[tuple[EntryRange, ...]]:
    """Regroup entries into parts within `PART_BYTES_MAX` and `PART_SPANS_MAX`."""
    part: list[EntryRange] = []
    room = PART_BYTES_MAX
    for span in spans:
        offset = 0
        while offset < len(span.codes):
            piece = span.codes[offset : offset + room // entry_bytes * entry_bytes]
            part.append(EntryRange(span.log, span.first + offset // entry_bytes, piece))
            offset += len(piece)
            room -= len(piece)
            if room < entry_bytes or len(part) == PART_SPANS_MAX:
                yield tuple(part)
                part = []
                room = PART_BYTES_MAX
    if part:
        yield tuple(part)


def range_ends(spans: Iterable[EntryRange], entry_bytes: int) -> dict[LogId, int]:
    """Return the position after the last entry of each log."""
    ends: dict[LogId, int] = {}
    for span in spans:
        end = span.first + len(span.codes) // entry_bytes
        ends[span.log] = max(ends.get(span.log, 0), end)
    return ends


def truncate_ranges(
    spans: Iterable[EntryRange], ends: Mapping[LogId, int], entry_bytes: int
) -> tuple[EntryRange, ...]:
    """Drop the entries at or beyond `ends`, and all entries of logs that it lacks."""
    truncated = []
    for span in spans:
        num_entries = ends.get(span.log, 0) - span.first
        if num_entries > 0:
            codes = span.codes[: num_entries * entry_bytes]
            truncated.append(EntryRange(span.log, span.first, codes))
    return tuple(truncated)
