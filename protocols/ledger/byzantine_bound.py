"""Limit the influence of each log, in `scalars` swarms that tolerate Byzantine members.

The limit depends only on the ledger's contents, so all nodes agree on it.

Each entry has a *size*: the magnitude of its gradient. A limit on single entries would not work,
because honest gradients shrink over time while an attacker keeps sending the maximum. So the limit
applies to each log's total size. Entries beyond it *wait*: they are stored and forwarded, but stay
out of the sum.

The limit is computed from each author's total over all its logs, including waiting entries. With
`byzantine_max` = b::

    max_size = size_min + 5/4 * (the (b + 1)-th largest total size of an author)

A batch is *admitted* to the sum once its log is within the limit and all earlier batches are
admitted. At least one of the b + 1 largest totals is honest, so b attackers cannot raise the limit
beyond what an honest author's total allows.

Arriving entries and proofs never lower the limit, so their order never causes a rollback:

* A new entry only increases its author's total.
* A proof of equivocation voids entries, which would decrease the total. The author's total counts
  as infinite instead, so it occupies one of the b top ranks that the limit disregards.

The limit can fall when a node voids a banned author's entries, adopts a checkpoint or forgets old
logs. Compacted entries stay admitted, because they are already in the sum.

Known weakness: the limit is computed from authors but checked per log, so a member gets a new
allowance with each log that it starts. Sharing an allowance among logs would let one log displace
entries of another. Nodes that have compacted those entries could not roll them back, and would end
with the same ledger as their peers but a different model.

Measurements are in SECURITY.md. Source: Sun et al. 2019, arXiv 1911.07963 (norm bounding).
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterable
from typing import Protocol, runtime_checkable

from p2pnode.protocols.ledger.author_log import (
    SIZE_BYTES,
    TOTAL_SIZE_MAX,
    AuthorLog,
    StoredBatch,
    total_size,
)
from p2pnode.protocols.wire.entries import EntryCode
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of

# Per log. An attacker's entries may wait forever, and are never compacted. Not tuned.
WAITING_BYTES_MAX = 1 << 20
WAITING_MIN = 8  # Entries that may wait even if they exceed `WAITING_BYTES_MAX`. Not tuned.


@runtime_checkable
class SizedCode(EntryCode, Protocol):
    """An encoding of ledger entries that also provides the Byzantine bound's constants."""

    byzantine_max: int  # Number of attackers to tolerate. 0 disables the bound.
    size_min: int  # Total size per log that is always admitted.
    size_max: int  # Maximum size of an entry.


class ByzantineBound:
    """Decides how many entries of each log are admitted to the sum.

    Attributes:
        waiting_max: Number of entries of one log that may wait.
    """

    def __init__(self, code: SizedCode) -> None:
        self._code = code
        self.max_size = code.size_min
        self.waiting_max = max(WAITING_MIN, WAITING_BYTES_MAX // (code.entry_bytes + SIZE_BYTES))

    def update(self, logs: Iterable[AuthorLog], forked: Collection[LogId]) -> None:
        """Compute the limit from all logs. The logs in `forked` have a proof of equivocation."""
        # Rank authors rather than logs, so that more logs give an author no more influence.
        total_sizes = Counter[PeerId]({author_of(log): TOTAL_SIZE_MAX for log in forked})
        for log in logs:
            total_sizes[author_of(log.id)] += total_size(log.chain)
        size_limit = self._code.size_min + self._robust_limit(total_sizes.values())
        self.max_size = min(TOTAL_SIZE_MAX, size_limit)

    def admitted(self, log: AuthorLog) -> int:
        """Return the number of admitted entries of a log."""

        def exceeds(stored: StoredBatch) -> bool:
            return total_size(stored.chain) > self.max_size

        index = bisect_left(log.stored, True, key=exceeds)
        return log.stored[index - 1].end if index else log.base.count

    def allowance(self, size: int) -> int:
        """Return how many more entries are sure to be admitted to a log of this total size."""
        return max(0, self.max_size - size) // self._code.size_max

    def _robust_limit(self, values: Iterable[int]) -> int:
        """Return 5/4 of the (`byzantine_max` + 1)-th largest value, or 0 if there are too few."""
        ranked = sorted(values, reverse=True)
        if len(ranked) <= self._code.byzantine_max:
            return 0
        return 5 * ranked[self._code.byzantine_max] // 4
