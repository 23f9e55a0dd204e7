"""Limit the influence of each author, in swarms that tolerate Byzantine members.

The limits depend only on the ledger's contents, so all nodes agree on them.

Each entry has a *size*: the magnitude of its effect on the model. A limit on single entries would
not work, because honest updates shrink over time while an attacker keeps sending the maximum. So
the limits apply to each author's total size and entry count, over all signed entries that are held,
including those that wait. With `byzantine_max` = b::

    max_size  = size_min  + 5/4 * (the (b + 1)-th largest total size)
    max_count = count_min + 5/4 * (the (b + 1)-th largest entry count)

An entry is *admitted* to the sum once its author is within both limits and all earlier entries are
admitted. So b attackers cannot raise either limit above what honest authors reach. Authors with a
proof of equivocation rank above all others, which leaves fewer places for further attackers. Both
limits therefore only rise: entries may wait, but arrival order never causes a rollback. Compacted
entries always count, because every node that agreed on the checkpoint had admitted them.

Measurements are in ALGORITHM.md. Source: Sun et al. 2019, arXiv 1911.07963 (norm bounding).
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

from p2pnode.protocols.ledger.author_log import SIZE_BYTES, TOTAL_SIZE_MAX, AuthorLog, total_size
from p2pnode.protocols.wire.entries import EntryCode
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of

# Per author. An attacker's entries may wait forever, and are never compacted. Not tuned.
WAITING_BYTES_MAX = 1 << 20
WAITING_MIN = 8  # Entries that may wait regardless of their width. Not tuned.
# An author waits until it has room for this fraction of `size_min`, because a tiny update costs as
# many bytes as a large one. Not tuned.
MIN_ALLOWANCE_DIVISOR = 8


@runtime_checkable
class SizedCode(EntryCode, Protocol):
    """A code that supports the Byzantine bound."""

    byzantine_max: int  # Number of attackers to tolerate. 0 disables the bound.
    count_min: int  # Entries per author that are always admitted.
    size_min: int  # Total size per author that is always admitted.
    size_max: int  # Maximum size of an entry, or 0 if authors scale their entries to fit.


@dataclass(slots=True)
class _CumulativeSizes:
    """A log's total size after each entry above its base."""

    base: tuple[int, bytes]  # Count and link. The cache is rebuilt when they change.
    base_total: int
    totals: array[int] = field(default_factory=lambda: array("q"))

    @property
    def total(self) -> int:
        return self.totals[-1] if self.totals else self.base_total


class ByzantineBound:
    """Decides how many entries of each log are admitted to the sum."""

    def __init__(self, code: SizedCode) -> None:
        self._code = code
        self._sizes: dict[LogId, _CumulativeSizes] = {}
        self.max_count = code.count_min
        self.max_size = code.size_min

    def counts(self, logs: Mapping[LogId, AuthorLog]) -> dict[LogId, int]:
        """Update the limits, and return the number of admitted entries in each log."""
        # Rank authors rather than logs, so that more logs give an author no more weight.
        entry_counts = Counter[PeerId]()
        total_sizes = Counter[PeerId]()
        for log in logs.values():
            sizes = self._update_sizes(log)
            entry_counts[author_of(log.id)] += TOTAL_SIZE_MAX if log.is_forked else log.count
            total_sizes[author_of(log.id)] += TOTAL_SIZE_MAX if log.is_forked else sizes.total
        self.max_count = self._code.count_min + self._robust_limit(entry_counts.values())
        size_limit = self._code.size_min + self._robust_limit(total_sizes.values())
        self.max_size = min(TOTAL_SIZE_MAX, size_limit)

        admitted = {}
        for name, log in logs.items():
            within_size = log.base + bisect_right(self._sizes[name].totals, self.max_size)
            admitted[name] = max(log.base, min(within_size, self.max_count))
        return admitted

    def accepts(self, step: int, admitted: int) -> bool:
        """Return True if the entry at `step` may be stored, when `admitted` entries count."""
        max_waiting = max(WAITING_MIN, WAITING_BYTES_MAX // (self._code.entry_bytes + SIZE_BYTES))
        return step < admitted + max_waiting

    def allowance(self, log: AuthorLog) -> tuple[int, int]:
        """Return how many more entries are sure to be admitted, and their maximum total size.

        A size of 0 means no limit. All entries that are already in the log must be admitted.
        """
        count = self.max_count - log.total
        sizes = self._sizes.get(log.id)
        total = sizes.total if sizes else 0
        if log.total > log.count:
            total += sum(self._code.sizes(log.codes(log.count, log.total)))
        spare = max(0, self.max_size - total)
        if self._code.size_max:
            return min(count, spare // self._code.size_max), 0
        if spare < self._code.size_min // MIN_ALLOWANCE_DIVISOR:
            return 0, spare
        return count, spare

    def _robust_limit(self, values: Iterable[int]) -> int:
        """Return 5/4 of the (`byzantine_max` + 1)-th largest value, or 0 if there are fewer."""
        ranked = sorted(values, reverse=True)
        if len(ranked) <= self._code.byzantine_max:
            return 0
        return 5 * ranked[self._code.byzantine_max] // 4

    def _update_sizes(self, log: AuthorLog) -> _CumulativeSizes:
        base = (log.base, log.base_chain)
        sizes = self._sizes.get(log.id)
        if sizes is None or sizes.base != base:
            sizes = _CumulativeSizes(base, total_size(log.base_chain))
            self._sizes[log.id] = sizes
        del sizes.totals[log.count - log.base :]  # These entries have become void.
        cached = log.base + len(sizes.totals)
        if cached < log.count:
            for size in self._code.sizes(log.codes(cached, log.count)):
                sizes.totals.append(sizes.total + size)
        return sizes
