"""Keep the last members of a run from pulling the shared model toward their own data.

Copies of one script end at different times. For a while after its last update, a peer therefore
counts as *just finished*. If enough peers have just finished, this member is *late*: it trains on,
but withholds its progress.

With different data, the model forgets a member within a few rounds. Fewer peers then suffice, and
they count for much longer. The constants are explained in docs/design/learning.md.
"""

from __future__ import annotations

from collections.abc import Collection

from p2pnode.protocols.sparse.outer_step import PEERS_MAX
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember

# A peer has just finished until this member has trained for this fraction longer. Not tuned.
LATE_FRACTION = 0.15
LATE_STEPS_MAX = 2000
# With different data: for this multiple of the steps that the two have taken together.
DRIFT_LATE_FACTOR = 2
DRIFT_FINISHED_FRACTION = 1 / 3  # Of all members.


class Finishers:
    """The peers whose latest update was their last. All step counts are this member's.

    Attributes:
        has_different_data: Set this once the swarm has corrected client drift.
    """

    def __init__(self) -> None:
        self.has_different_data = False
        self._met_at: dict[PeerId, int] = {}
        self._counts_until: dict[PeerId, int] = {}

    @property
    def peers(self) -> frozenset[PeerId]:
        """All peers that have finished."""
        return frozenset(self._counts_until)

    def record_update(self, author: PeerId, steps: int, *, is_last: bool) -> None:
        """Record that an update has arrived after this many steps."""
        met_at = self._met_at.pop(author, steps)
        if not is_last:
            remember(self._met_at, author, met_at, PEERS_MAX)
            self._counts_until.pop(author, None)
        elif self.has_different_data:
            self._counts_until[author] = steps + DRIFT_LATE_FACTOR * (steps - met_at)
        else:
            self._counts_until[author] = steps + min(LATE_STEPS_MAX, int(LATE_FRACTION * steps))

    def just_finished(self, steps: int) -> set[PeerId]:
        """Return the peers that still count."""
        return {peer for peer, until in self._counts_until.items() if steps < until}

    def is_late(self, steps: int, *, training: int, ignored: Collection[PeerId]) -> bool:
        """Return True if this member is late, given the number of peers that are still training."""
        finished = len(self.just_finished(steps).difference(ignored))
        if self.has_different_data:
            return finished >= DRIFT_FINISHED_FRACTION * (1 + finished + training)
        return finished > training
