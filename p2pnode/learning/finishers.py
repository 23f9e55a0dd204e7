"""Keep the last members of a run from pulling the shared model toward their own data.

Copies of one script end at different times. For a while after its last update, a peer therefore
counts as *just finished*. If enough peers have just finished, this member is *late*: it trains on,
but withholds its progress.

With different data, the model forgets a member within a few rounds. Fewer peers then suffice, and
they count for much longer. The constants are explained in docs/design/learning.md.
"""

from __future__ import annotations

from collections.abc import Collection

from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.outer_step import PEERS_MAX
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember

# A peer has just finished until this member has trained for this fraction longer. Not tuned.
LATE_FRACTION = 0.15
LATE_STEPS_MAX = 2000
# With different data: for this multiple of the steps that the two have taken together.
DRIFT_LATE_FACTOR = 2
DRIFT_FINISHED_FRACTION = 1 / 3  # Of all members.
# A peer that publishes this many updates is not late, as after its restart. It would have the
# shared model to itself, so this member stops being late too. Not tuned.
STRAY_UPDATES_MAX = 12


class Finishers:
    """The peers whose latest update was their last. All step counts are this member's.

    Attributes:
        has_different_data: Set this once the swarm has corrected client drift.
        is_lock_step: If set, different data change nothing, because nobody trains ahead.
        is_apart: True if the last `check` found this member late, and the members' data differ.
    """

    def __init__(self) -> None:
        self.has_different_data = False
        self.is_lock_step = False
        self.is_apart = False
        self._met_at: dict[PeerId, int] = {}  # Of the peers that have not finished.
        self._counts_until: dict[PeerId, int] = {}
        self._stray_updates: dict[PeerId, float] = {}

    @property
    def peers(self) -> frozenset[PeerId]:
        """All peers that have finished."""
        return frozenset(self._counts_until)

    @property
    def _would_forget(self) -> bool:
        return self.has_different_data and not self.is_lock_step

    def record_updates(
        self, author: PeerId, header: UpdateHeader, updates: float, *, steps: int
    ) -> None:
        """Record that a number of updates have arrived, the last with this header."""
        met_at = self._met_at.pop(author, steps)
        if header.is_last:
            late_steps = min(LATE_STEPS_MAX, int(LATE_FRACTION * steps))
            if self._would_forget and header.votes:  # A member that will resume does not vote.
                late_steps = DRIFT_LATE_FACTOR * (steps - met_at)
            self._counts_until.setdefault(author, steps + late_steps)
            return
        remember(self._met_at, author, met_at, PEERS_MAX)
        self._counts_until.pop(author, None)
        if self.is_apart and header.steps:
            stray = self._stray_updates.get(author, 0.0) + updates
            remember(self._stray_updates, author, stray, PEERS_MAX)
            if stray > STRAY_UPDATES_MAX:
                self._counts_until = dict.fromkeys(self._counts_until, steps)

    def just_finished(self, steps: int) -> set[PeerId]:
        """Return the peers that still count."""
        return {peer for peer, until in self._counts_until.items() if steps < until}

    def check(self, steps: int, *, training: int, ignored: Collection[PeerId]) -> bool:
        """Return True if this member is late, given the number of peers that are publishing."""
        finished = len(self.just_finished(steps).difference(ignored))
        if not self._would_forget:
            return finished > training
        # Silent peers count too. They may be late themselves.
        members = 1 + finished + len(self._met_at.keys() - ignored)
        self.is_apart = finished >= DRIFT_FINISHED_FRACTION * members
        if not self.is_apart:
            self._stray_updates = {}
        return self.is_apart
