"""Name one shared model while training goes on, and find it again in another member's ledger.

A poll lists only the logs that have grown last. The total number of entries shows whether any other
log differs.
"""

import heapq
from hashlib import sha256

from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.packed_ranges import DecodingView
from p2pnode.protocols.refit.messages import LISTED_LOGS_MAX, LOG_TAG_BYTES, FitPoll, LogCount
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId


def list_counts(ledger: Ledger) -> tuple[LogCount, ...]:
    """Return `FitPoll.counts`."""
    logs = heapq.nlargest(LISTED_LOGS_MAX, ledger.logs.values(), key=lambda log: log.last_arrival)
    return tuple(LogCount(_tag(log.id), log.count) for log in logs)


def entries_beyond(
    ledger: Ledger, poll: FitPoll, *, entries_max: int
) -> tuple[EntryRange, ...] | None:
    """Return the entries that are not in the poll's model, or None if that is out of reach."""
    surplus = ledger.entries - poll.entries
    if not 0 <= surplus <= entries_max:
        return None
    listed = {each.tag: each.count for each in poll.counts}
    is_whole = len(listed) < LISTED_LOGS_MAX  # An unlisted log is then new.
    own = ledger.counts()
    counts = {log: listed.get(_tag(log), 0 if is_whole else count) for log, count in own.items()}
    if any(counts[log] > own[log] for log in own):
        return None  # The leader has entries that have not arrived here.
    if sum(own.values()) - sum(counts.values()) != surplus:
        return None  # An unlisted or unknown log differs.
    ranges = ledger.ranges_after(counts)
    is_in_memory = sum(each.end - each.first for each in ranges) == surplus
    is_aligned = all(each.first >= counts[each.log] for each in ranges)
    return tuple(DecodingView(ranges)) if is_in_memory and is_aligned else None


def _tag(log: LogId) -> bytes:
    return sha256(log).digest()[:LOG_TAG_BYTES]
