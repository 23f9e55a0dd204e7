"""One node's state for the round that it follows.

This module holds routes, trainers and deadlines; the other modules of the package act on them.
Times are in seconds on the driver's clock.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Set
from dataclasses import dataclass, field

from p2pnode.protocols.modest.messages import (
    BEAT_S,
    TRAINERS_MAX,
    Contribution,
    Round,
    SignedHeartbeat,
    SignedRound,
)
from p2pnode.protocols.modest.sampling import sample_position
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest

# After this many missed heartbeats a node tries another route, before it suspects the aggregator.
MAX_MISSED_HEARTBEATS = 2
# While fewer than half of the models have arrived, the aggregator waits this many times its own
# training time. Not tuned.
STRAGGLER_FACTOR = 3.0
ANSWER_S_MAX = 20.0  # Upper bound on the time that a sampled trainer has to answer.


@dataclass(slots=True, kw_only=True)
class RoundState:
    """Mutable state of one round. Dicts with values of None are ordered sets."""

    round: Round
    signed: SignedRound
    id: bytes
    started_at: float
    timeout_scale: float = 1.0  # Stretches timeouts on slow links.
    fetch_s: float = 0.0  # How long it took to fetch the base model.

    # This node's role.
    is_aggregator: bool = False
    is_trainer: bool = False  # Sampled, or the aggregator.
    needs_base: bool = False

    # Routes. The first of the peers that announced the round is the parent.
    announcers: dict[PeerId, None]
    children: dict[PeerId, None] = field(default_factory=dict)  # Next hops toward trainers.
    trainers: dict[PeerId, PeerId] = field(default_factory=dict)  # With the first peer to report.
    requesters: dict[Digest, dict[PeerId, None]] = field(default_factory=dict)  # By model.
    resend_at: float = math.inf  # When to repeat all reports to the parent.
    reroute_at: float = math.inf  # When heartbeats are overdue, so that the route may be broken.
    tried_routes: dict[PeerId, None] = field(default_factory=dict)  # Since the last heartbeat.
    off_route_heartbeats: int = 0  # Consecutive heartbeats that another peer delivered first.

    # Liveness. Heartbeats without progress don't keep a round alive.
    last_heartbeat_at: float = 0.0
    last_progress_at: float = 0.0
    heartbeat_sequence: int = 0
    # The newest heartbeat, or the first with the result: later heartbeats omit its inputs.
    heartbeat: SignedHeartbeat | None = None

    # Result and succession.
    result: Digest | None = None
    inputs: tuple[Contribution, ...] = ()
    next_share: int = 0
    lead_at: float = math.inf  # When it becomes this node's turn to start the next round.
    should_lead: bool = False
    is_first_successor: bool = False

    # Aggregation.
    next_heartbeat_at: float = math.inf
    join_deadline: float = 0.0
    is_join_closed: bool = False  # `join_deadline` has passed.
    trained_at: float = math.inf  # When the local model finished training.
    half_received_at: float = math.inf  # When half of the other trainers' models had arrived.
    enough_received_at: float = math.inf  # When the target number of models had arrived.

    @property
    def parent(self) -> PeerId | None:
        """The next hop toward the aggregator, if there is one."""
        return None if self.is_aggregator else next(iter(self.announcers), None)

    def position(self, peer: PeerId) -> int:
        """Return a member's sample position in this round."""
        return sample_position(peer, self.round.base)

    def is_sampled(self, peer: PeerId) -> bool:
        """Return True if this round calls on `peer` to train."""
        return self.position(peer) < self.round.share

    def expect_heartbeat(self, now: float) -> None:
        """Restart the timer after which another route is tried."""
        if self.is_aggregator:
            self.reroute_at = math.inf
        else:
            self.reroute_at = now + MAX_MISSED_HEARTBEATS * BEAT_S * self.timeout_scale
        self.tried_routes.clear()

    def restart_timeouts(self, now: float) -> None:
        """Postpone the next attempt to replace the aggregator."""
        self.last_heartbeat_at = now
        self.last_progress_at = now
        if self.trained_at < math.inf:
            self.trained_at = now

    def add_trainer(self, trainer: PeerId, via: PeerId, now: float) -> bool:
        """Record a trainer that peer `via` reported.

        An attacker can invent trainers for free. A report therefore never replaces an existing
        route, and a full table evicts from the peer that reported the most trainers.

        Returns:
            False if the trainer is already known, or if there is no room for it.
        """
        self.children[via] = None
        if trainer in self.trainers:
            return False
        if len(self.trainers) >= TRAINERS_MAX and not self._evict_trainer(via):
            return False
        self.trainers[trainer] = via
        # On slow links, the other trainers also need longer to join.
        elapsed_s = min(now - self.started_at, ANSWER_S_MAX / 2)
        self.join_deadline = max(self.join_deadline, self.started_at + 2 * elapsed_s)
        return True

    def _evict_trainer(self, via: PeerId) -> bool:
        """Make room for a report from `via`, unless that peer already has its fair share."""
        reports = Counter(self.trainers.values())
        busiest = max(reports, key=lambda peer: (reports[peer], peer))
        if reports[busiest] <= reports[via] + 1:
            return False
        newest = next(peer for peer in reversed(self.trainers) if self.trainers[peer] == busiest)
        del self.trainers[newest]
        return True

    def merge_at(self, authors: Set[PeerId], target: int, limits: Limits) -> float:
        """Return when the aggregator should stop waiting and merge.

        Once enough models have arrived, the trainers with the lowest positions get a little more
        time. Otherwise the fastest members would always win, and the others' data would never
        count. With too few models, the second half gets as much time as the first half took.

        Args:
            authors: The trainers whose models have arrived.
            target: The desired number of models, excluding the aggregator's.
            limits: The node's limits.
        """
        if self.trained_at == math.inf:
            return math.inf
        if len(authors) >= target:
            preferred = sorted(self.trainers, key=self.position)[:target]
            if authors >= set(preferred):
                return self.trained_at
            return max(self.trained_at, self.enough_received_at + limits.answer_s)

        earliest = max(self.trained_at, self.join_deadline)
        if len(authors) >= len(self.trainers):
            return earliest
        if self.half_received_at < math.inf:
            since = self.half_received_at
            wait_s = since - self.started_at
        else:
            since = self.trained_at
            wait_s = STRAGGLER_FACTOR * (since - self.started_at)
        return max(earliest, since + max(limits.answer_s, wait_s))
