"""Name one shared model while training goes on, and find it again in another member's ledger.

A poll lists only the logs that have grown last. The total number of entries shows whether any other
log differs.
"""

import heapq
from hashlib import sha256
from typing import Protocol

from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.packed_ranges import DecodingView
from p2pnode.protocols.refit.messages import LISTED_LOGS_MAX, LOG_TAG_BYTES, FitPoll, LogCount
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId


class Subject(Protocol):
    """The model whose layer is refit. The defaults are those of a model without a ledger."""

    @property
    def digest(self) -> bytes:
        """Equal for all members that have this model, or empty while it is not ready."""

    @property
    def entries(self) -> int:
        """The number of entries in the ledger."""
        return 0

    @property
    def position(self) -> int:
        """See `ModelCut`."""
        return 0

    def list_counts(self) -> tuple[LogCount, ...]:
        """Return `FitPoll.counts`."""
        return ()

    def entries_beyond(self, poll: FitPoll, *, entries_max: int) -> tuple[EntryRange, ...] | None:
        """Return the entries that are not in the poll's model, or None if that is out of reach."""
        return None


class LedgerSubject(Subject):
    """The sum of a ledger."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger

    @property
    def digest(self) -> bytes:
        return self._ledger.digest

    @property
    def entries(self) -> int:
        return self._ledger.entries

    @property
    def position(self) -> int:
        return self._ledger.next_position

    def list_counts(self) -> tuple[LogCount, ...]:
        logs = self._ledger.logs.values()
        latest = heapq.nlargest(LISTED_LOGS_MAX, logs, key=lambda log: log.last_arrival)
        return tuple(LogCount(_tag(log.id), log.count) for log in latest)

    def entries_beyond(self, poll: FitPoll, *, entries_max: int) -> tuple[EntryRange, ...] | None:
        surplus = self._ledger.entries - poll.entries
        if not 0 <= surplus <= entries_max:
            return None
        listed = {each.tag: each.count for each in poll.counts}
        is_whole = len(listed) < LISTED_LOGS_MAX  # An unlisted log is then new.
        own = self._ledger.counts()
        counts = {log: listed.get(_tag(log), 0 if is_whole else own[log]) for log in own}
        if any(counts[log] > own[log] for log in own):
            return None  # The leader has entries that have not arrived here.
        if sum(own.values()) - sum(counts.values()) != surplus:
            return None  # An unlisted or unknown log differs.
        ranges = self._ledger.ranges_after(counts)
        is_in_memory = sum(each.end - each.first for each in ranges) == surplus
        is_aligned = all(each.first >= counts[each.log] for each in ranges)
        return tuple(DecodingView(ranges)) if is_in_memory and is_aligned else None


def _tag(log: LogId) -> bytes:
    return sha256(log).digest()[:LOG_TAG_BYTES]
