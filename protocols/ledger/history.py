"""Decide whether two nodes can merge their histories by exchanging entries, and if not, who yields.

Two histories *conflict* if either of these holds:

* One node lacks entries that the other has compacted, or they hold different branches of a log.
* They have just met, and exchanging entries would be harmful or slow. If both have trained
  separately for a long time, each has made the full progress, and the sum of their entries would
  overshoot. If one is far behind, a checkpoint is cheaper.

The node whose history has less *weight* then adopts the other's checkpoint, so a connected swarm
ends up with one history. Only entries that the other side lacks have weight. It is the product of
two amounts of work: the busiest author's, and all other authors'. A machine that was left running
therefore does not outweigh several members. An aggregator's entries count for all of its members.

A version vector lists only the recent logs of either node. All others are compared in bulk, through
the digest, and weigh as one author. Vectors are not signed. A false vector can cause useless
requests, or make a node fetch a checkpoint, which it then validates.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import Enum

from p2pnode.protocols.ledger.author_log import HEAD_BYTES, AuthorLog
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.log_table import AUTHOR_BYTES, DIGEST_MODULUS, row_hash
from p2pnode.protocols.wire.entries import AuthorSummary

UNLISTED = b""  # In place of an author: the logs that are compared in bulk.


class LogRelation(Enum):
    """How the local copy of a log relates to a peer's copy."""

    SAME = "same"
    AHEAD = "ahead"  # The peer lacks entries, and can request them.
    BEHIND = "behind"  # The peer has more entries: request them.
    FORKED = "forked"  # The peer has another branch, which is not longer.
    COMPACTED = "compacted"  # One node lacks entries that the other no longer has in memory.


def relate(ledger: Ledger, row: AuthorSummary) -> LogRelation:
    """Compare a peer's row with the local log."""
    log = ledger.find(row.tag)
    count = 0 if log is None else log.count
    if row.base > count or (log is not None and log.base.count > row.count):
        return LogRelation.COMPACTED
    if row.count > count:
        return LogRelation.BEHIND
    if log is not None and row.count:
        prefix = log.prefix_at(row.count)
        if prefix is None or prefix.chain[:HEAD_BYTES] != row.head:
            return LogRelation.FORKED
    return LogRelation.SAME if row.count == count else LogRelation.AHEAD


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryDifference:
    """How this node's history differs from a peer's.

    Attributes:
        ahead: By author tag, the number of entries that only this node has.
        behind: Likewise for the peer.
        is_reachable: True if each node could get all entries that it lacks from the other.
        loses_tie: True if this node yields if both sides have the same weight.
    """

    ahead: Counter[bytes]
    behind: Counter[bytes]
    is_reachable: bool
    loses_tie: bool

    def should_yield(
        self, unit: int, *, handicap: int = 0, members: int = 0, peer_members: int = 0
    ) -> bool:
        """Return True if this node is the one to adopt a checkpoint in a conflict.

        Args:
            unit: This many entries are added to both factors of a weight.
            handicap: This many of this node's entries are left out.
            members: Those behind each update of this node's aggregator, if it has one.
            peer_members: Likewise for the peer.
        """
        counted = max(0.0, 1 - handicap / max(1, self.ahead.total()))
        own = _weight(self.ahead, unit, members, counted=counted)
        peer = _weight(self.behind, unit, peer_members, counted=1.0)
        return self.loses_tie if own == peer else own < peer

    def is_too_large(
        self, *, merge_max: float, catch_up_max: int, heard: Collection[bytes]
    ) -> bool:
        """Return True if two nodes that have just met should not exchange these entries.

        Args:
            merge_max: Number of entries per author up to which concurrent work is added up.
            catch_up_max: Number of entries up to which requesting them beats a checkpoint.
            heard: The tags of authors whose entries are arriving anyway, through other peers.
        """
        ahead = list(self.ahead.values())
        behind = [count for author, count in self.behind.items() if author not in heard]
        is_concurrent = min(max(ahead, default=0), max(behind, default=0)) > merge_max
        return is_concurrent or max(sum(ahead), sum(behind)) > catch_up_max


def compare_histories(
    ledger: Ledger,
    rows: Iterable[AuthorSummary],
    *,
    entries: int,
    digest: bytes,
    idle: Iterable[AuthorLog] = (),
) -> HistoryDifference:
    """Compare the ledger with a peer's complete version vector, number of entries and digest.

    A log that the peer does not list counts as unknown to it, if it has entries in memory or is
    among the `idle` logs. So the result is only reliable if the peer was replying to this node's
    vector, which lists every such log.
    """
    peer_rows = {row.tag: row for row in rows}
    for listed in (*ledger.live.values(), *idle):
        peer_rows.setdefault(listed.tag, _empty_row(listed.tag))

    ahead = Counter[bytes]()
    behind = Counter[bytes]()
    is_reachable = True
    unlisted_lead = ledger.entries - entries
    local_hash = int.from_bytes(ledger.digest, "big")
    peer_hash = int.from_bytes(digest, "big")
    for tag, row in sorted(peer_rows.items()):
        log = ledger.find(tag)
        local = _empty_row(tag) if log is None else log.row
        unlisted_lead -= local.count - row.count
        local_hash -= row_hash(local)
        peer_hash -= row_hash(row)
        relation = relate(ledger, row)
        if relation is LogRelation.SAME:
            continue
        is_reachable &= relation in (LogRelation.AHEAD, LogRelation.BEHIND)
        ahead[tag[:AUTHOR_BYTES]] += max(0, local.count - row.count)
        behind[tag[:AUTHOR_BYTES]] += max(0, row.count - local.count)

    local_hash %= DIGEST_MODULUS
    peer_hash %= DIGEST_MODULUS
    ahead[UNLISTED] = max(0, unlisted_lead)
    behind[UNLISTED] = max(0, -unlisted_lead)
    return HistoryDifference(
        ahead=ahead,
        behind=behind,
        is_reachable=is_reachable and local_hash == peer_hash,
        loses_tie=(entries, digest) > (ledger.entries, ledger.digest),
    )


def _weight(entries: Counter[bytes], unit: int, members: int, *, counted: float) -> float:
    busiest = max(entries.values(), default=0)
    others = entries.total() - busiest + max(0, members - 1) * busiest
    return (unit + counted * busiest) * (unit + counted * others)


def _empty_row(tag: bytes) -> AuthorSummary:
    return AuthorSummary(tag, 0, 0, bytes(HEAD_BYTES))
