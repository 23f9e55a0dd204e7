"""One node's state for the round that it follows.

This module holds routes, trainers and deadlines; the other modules of the package act on them.
Times are in seconds on the driver's clock.
"""

import math
from collections import Counter
from collections.abc import Iterable, Set

from p2pnode.protocols.modest.messages import (
    BEAT_S,
    TRAINERS_MAX,
    Contribution,
    Round,
    RoundHeartbeat,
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
# training time.
STRAGGLER_FACTOR = 3.0
ANSWER_S_MAX = 20.0  # Upper bound on the time that a sampled trainer has to answer.
# Interval at which messages to the aggregator are resent during a round.
AGAIN_S = 5.0


class RoundState:
    """Mutable state of one round. Dicts with values of None are ordered sets.

    Args:
        announcer: The peer that announced the round, or None if this node is its aggregator.
    """

    def __init__(
        self,
        round_: Round,
        signed: SignedRound,
        announcer: PeerId | None,
        now: float,
        *,
        timeout_scale: float,
    ) -> None:
        self.round = round_
        self.signed = signed
        self.id = signed.id
        self.started_at = now
        self.timeout_scale = timeout_scale  # Stretches timeouts on slow links.
        self.fetch_s = 0.0  # How long it took to fetch the base model.

        # This node's role.
        self.is_aggregator = announcer is None and not round_.is_last
        self.is_trainer = False  # Sampled, or the aggregator.
        self.needs_base = False

        # Routes. The first of the peers that announced the round is the parent.
        self.announcers: dict[PeerId, None] = {} if announcer is None else {announcer: None}
        self.children: dict[PeerId, None] = {}  # Next hops toward trainers.
        self.trainers: dict[PeerId, PeerId] = {}  # With the first peer to report.
        self.requesters: dict[Digest, dict[PeerId, None]] = {}  # By model.
        self.resend_at = math.inf  # When to repeat all reports to the parent.
        self.reroute_at = math.inf  # When heartbeats are overdue, so that the route may be broken.
        self._tried_routes: dict[PeerId, None] = {}  # Since the last heartbeat.
        self._off_route_heartbeats = 0  # Consecutive heartbeats that another peer delivered first.

        # Liveness. Heartbeats without progress don't keep a round alive.
        self.last_heartbeat_at = now
        self.last_progress_at = now
        self.heartbeat_sequence = 0
        # The newest heartbeat, or the first with the result: later heartbeats omit its inputs.
        self.heartbeat: SignedHeartbeat | None = None

        # Result and succession.
        self.result: Digest | None = None
        self.inputs: tuple[Contribution, ...] = ()
        self.next_share = 0
        self.lead_at = math.inf  # When it becomes this node's turn to start the next round.
        self.should_lead = False
        self.is_first_successor = False

        # Aggregation.
        self.next_heartbeat_at = now + BEAT_S if self.is_aggregator else math.inf
        self.join_deadline = now
        self.is_join_closed = True  # `join_deadline` has passed.
        self.trained_at = math.inf  # When the local model finished training.
        self._half_received_at = math.inf  # When half of the other trainers' models had arrived.
        self._enough_received_at = math.inf  # When the target number of models had arrived.

    @property
    def parent(self) -> PeerId | None:
        """The next hop toward the aggregator, if there is one."""
        return None if self.is_aggregator else next(iter(self.announcers), None)

    def position(self, peer: PeerId) -> int:
        """Return a member's sample position in this round."""
        return sample_position(peer, self.round.base)

    def is_sampled(self, peer: PeerId) -> bool:
        """Return True if this round calls on `peer` to train."""
        return not self.round.is_last and self.position(peer) < self.round.share

    # This node's role

    def take_role(self, now: float, *, is_sampled: bool, needs_refresh: bool) -> None:
        """Decide whether this node trains and fetches the base model, and start those timers."""
        self.is_trainer = self.is_aggregator or is_sampled
        self.needs_base = self.is_trainer or needs_refresh
        if self.is_trainer:
            self.expect_heartbeat(now)
        if self.needs_base:
            self.schedule_resend(now)

    def on_base_fetched(self, now: float) -> None:
        """Record how long the base model took to arrive."""
        self.fetch_s = now - self.started_at

    def on_trained(self, now: float) -> None:
        """Record that the local model is ready for the merge."""
        self.trained_at = now

    def step_down(self, now: float) -> None:
        """Stop the heartbeats, so that a trainer takes over. This node waits as long as others."""
        self.is_aggregator = False
        self.next_heartbeat_at = math.inf
        self.last_heartbeat_at = now
        self.last_progress_at = now

    # Routes

    def schedule_resend(self, now: float) -> None:
        """Restart the timer after which all reports to the parent are repeated."""
        self.resend_at = now + AGAIN_S

    def try_next_route(self, active: Iterable[PeerId], now: float) -> PeerId | None:
        """Return an untried peer, if any is left. Announcers come first, and children last."""
        for peer in self._children_last([*self.announcers, *active]):
            if peer != self.parent and peer not in self._tried_routes:
                self._tried_routes[peer] = None
                self.reroute_at = now + BEAT_S * self.timeout_scale
                return peer
        self.reroute_at = math.inf
        return None

    def reroute_if_broken(self, peer: PeerId) -> bool:
        """Make the peer that delivered a new heartbeat first the parent, if the route is broken.

        A route is also broken if the parent keeps delivering second: it may be a routing loop.

        Returns:
            True if the parent has changed.
        """
        if peer == self.parent:
            self._off_route_heartbeats = 0
            return False
        self._off_route_heartbeats += 1
        if not self._tried_routes and self._off_route_heartbeats < MAX_MISSED_HEARTBEATS:
            return False
        self._off_route_heartbeats = 0
        self.announcers = {peer: None} | self.announcers
        return True

    def remove_peer(self, peer: PeerId) -> None:
        """Remove a lost peer from the routes."""
        self.children.pop(peer, None)
        if peer in self.announcers:
            del self.announcers[peer]
            self.announcers = dict.fromkeys(self._children_last(self.announcers))

    def _children_last(self, peers: Iterable[PeerId]) -> list[PeerId]:
        return sorted(peers, key=lambda peer: peer in self.children)

    # Liveness

    def on_heartbeat_sent(self, beat: RoundHeartbeat, signed: SignedHeartbeat, now: float) -> None:
        """Record this node's heartbeat, and schedule the next."""
        self.heartbeat_sequence = beat.sequence
        self.next_heartbeat_at = now + BEAT_S
        if beat.inputs == self.inputs:
            self.heartbeat = signed

    def on_heartbeat_received(
        self, beat: RoundHeartbeat, signed: SignedHeartbeat, now: float
    ) -> None:
        """Record that the aggregator is alive."""
        self.heartbeat_sequence = beat.sequence
        self.last_heartbeat_at = now
        self.expect_heartbeat(now)
        if self.result is None:
            self.heartbeat = signed

    def expect_heartbeat(self, now: float) -> None:
        """Restart the timer after which another route is tried."""
        if self.is_aggregator:
            self.reroute_at = math.inf
        else:
            self.reroute_at = now + MAX_MISSED_HEARTBEATS * BEAT_S * self.timeout_scale
        self._tried_routes.clear()

    def restart_timeouts(self, now: float) -> None:
        """Postpone the next attempt to replace the aggregator."""
        self.last_heartbeat_at = now
        self.last_progress_at = now
        if self.trained_at < math.inf:
            self.trained_at = now

    def expire_timeouts(self) -> None:
        """Treat the aggregator as failed."""
        self.last_heartbeat_at = -math.inf
        self.last_progress_at = -math.inf

    # Result and succession

    def record_result(self, result: Digest, inputs: tuple[Contribution, ...], share: int) -> None:
        """Record the merged model, its inputs, and the share of the next round."""
        self.result = result
        self.inputs = inputs
        self.next_share = share

    def expect_next_round(self, at: float) -> None:
        """Count the time without progress from when the next round is due."""
        self.last_progress_at = at

    def schedule_lead(self, at: float, *, is_first: bool = False) -> None:
        """Schedule this node's turn to start the next round."""
        self.lead_at = at
        self.is_first_successor = is_first

    def take_lead(self) -> None:
        """Record that this node's turn has come."""
        self.lead_at = math.inf
        self.should_lead = True

    # Aggregation

    def open_join(self, answer_s: float) -> None:
        """Give the sampled members time to join."""
        self.is_join_closed = False
        self.join_deadline = self.started_at + answer_s * self.timeout_scale

    def close_join_if_due(self, now: float) -> bool:
        """Return True once, when the time to join ends before the round has a result."""
        if self.is_join_closed or self.result is not None or now < self.join_deadline:
            return False
        self.is_join_closed = True
        return True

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

    def on_models_received(self, received: int, target: int, now: float) -> None:
        """Record that `received` of the `target` models have arrived so far."""
        if 2 * received >= min(len(self.trainers), target):
            self._half_received_at = min(self._half_received_at, now)
        if received >= target:
            self._enough_received_at = min(self._enough_received_at, now)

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
            return max(self.trained_at, self._enough_received_at + limits.answer_s)

        earliest = max(self.trained_at, self.join_deadline)
        if len(authors) >= len(self.trainers):
            return earliest
        if self._half_received_at < math.inf:
            since = self._half_received_at
            wait_s = since - self.started_at
        else:
            since = self.trained_at
            wait_s = STRAGGLER_FACTOR * (since - self.started_at)
        return max(earliest, since + max(limits.answer_s, wait_s))
