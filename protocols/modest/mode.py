"""`modest` mode: a sample of members trains in each round, while the others only forward models.

A round has these steps:

1. The aggregator announces a base model and a share of sample positions to all members.
2. The sampled members join, fetch the base model and train it. The aggregator trains too.
3. Their models return along the links of the announcement, and the aggregator merges them.
4. The aggregator announces the result. One trainer, chosen by a hash, starts the next round from
   it.

A node that has not been sampled for `REST_ROUNDS` adopts the base model without training. A
satisfied node leads no round, and trains only in those of an unsatisfied one; see `waking`.

If no successor wants to go on, the next round is a *last round*, in which all members adopt the
result exactly. That happens at the end of a run, and whenever the swarm comes to rest. A plan
counts the steps of the shared model, because a member takes only those for which it is sampled. A
member that has finished repeats the last round for one that has missed it. If its model never
arrives, a member that has the base model of the round before starts again from that.

If the aggregator's heartbeats stop, a trainer restarts the round, and models that were already
trained still count. A partitioned swarm does this on both sides. When the sides reconnect, the
later round wins, and nodes from the other side merge in their progress when they are next sampled.

An aggregate must pass the same validation check as any other merge. Nodes stop following an
aggregator whose models fail it repeatedly.

Source: de Vos, Dhasade, Kermarrec, Lavoie, Pouwelse and Sharma, "MoDeST" (2023). The differences
are explained in docs/design/learning.md.
"""

import math
from dataclasses import replace

from p2pnode.protocols.api.events import BulkAllowed, Event, Merged, ModelTrained, Pause
from p2pnode.protocols.api.links import Link, median_round_trip_s
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.core.status import Participation
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.gossip.rounds import Phase
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.modest.aggregator import Aggregator
from p2pnode.protocols.modest.follower import Follower
from p2pnode.protocols.modest.local_model import RoundModel
from p2pnode.protocols.modest.messages import (
    JoinRound,
    OfferRequest,
    Round,
    SignedHeartbeat,
    SignedRound,
)
from p2pnode.protocols.modest.model_cache import CachedModel, ModelCache
from p2pnode.protocols.modest.ordering import ROUND_MODULUS
from p2pnode.protocols.modest.round_state import ANSWER_S_MAX, RoundState
from p2pnode.protocols.modest.routes import RoundRoutes
from p2pnode.protocols.modest.sampling import NUM_POSITIONS
from p2pnode.protocols.modest.settings import ModestSettings
from p2pnode.protocols.modest.timing import RoundTiming
from p2pnode.protocols.resting.waking import WakeRule
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import ForwardedOffer, Message, SignedOffer

# Up to this round-trip time, the default timeouts (1.5 s without a heartbeat) cover four hops.
NOMINAL_ROUND_TRIP_S = 0.25
REST_ROUNDS = 20
# At the end, a member keeps its own model if the last one has not begun to arrive by then.
LAST_MODEL_WAIT_S = 60.0
REPLACEMENT_WAIT_S = 25.0  # Up to twice that, by sample position, before it replaces the author.


class ModestMode(LearningMode):
    """Holds the current round, trains for it, and dispatches events to the other components."""

    messages: frozenset[type] = frozenset(
        {SignedRound, JoinRound, SignedHeartbeat, OfferRequest, SignedOffer, ForwardedOffer}
    )
    events: frozenset[type] = frozenset({ModelTrained, Merged, BulkAllowed, Pause})

    def __init__(self, settings: ModestSettings, context: ModeContext) -> None:
        self._context = context
        self._settings = settings
        self._limits = context.limits
        self._me = context.identity.peer
        self._state: RoundState | None = None
        self._wake_rule = WakeRule(context)
        self._was_paused = False
        self._joined_at = context.now  # The current round, or after a pause in it.
        self._earlier_base: Digest | None = None  # During a last round, that of the round before.

        self._cache = ModelCache(context, settings.trainers, self._on_model_complete)
        self._local = RoundModel(context, self._cache, adapts_steps=settings.adapts_steps)
        self._routes = RoundRoutes(context, settings, self._local, self._cache)
        self._timing = RoundTiming(context, settings, self._local, self._cache)
        self._follower = Follower(
            context,
            local=self._local,
            routes=self._routes,
            timing=self._timing,
            enter_round=self._enter_round,
        )
        self._aggregator = Aggregator(
            context,
            settings,
            local=self._local,
            cache=self._cache,
            routes=self._routes,
            timing=self._timing,
            enter_round=self._enter_round,
            may_lead=self._may_succeed,
            wants_steps=self._wants_steps,
        )

    @property
    def current_round(self) -> RoundState | None:
        """The round that this node follows, or None before the first."""
        return self._state

    @property
    def _has_spent_budget(self) -> bool:
        """True if the privacy budget prevents this node from training and starting rounds."""
        return self._context.model.has_spent_budget

    @property
    def _paused(self) -> bool:
        return self._wake_rule.is_stopped

    def _wants_steps(self, age: int) -> bool:
        has_steps_left = self._wake_rule.steps_left(age) > 0
        return has_steps_left and self._wake_rule.pause is None and not self._has_spent_budget

    @property
    def _may_lead(self) -> bool:
        """True if this node wants a further round, or the run still needs its last round."""
        state = self._state
        model = self._context.model
        if self._paused or self._context.now < self._final_model_due_at:
            return False
        if self._wants_steps(model.age if state is None else state.round.age):
            return True
        is_ending = model.pace.have_all_stopped or 0 < model.pace.plan <= model.age
        if state is None:
            return is_ending
        return is_ending and model.age > 0 and not state.round.is_last

    def _may_succeed(self, state: RoundState) -> bool:
        """An aggregator's turn comes after those of all its trainers."""
        if self._paused or self._context.now < self._final_model_due_at:
            return False
        return self._may_lead or state.is_aggregator

    @property
    def _is_inactive(self) -> bool:
        return self._paused or (self._state is None and not self._may_lead)

    # The current round

    def _enter_round(
        self, round_: Round, signed: SignedRound, announcer: PeerId | None, turn: Turn
    ) -> None:
        """Switch to a round, forward its announcement, and join it if this node is sampled."""
        previous = self._state
        state = self._new_state(round_, signed, announcer, turn.now)
        self._state = state
        self._timing.on_round_changed(round_, previous, turn.now, from_peer=announcer is not None)
        for peer in self._context.active:
            if peer != announcer:
                turn.send(peer, signed)
        if previous is not None and previous.round.base != round_.base:
            needed = {model.offer.digest for model in self._local.merging} | {round_.base}
            is_first_last = round_.is_last and not (previous.round.is_last or round_.attempt)
            self._earlier_base = previous.round.base if is_first_last else None
            if self._earlier_base is not None:
                needed.add(self._earlier_base)
            self._cache.drop(lambda offer: offer.digest not in needed, turn)
        if announcer is not None and not round_.is_last:
            self._wake_rule.on_update(round_.aggregator, turn.now)
        self._join(state, turn)
        self._start_next_job(turn)

    def _new_state(
        self, round_: Round, signed: SignedRound, announcer: PeerId | None, now: float
    ) -> RoundState:
        # The first heartbeat follows the trainers' joins, which takes a multi-hop round trip.
        slowdown = median_round_trip_s(self._context.active.values()) / NOMINAL_ROUND_TRIP_S
        max_scale = ANSWER_S_MAX / self._limits.answer_s
        scale = min(max(1.0, slowdown), max_scale)
        state = RoundState(round_, signed, announcer, now, timeout_scale=scale)
        if self._context.active:  # Without peers, no trainer can join.
            state.open_join(self._limits.answer_s)
        if self._local.is_trained_from(round_.base):  # In an earlier attempt.
            state.on_trained(now)
        return state

    def _join(self, state: RoundState, turn: Turn) -> None:
        """Join the round if this node is sampled, and fetch the base model if it is needed."""
        local = self._local
        self._joined_at = turn.now
        can_fetch = not self._paused and self._context.server.bulk
        is_willing = self._wake_rule.may_train and self._wake_rule.steps_left(state.round.age) > 0
        can_train = can_fetch and is_willing and not self._has_spent_budget
        last_adopted = local.origin.last if local.origin else 0
        rounds_missed = (state.round.number - last_adopted) % ROUND_MODULUS
        needs_refresh = (
            self._has_spent_budget or state.round.is_last or rounds_missed >= REST_ROUNDS
        )
        is_sampled = can_train and state.is_sampled(self._me)
        state.take_role(turn.now, is_sampled=is_sampled, needs_refresh=can_fetch and needs_refresh)

        if state.is_trainer:
            self._routes.send(state.parent, JoinRound(state.id, self._me), turn)
            if local.published is not None and local.is_trained_from(state.round.base):
                self._cache.offer(state.parent, local.published, turn)
        if state.needs_base:
            self._routes.request_model(state, state.round.base, turn)

    def _start_next_job(self, turn: Turn) -> None:
        state = self._state
        local = self._local
        if local.job is not None or self._is_inactive:
            return
        if state is None:
            if local.published is None:
                local.publish(turn)
        elif self._aggregator.needs_restart and self._may_lead:
            self._aggregator.restart_from_local_model(state, turn)
        elif self._advance_training(state, turn) and state.is_aggregator:
            self._aggregator.aggregate(state, turn)

    def _advance_training(self, state: RoundState, turn: Turn) -> bool:
        """Adopt, train or offer, whichever is next. Return True once training is complete."""
        local = self._local
        adopted = local.last_base if state.round.is_last else local.base
        if adopted != state.round.base and state.needs_base:
            base = self._cache.get(state.round.base)
            if base is None or not local.adopt(base, state.round, turn):
                return False
        if not state.is_trainer:
            return False
        if not local.is_trained:
            if not self._has_spent_budget:
                plan = self._context.model.pace.plan or math.inf
                local.train(self._settings.local_steps, max(1, plan - state.round.age), turn)
            return False
        # The aggregator publishes its model only after the merge.
        if not state.is_aggregator and local.published is None:
            self._cache.offer(state.parent, local.publish(turn), turn)
        return True

    def _on_model_complete(self, model: CachedModel, turn: Turn) -> None:
        state = self._state
        if state is None:
            return
        for peer in state.requesters.pop(model.offer.digest, {}):
            self._cache.offer(peer, model, turn)
        if model.offer.digest == state.round.base:
            state.on_base_fetched(turn.now)
        if self._routes.is_contribution(state, model.offer):
            self._routes.forward_contribution(state, model, turn)
        self._start_next_job(turn)  # This may replace the round.
        if self._state is not None:
            self._aggregator.start_next_round(self._state, turn)

    # Driver events

    def on_event(self, event: Event, turn: Turn) -> None:
        """Process a finished job, a pause, or a change of the transfer policy."""
        state = self._state
        match event:
            case ModelTrained():
                self._local.on_trained(event, turn)
                self._wake_rule.on_round(turn.now)
                if state is not None:
                    state.on_trained(turn.now)
            case Merged():
                self._on_merged(event, turn)
            case BulkAllowed():
                self._cache.start_fetches(turn)
            case Pause():
                self._wake_rule.on_pause(event)
                self._follow_pause(turn)
        self._start_next_job(turn)

    def _follow_pause(self, turn: Turn) -> None:
        """The round may have begun during a pause."""
        if self._was_paused and not self._paused and self._state is not None:
            self._join(self._state, turn)
        self._was_paused = self._paused

    def _on_merged(self, event: Merged, turn: Turn) -> None:
        was_aggregation = self._local.adopting is None
        inputs = self._local.on_merged(event, turn)
        state = self._state
        if state is None or not state.is_aggregator:
            return
        if was_aggregation and state.round.base == self._local.base:
            self._aggregator.on_merged(state, inputs, turn)

    # The end

    @property
    def _final_model_due_at(self) -> float:
        """Until then, this node starts no round, because others have finished without it."""
        if not self._context.model.pace.final_sources:
            return -math.inf
        return self._joined_at + LAST_MODEL_WAIT_S

    @property
    def _owes_last_round(self) -> bool:
        """True if this node has finished, and its peers may not have the final model."""
        model = self._context.model
        if not (model.pace.is_frozen and model.age) or self._has_spent_budget:
            return False
        return self._state is None or not self._state.round.is_last

    def _repeat_last_round(self, turn: Turn) -> None:
        if self._state is None:
            self._aggregator.start_first_round(turn)
        else:
            self._aggregator.restart_from_local_model(self._state, turn)

    @property
    def _replacement_at(self) -> float:
        """When this node gives up on the author of the last round."""
        state = self._state
        if state is None or self._earlier_base is None or self._paused:
            return math.inf
        is_coming = self._cache.is_fetching(state.round.base) or self._cache.get(state.round.base)
        has_it = self._local.last_base == state.round.base
        if has_it or is_coming or self._context.model.pace.final_sources:
            return math.inf
        return self._joined_at + REPLACEMENT_WAIT_S * (1 + state.position(self._me) / NUM_POSITIONS)

    def _replace_last_round(self, turn: Turn) -> None:
        base = None if self._earlier_base is None else self._cache.get(self._earlier_base)
        self._earlier_base = None
        if self._state is not None and base is not None:
            self._aggregator.restart_from(self._state, base, turn)

    @property
    def _ready_at(self) -> float:
        """When this node has adopted the model of its last round, or gives that up."""
        state = self._state
        if state is None or not state.round.is_last or self._local.job is not None:
            return math.inf
        if self._local.last_base == state.round.base:
            return -math.inf
        may_come = self._paused or self._cache.is_fetching(state.round.base)
        return math.inf if may_come else self._joined_at + LAST_MODEL_WAIT_S

    def _state_readiness(self, now: float) -> None:
        model = self._context.model
        state = self._state
        if model.pace.is_frozen:
            return
        if state is None or now < self._ready_at:
            model.end_digest = b""
            return
        model.end_digest = state.round.base
        model.has_finished |= 0 < model.pace.plan <= state.round.age
        model.is_apart = self._local.last_base != state.round.base
        if model.is_apart:
            self._local.distance = math.inf

    @property
    def _readiness_at(self) -> float:
        """When `_state_readiness` has something new to state."""
        model = self._context.model
        state = self._state
        if state is None or model.pace.is_frozen:
            return math.inf
        if not model.end_digest:
            return max(self._context.now, self._ready_at)
        is_outdated = model.end_digest != state.round.base or self._ready_at == math.inf
        return self._context.now if is_outdated else math.inf

    # Timers

    @property
    def deadline(self) -> float:
        """The time at which `tick` next has work to do."""
        now = self._context.now
        if self._was_paused != self._paused or self._owes_last_round:
            return now
        gives_up_at = self._final_model_due_at if self._final_model_due_at > now else math.inf
        return min(self._readiness_at, self._round_deadline, gives_up_at, self._replacement_at)

    @property
    def _round_deadline(self) -> float:
        state = self._state
        if self._is_inactive:
            return math.inf if state is None else self._follower.deferred_round_at(state)
        if state is None:
            # Publish at once, so that this node never fetches initial weights that it already has.
            return self._aggregator.first_round_at if self._local.published else self._context.now
        return min(
            self._timing.takeover_at(state) if self._may_lead else math.inf,
            state.lead_at,
            state.resend_at,
            state.reroute_at,
            self._follower.deferred_round_at(state),
            self._aggregator.deadline(state),
        )

    def tick(self, turn: Turn) -> None:
        """Run all timers that are due."""
        self._follow_pause(turn)
        if self._owes_last_round:
            self._repeat_last_round(turn)
        if turn.now >= self._replacement_at:
            self._replace_last_round(turn)
        self._tick_round(turn)
        self._state_readiness(turn.now)

    def _tick_round(self, turn: Turn) -> None:
        state = self._state
        if state is not None and self._follower.enter_deferred_round(state, turn):
            return
        if self._is_inactive:
            return
        if state is None:
            if turn.now >= self._aggregator.first_round_at:
                self._aggregator.start_first_round(turn)
            self._start_next_job(turn)
            return

        if turn.now >= state.resend_at:
            state.schedule_resend(turn.now)
            self._routes.resend_to_parent(state, turn)
        if turn.now >= state.reroute_at:
            self._routes.try_another_route(state, turn)
        if self._aggregator.tick(state, turn):
            return
        if turn.now >= state.lead_at:
            state.take_lead()
            self._aggregator.start_next_round(state, turn)
            return
        if turn.now >= self._timing.takeover_at(state) and self._may_lead:
            self._aggregator.take_over(state, turn)
        self._start_next_job(turn)
        if self._state is state and turn.now >= state.lead_at:
            self._tick_round(turn)  # The round has just ended without any successor.

    # Peers

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        """Process a peer's message.

        Raises:
            RemoteError: No honest node would send this message.
        """
        state = self._state
        match message:
            case SignedRound():
                self._follower.on_round(state, link, message, turn)
            case JoinRound() if state is not None:
                self._routes.on_join(state, link, message, turn)
            case SignedHeartbeat() if state is not None:
                self._follower.on_heartbeat(state, link, message, turn, paused=self._paused)
                self._aggregator.start_next_round(state, turn)
            case OfferRequest(digest) if state is not None:
                self._routes.on_offer_request(state, link, digest, turn)
            case SignedOffer(offer) if offer.author == self._me:
                self._local.raise_sequence(link, message, turn)
            case SignedOffer() | ForwardedOffer():
                if state is not None:
                    self._routes.on_offer(state, link, message, turn)
                if isinstance(message, SignedOffer):
                    self._local.merged.notify_if_outdated(link, message.offer, turn)

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Announce the current round, because the peer may have been offline or partitioned."""
        if self._state is None:
            self._aggregator.postpone_first_round(turn.now)
        else:
            self._routes.send(link.peer, self._state.signed, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Replace the peer as a source of models and as a route."""
        self._cache.peer_lost(peer, turn)
        if self._state is not None:
            self._routes.peer_lost(self._state, peer, turn)

    def peer_at_fault(self, peer: PeerId, turn: Turn) -> None:
        """Reschedule fetches, because the peer may have been a source."""
        self._cache.start_fetches(turn)

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        """Stop merging and forwarding the peer's models, and stop following its rounds."""
        self._cache.drop(lambda offer: offer.author == peer, turn)
        self._local.harm.pop(peer, None)
        if self._state is not None and self._state.round.aggregator == peer:
            self._state.expire_timeouts()

    # Persistence and status

    def save(self, state: SavedState, now: float) -> SavedState:
        """Add the versions that have been merged to `state`."""
        return replace(state, merged=self._local.merged.saved)

    def status(self) -> GossipStatus:
        """Return the phase, the merge counts, and this node's role in the current round."""
        local = self._local
        phase = local.job
        if phase is None or (phase is Phase.TRAINING and self._paused):
            phase = Phase.RESTING
        participation = Participation(
            activity=self._activity(phase),
            round=0 if self._state is None else self._state.round.number,
            trained=local.rounds,
            aggregated=self._aggregator.rounds_aggregated,
        )
        return GossipStatus(
            phase=phase,
            merges=local.merges,
            merges_refused=local.merges_refused,
            harmful=local.harm.harmful,
            paused=self._paused,
            merges_left=int(not self._context.model.end_digest),
            distance=local.distance,
            participation=participation,
        )

    def _activity(self, phase: Phase) -> str:
        state = self._state
        if phase is Phase.TRAINING:
            return "training"
        if self._paused or state is None or not state.is_trainer:
            return "resting"
        if state.is_aggregator and self._local.is_trained:
            return "aggregating"
        return "trained" if self._local.base == state.round.base else "fetching"
