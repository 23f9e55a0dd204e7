"""Track which authors are publishing now. Their number sets each author's share, and the pace.

An author is *active* until it has been silent for a few rounds. The length of a round is the
author's or this node's, whichever is longer. Nothing is remembered across a restart, so only
authors that publish again count. A rest of the whole swarm is no silence, because its members go on
together afterward.

Anyone can sign entries under a thousand keys, and counting every key would shrink the honest
authors' shares. So an active author is a *participant* only if the total size (magnitude) of its
entries is large enough. The sum itself does not depend on any of this.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from statistics import median_low

from p2pnode.protocols.ledger.author_log import total_size
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits, remember

MIN_CONTRIBUTION = 1 / 8  # An author's total size, relative to one round of this node.
SILENT_ROUNDS_MAX = 3
ROUND_S_MIN = 1.0  # Shorter rounds count as this long, because networks jitter.
# Bounds on how fast the estimate of a round's length changes. A long absence must not count as a
# slow round, nor a burst of repaired entries as a fast round.
ROUND_GROWTH_MAX = 4.0
ROUND_DECAY_MAX = 2.0


@dataclass(frozen=True, slots=True)
class _Activity:
    last_update_at: float
    round_s: float


class Participants:
    """One node's view of who is publishing.

    Attributes:
        interval_s: No round counts as shorter than this, because the links allow none.
    """

    def __init__(
        self, ledger: Ledger, me: PeerId, limits: Limits, *, entries_per_round: int, now: float
    ) -> None:
        self.interval_s = 0.0
        self._ledger = ledger
        self._me = me
        self._limits = limits
        self._entries_per_round = entries_per_round
        self._activity: dict[PeerId, _Activity] = {}
        self._own_update_at = now
        self._own_round_s = ROUND_S_MIN

    def on_update(self, author: PeerId, now: float) -> None:
        """Record that an update of `author`, who may be this node, has arrived."""
        if author == self._me:
            self._own_round_s = max(ROUND_S_MIN, now - self._own_update_at)
            self._own_update_at = now
        round_s = self._own_round_s
        if (last := self._activity.get(author)) is not None:
            longest_s = ROUND_GROWTH_MAX * max(last.round_s, self._own_round_s)
            round_s = min(longest_s, max(now - last.last_update_at, last.round_s / ROUND_DECAY_MAX))
        remember(self._activity, author, _Activity(now, round_s), self._limits.ledger_logs_max)

    def on_resumed(self, now: float) -> None:
        """Keep a pause from counting as one long round, in which absent authors would be active."""
        self._own_update_at = max(self._own_update_at, now - self._own_round_s)

    def skip_rest(self, now: float) -> None:
        """If nobody is active, leave out the time since the last update.

        Otherwise each member would begin as if it were alone, with too large a share, and with a
        new control variate that the others' don't cancel.
        """
        if not self._activity or self.active(now):
            return
        rest_s = now - max(activity.last_update_at for activity in self._activity.values())
        self._activity = {
            author: replace(activity, last_update_at=activity.last_update_at + rest_s)
            for author, activity in self._activity.items()
        }

    def on_reconnected(self, outage_s: float, now: float) -> None:
        """Count an outage as one long round of the authors that were active when it began."""
        for author in self.active(now - outage_s):
            last = self._activity[author]
            self._activity[author] = _Activity(last.last_update_at, max(last.round_s, outage_s))

    def is_active(self, author: PeerId, now: float) -> bool:
        """Return True if an author has published within its last few rounds."""
        activity = self._activity.get(author)
        if activity is None:
            return False
        round_s = max(activity.round_s, self._own_round_s, self.interval_s)
        return now <= activity.last_update_at + SILENT_ROUNDS_MAX * round_s

    def has_published(self, author: PeerId, *, after: float) -> bool:
        """Return True if an update of an author has arrived after a given time."""
        activity = self._activity.get(author)
        return activity is not None and activity.last_update_at > after

    def active(self, now: float) -> list[PeerId]:
        """Return the active authors."""
        return [author for author in self._activity if self.is_active(author, now)]

    def swarm_round_s(self, peers: Iterable[PeerId]) -> float:
        """Return the median length of some authors' rounds, or this node's if that is shorter."""
        lengths = [self._activity[peer].round_s for peer in peers if peer in self._activity]
        return max(ROUND_S_MIN, min(self._own_round_s, median_low(lengths or [math.inf])))

    def count(self, now: float) -> int:
        """Return the number of participants. This node is always one of them."""
        return 1 + len(self.peers(now))

    def peers(self, now: float) -> tuple[PeerId, ...]:
        """Return the participants other than this node, sorted."""
        others = [author for author in self.active(now) if author != self._me]
        entry_size = self._own_entry_size() or max(map(self._entry_size, others), default=0.0)
        min_size = MIN_CONTRIBUTION * self._entries_per_round * entry_size
        return tuple(sorted(peer for peer in others if self._ledger.author_size(peer) >= min_size))

    def _own_entry_size(self) -> float:
        """Like `_entry_size`, for this node's current log, which no peer's checkpoint can forge."""
        log = self._ledger.logs.get(self._ledger.own_log)
        return 0.0 if log is None else total_size(log.chain) / log.count

    def _entry_size(self, author: PeerId) -> float:
        """Return the mean size of an author's entries, or 0 if it has none."""
        entries = sum(self._ledger.author_counts(author).values())
        return self._ledger.author_size(author) / max(1, entries)
