"""Build the requests that load a ledger into a trainer."""

from collections.abc import Iterable, Iterator

from p2pnode.ipc.messages import RestoreSum
from p2pnode.protocols.api.jobs import Apply
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import Digest

# Bounds the memory of one request, as the core does for its own `Apply` jobs.
PART_BYTES_MAX = 2 << 20


def restore_requests(
    ledger_checkpoint: Digest | None, spans: Iterable[EntryRange], entry_bytes: int
) -> tuple[RestoreSum, Iterator[Apply]]:
    """Return the request that loads a ledger checkpoint, and those that add `spans` to it.

    `spans` is iterated over twice.
    """
    ends = tuple(range_ends(spans, entry_bytes).items())
    return RestoreSum(ledger_checkpoint, ends), map(Apply, split_ranges(spans, entry_bytes))


def split_ranges(spans: Iterable[EntryRange], entry_bytes: int) -> Iterator[tuple[EntryRange, ...]]:
    """Regroup entries into parts within `PART_BYTES_MAX`, each with at least one entry."""
    part_bytes = max(1, PART_BYTES_MAX // entry_bytes) * entry_bytes
    part: list[EntryRange] = []
    room = part_bytes
    for span in spans:
        offset = 0
        while offset < len(span.codes):
            piece = span.codes[offset : offset + room]
            part.append(EntryRange(span.log, span.first + offset // entry_bytes, piece))
            offset += len(piece)
            room -= len(piece)
            if not room:
                yield tuple(part)
                part = []
                room = part_bytes
    if part:
        yield tuple(part)


def range_ends(spans: Iterable[EntryRange], entry_bytes: int) -> dict[LogId, int]:
    """Return the position after the last entry of each log."""
    ends: dict[LogId, int] = {}
    for span in spans:
        end = span.first + len(span.codes) // entry_bytes
        ends[span.log] = max(ends.get(span.log, 0), end)
    return ends
