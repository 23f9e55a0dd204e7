"""Track which authors contribute enough to count as participants.

Anyone can sign entries under a thousand keys, and a negligible entry costs no more than any other.
So whatever depends on the number of authors counts only participants: the pace of entries, each
author's share, and the majority for compaction. The sum itself does not depend on them.
"""

from __future__ import annotations

from collections import Counter

from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.wire.identity import PeerId, author_of

MIN_CONTRIBUTION = 1 / 8  # An author's total size, relative to one round of this node. Not tuned.


class Participants:
    """One node's view of the participants.

    Attributes:
        last_entry_at: When each author's newest entries arrived.
    """

    def __init__(self, ledger: Ledger, me: PeerId, entries_per_round: int, now: float) -> None:
        self._ledger = ledger
        self._me = me
        self._entries_per_round = entries_per_round
        self.last_entry_at = dict.fromkeys(ledger.authors, now)

    def on_entries(self, author: PeerId, now: float) -> None:
        """Record that new entries of `author` have arrived."""
        self.last_entry_at[author] = now

    def within(self, seconds: float, now: float) -> set[PeerId]:
        """Return this node and the participants that have published in the last `seconds`."""
        min_size = MIN_CONTRIBUTION * self._entries_per_round * self._entry_size()
        recent = [author for author, time in self.last_entry_at.items() if now <= time + seconds]
        return {author for author in recent if self._ledger.author_size(author) >= min_size} | {
            self._me
        }

    def _entry_size(self) -> float:
        """Return the mean size of this node's entries, or else the largest mean of any author."""
        counts = Counter[PeerId]()
        for log, count in self._ledger.counts().items():
            counts[author_of(log)] += count
        authors = [self._me] if self._me in counts else counts
        return max(
            (self._ledger.author_size(author) / counts[author] for author in authors), default=0.0
        )
