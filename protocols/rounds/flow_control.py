"""Find the densest updates with which this node keeps up.

A node is *congested* while it lacks more than a round of its peers' updates, or has to withhold its
own because they queue up. That needs no estimate of bandwidth, and also covers a slow processor.

Lasting congestion raises the compression ratio that the node *requests* of all authors, far enough
to drain the backlog. Afterward the request is halved whenever updates have met it for a few rounds.
The ratio that has failed is tried again only much later. `compression` combines the members'
requests.

Source: Jacobson 1988 (slow start up to a threshold).
"""

from __future__ import annotations

from p2pnode.protocols.replication.peer_state import NEVER
from p2pnode.protocols.rounds.participants import ROUND_S_MIN
from p2pnode.protocols.sparse.code import COMPRESSION_RATIOS

# One member, honest or not, can make the whole swarm this sparse.
SINGLE_REQUEST_MAX = 128
LAG_ROUNDS_MAX = 1.0  # One update of each author may be on its way.
# Congestion counts once it has lasted this long, because a busy peer answers late. Not tuned.
PATIENCE_S = 2.0
# Time without congestion cancels this fraction of it, so that frequent short spells add up.
FORGIVENESS = 1 / 4
BACKOFF_FACTOR = 4
FAR_BEHIND_ROUNDS = 8  # Such a node requests the sparsest updates at once. Not tuned.
STEP_ROUNDS = 4  # Between two changes: time for a request to spread and to show its effect.
RETRY_ROUNDS = 60  # Until a ratio that has failed is tried again. Not tuned.


class FlowControl:
    """Applies the rules in the module docstring. Times are in seconds on the driver's clock.

    Attributes:
        compression_ratio: The request. It is `default` if the node keeps up.
    """

    def __init__(self, default: int) -> None:
        self.compression_ratio = default
        self._default = default
        self._updated_at = NEVER
        self._is_congested = False
        self._congested_s = 0.0
        self._raised_at = NEVER
        self._changed_at = NEVER
        self._is_draining = False
        self._failed_ratio = 0

    def update(
        self, now: float, *, lag_rounds: float, is_queued: bool, current: int, round_s: float
    ) -> None:
        """Adjust the request.

        Args:
            now: The current time.
            lag_rounds: How many updates of each other author this node lacks, on average.
            is_queued: Whether its last update was withheld because of a backlog.
            current: The compression ratio of the swarm's updates.
            round_s: The length of a round.
        """
        elapsed_s = now - self._updated_at
        change_s = elapsed_s if self._is_congested else -FORGIVENESS * elapsed_s
        self._congested_s = min(PATIENCE_S, max(0.0, self._congested_s + change_s))
        self._updated_at = now
        self._is_congested = is_queued or lag_rounds > LAG_ROUNDS_MAX

        round_s = max(round_s, ROUND_S_MIN)
        if self._is_congested and self._congested_s >= PATIENCE_S:
            self._changed_at = now
            if now >= self._raised_at + STEP_ROUNDS * round_s:
                # A lag may be no more than one peer's claim.
                sparsest = COMPRESSION_RATIOS[-1] if is_queued else SINGLE_REQUEST_MAX
                self._raise(current, sparsest, now, is_far_behind=lag_rounds > FAR_BEHIND_ROUNDS)
        elif current > self.compression_ratio:  # The request has not been tried yet.
            self._changed_at = now
        elif now >= self._changed_at + STEP_ROUNDS * round_s:
            self._is_draining = False
            may_retry = now >= self._raised_at + RETRY_ROUNDS * round_s
            if may_retry or self.compression_ratio > 2 * self._failed_ratio:
                self.compression_ratio = max(self._default, self.compression_ratio // 2)
                self._changed_at = now

    def _raise(self, current: int, sparsest: int, now: float, *, is_far_behind: bool) -> None:
        if not self._is_draining:
            self._failed_ratio = 0 if is_far_behind else current  # It may just have been away.
        raised = min(sparsest, BACKOFF_FACTOR * max(current, self.compression_ratio))
        self.compression_ratio = sparsest if is_far_behind else raised
        self._is_draining = True
        self._raised_at = now
