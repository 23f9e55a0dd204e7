"""Split and measure the ranges of ledger entries that a trainer receives."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId

# Of entries in one request: minutes with a large model, and a crash repeats no more than that.
PART_BYTES_MAX = 1 << 14
PART_SPANS_MAX = 1 << 10  # in one request; each costs a look-up


def split_ranges(spans: Iterable[EntryRange], size: int) -> Iterator[tuple[EntryRange, ...]]:
    """Yield the same entries, of `size` bytes each, in parts of at most PART_BYTES_MAX bytes and
    PART_SPANS_MAX spans.
    """
    part: list[EntryRange] = []
    room = PART_BYTES_MAX
    for span in spans:
        at = 0
        while at < len(span.codes):
            piece = span.codes[at : at + room // size * size]
            part.append(EntryRange(span.log, span.first + at // size, piece))
            at = at + len(piece)
            room = room - len(piece)
            if room < size or len(part) == PART_SPANS_MAX:
                yield tuple(part)
                part = []
                room = PART_BYTES_MAX
    if part:
        yield tuple(part)


def range_ends(spans: Iterable[EntryRange], size: int) -> dict[LogId, int]:
    """Return the number of entries of each log."""
    found: dict[LogId, int] = {}
    for span in spans:
        found[span.log] = max(found.get(span.log, 0), span.first + len(span.codes) // size)
    return found


def truncate_ranges(
    spans: Iterable[EntryRange], limits: Mapping[LogId, int], size: int
) -> tuple[EntryRange, ...]:
    """Return `spans` without the entries beyond the `limits`; a log without a limit has none."""
    kept = ((span, max(limits.get(span.log, 0) - span.first, 0) * size) for span in spans)
    return tuple(
        EntryRange(span.log, span.first, span.codes[:length]) for span, length in kept if length
    )
