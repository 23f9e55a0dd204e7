"""Compare a row of a peer's version vector with the local copy of the same log.

Rows are not signed. A false row can cause at most a useless request.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from p2pnode.protocols.ledger.author_log import AuthorLog
from p2pnode.protocols.wire.entries import AuthorSummary
from p2pnode.protocols.wire.identity import LogId


class LogRelation(Enum):
    """How the local copy of a log relates to a peer's copy."""

    SAME = "same"
    AHEAD = "ahead"  # The peer lacks entries, or holds entries that are known to be void.
    MISSING = "missing"  # The peer has more entries: request them.
    UNKNOWN = "unknown"  # The peer has entries of an unknown log: request them by tag.
    FORKED = "forked"  # The peer has another branch: its batches will yield a proof.
    BELOW = "below"  # The peer has compacted missing or differing entries: fetch its checkpoint.


@dataclass(frozen=True, slots=True)
class LogComparison:
    """The result of `compare`.

    Attributes:
        kind: The relation between the two copies.
        log: The log's id, or None if it is unknown.
        first: For `MISSING` and `FORKED`, the step from which to request batches.
    """

    kind: LogRelation
    log: LogId | None = None
    first: int = 0


def compare(log: AuthorLog | None, row: AuthorSummary) -> LogComparison:
    """Compare a peer's row with the local log, which is None if this node does not have it."""
    if log is None:
        if row.base:
            return LogComparison(LogRelation.BELOW)
        return LogComparison(LogRelation.UNKNOWN if row.count else LogRelation.SAME)

    if row.base > log.count:
        return LogComparison(LogRelation.BELOW, log.id)
    if row.count > log.count:
        relation = LogRelation.AHEAD if log.count == log.limit else LogRelation.MISSING
        return LogComparison(relation, log.id, first=log.count)
    if row.count < log.base:
        return LogComparison(LogRelation.AHEAD, log.id)
    head = log.head(row.count)
    if head == row.head:
        relation = LogRelation.SAME if row.count == log.count else LogRelation.AHEAD
        return LogComparison(relation, log.id)

    # The branch that has been compacted further wins, and the greater head breaks a tie.
    is_tie = row.base == log.base > 0 and row.count == log.count
    peer_wins = row.base > log.base or (is_tie and row.head > head)
    relation = LogRelation.BELOW if peer_wins else LogRelation.FORKED
    return LogComparison(relation, log.id, first=log.base)
