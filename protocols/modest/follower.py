"""Process round announcements and heartbeats, and decide which round to follow.

A node follows only rounds that their aggregator has signed. An announcement that arrives before
the node may leave its current round is deferred; only the highest-ranking one is kept.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.modest.local_model import RoundModel
from p2pnode.protocols.modest.messages import (
    HEARTBEAT_DECODER,
    ROUND_DECODER,
    SIGNING_CONTEXT,
    Round,
    SignedHeartbeat,
    SignedRound,
)
from p2pnode.protocols.modest.ordering import ROUND_MODULUS, is_later, outranks, successors
from p2pnode.protocols.modest.round_state import RoundState
from p2pnode.protocols.modest.routes import RoundRoutes
from p2pnode.protocols.modest.timing import RoundTiming
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.merkle import DIGEST_BYTES, Digest
from p2pnode.protocols.wire.signatures import bad_signature

PENALTY_BAD_ROUND = 40.0  # For a round that is signed but impossible.
# Successors that fetch the result at once, so that it survives the aggregator and one successor.
RESULT_REPLICAS = 2
# More rounds than a swarm runs in years. Without a limit, a few forged rounds could wrap the
# numbers.
MAX_ROUNDS_AHEAD = 1 << 32

# Switches to a round. The peer is the one that announced it, or None if this node started it.
EnterRound = Callable[[Round, SignedRound, PeerId | None, Turn], None]


class _DeferredRound(NamedTuple):
    round: Round
    signed: SignedRound
    announcer: PeerId


class Follower:
    """Validates peers' rounds, and calls `enter_round` with each round to follow."""

    def __init__(
        self,
        context: ModeContext,
        *,
        local: RoundModel,
        routes: RoundRoutes,
        timing: RoundTiming,
        enter_round: EnterRound,
    ) -> None:
        self._context = context
        self._limits = context.limits
        self._local = local
        self._routes = routes
        self._timing = timing
        self._enter_round = enter_round
        self._deferred: _DeferredRound | None = None

    def on_round(
        self, state: RoundState | None, link: Link, signed: SignedRound, turn: Turn
    ) -> None:
        """Process an announcement.

        Raises:
            RemoteError: The round is impossible, or its aggregator did not sign it.
        """
        if state is not None and signed.body == state.signed.body:
            had_no_route = state.parent is None
            state.announcers[link.peer] = None
            if had_no_route:
                self._routes.resend_to_parent(state, turn)
            return

        round_ = ROUND_DECODER.unpack(signed.body, self._limits)
        if not self._is_trusted(round_, turn.now):
            return
        if state is not None:
            if not outranks(round_, state.round):
                if is_later(state.round.number, round_.number):
                    self._routes.send(link.peer, state.signed, turn)  # The peer has missed rounds.
                return
            if (round_.number - state.round.number) % ROUND_MODULUS > MAX_ROUNDS_AHEAD:
                return
        if (
            not 0 < round_.size <= self._context.model_bytes_max
            or round_.age > self._limits.age_max
        ):
            raise RemoteError(
                "round with an impossible model", PENALTY_BAD_ROUND, code=Violation.MALFORMED
            )
        self._verify(signed, round_.aggregator)

        if state is None or turn.now >= self._timing.switch_at(state, round_):
            self._enter_round(round_, signed, link.peer, turn)
        elif self._deferred is None or outranks(round_, self._deferred.round):
            self._deferred = _DeferredRound(round_, signed, link.peer)

    def deferred_round_at(self, state: RoundState) -> float:
        """Return when to enter the deferred round, or infinity if it is obsolete."""
        if self._deferred is None or not outranks(self._deferred.round, state.round):
            return math.inf
        return self._timing.switch_at(state, self._deferred.round)

    def enter_deferred_round(self, state: RoundState, turn: Turn) -> bool:
        """Enter the deferred round and return True, if it is due."""
        deferred = self._deferred
        if deferred is None or turn.now < self.deferred_round_at(state):
            return False
        self._deferred = None
        self._enter_round(deferred.round, deferred.signed, deferred.announcer, turn)
        return True

    def on_heartbeat(
        self, state: RoundState, link: Link, signed: SignedHeartbeat, turn: Turn, *, paused: bool
    ) -> None:
        """Process and forward a heartbeat, which may announce the round's result.

        Raises:
            RemoteError: The aggregator did not sign the heartbeat.
        """
        heartbeat = HEARTBEAT_DECODER.unpack(signed.body, self._limits)
        is_new = heartbeat.round == state.id and heartbeat.sequence > state.heartbeat_sequence
        if state.is_aggregator or not is_new:
            return
        self._verify(signed, state.round.aggregator)

        if state.reroute_if_broken(link.peer):
            self._routes.resend_to_parent(state, turn)
        state.on_heartbeat_received(heartbeat, signed, turn.now)
        for child in state.children:
            if child != link.peer:
                self._routes.send(child, signed, turn)
        if state.result is None and len(heartbeat.result) == DIGEST_BYTES:
            result = Digest(heartbeat.result)
            state.record_result(result, heartbeat.inputs, max(1, heartbeat.share))
            state.expect_next_round(self._timing.next_round_at(turn.now))
            if not paused:
                self._schedule_succession(state, result, turn)

    def _schedule_succession(self, state: RoundState, result: Digest, turn: Turn) -> None:
        """Schedule this node's turn to start the next round, if it is a successor."""
        candidates = successors(result, state.inputs, self._context.model.satisfied)
        me = self._context.identity.peer
        if me not in candidates:
            return
        rank = candidates.index(me)
        delay_s = rank * self._timing.successor_timeout_s(state)
        state.schedule_lead(self._timing.next_round_at(turn.now) + delay_s, is_first=rank == 0)
        if rank < RESULT_REPLICAS:
            self._routes.request_model(state, result, turn)

    def _is_trusted(self, round_: Round, now: float) -> bool:
        return (
            round_.aggregator in self._context.members
            and not self._local.should_ignore(round_)
            and not self._timing.is_suspended(round_.aggregator, now)
        )

    def _verify(self, signed: SignedRound | SignedHeartbeat, aggregator: PeerId) -> None:
        context = SIGNING_CONTEXT + self._context.scope
        if not self._context.identity.verify(aggregator, context, signed.body, signed.signature):
            raise bad_signature("round with a wrong signature")
