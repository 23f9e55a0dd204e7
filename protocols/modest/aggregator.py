"""Lead a round: announce it, send heartbeats, merge the trainers' models and publish the result.

A node becomes the aggregator if it is the first successor of the last round, if it detects that
the current aggregator has failed, or if no peer announces any round after it starts.
"""

from collections.abc import Callable

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.modest.follower import EnterRound
from p2pnode.protocols.modest.local_model import RoundModel
from p2pnode.protocols.modest.messages import (
    ATTEMPTS_MAX,
    BRANCH_TAG_BYTES,
    Contribution,
    Round,
    RoundHeartbeat,
    sign_heartbeat,
    sign_round,
)
from p2pnode.protocols.modest.model_cache import CachedModel, ModelCache
from p2pnode.protocols.modest.ordering import ROUND_MODULUS, extend_history, successors
from p2pnode.protocols.modest.round_state import RoundState
from p2pnode.protocols.modest.routes import RoundRoutes
from p2pnode.protocols.modest.sampling import (
    ASSUMED_MEMBERS,
    MEMBERS_MAX,
    NUM_POSITIONS,
    first_share,
    first_wait,
    next_share,
)
from p2pnode.protocols.modest.settings import ModestSettings
from p2pnode.protocols.modest.timing import RoundTiming

JOINING_S = 15.0  # A crowd that starts together needs a few attempts to find peers.
# While models are lacking, further joins don't shrink the share, because attackers can invent them.
MAX_JOINS_PER_MODEL = 2
MAX_WIDENING_FACTOR = 8  # By which the share grows if too few members join.


class Aggregator:
    """Starts and leads this node's rounds. It passes each new round to `enter_round`.

    Args:
        may_lead: Returns True if this node may start the round after the given one.
        wants_steps: Returns False if a round from a model of this age is to be a last round.

    Attributes:
        needs_restart: True if a round must restart from the local model once that is idle.
        rounds_aggregated: Number of rounds that this node has completed as aggregator.
    """

    def __init__(
        self,
        context: ModeContext,
        settings: ModestSettings,
        *,
        local: RoundModel,
        cache: ModelCache,
        routes: RoundRoutes,
        timing: RoundTiming,
        enter_round: EnterRound,
        may_lead: Callable[[RoundState], bool],
        wants_steps: Callable[[int], bool],
    ) -> None:
        self._context = context
        self._settings = settings
        self._limits = context.limits
        self._local = local
        self._cache = cache
        self._routes = routes
        self._timing = timing
        self._enter_round = enter_round
        self._may_lead = may_lead
        self._wants_steps = wants_steps
        self._lot = 1 - context.randomness.random()
        self._peers_seen = -1
        self._has_taken_over = False
        self.postpone_first_round(context.now)
        self.needs_restart = False
        self.rounds_aggregated = 0

    # Starting a round

    def postpone_first_round(self, now: float) -> None:
        """Wait again if this node has more peers than ever: the overlay is still forming."""
        if len(self._context.active) > self._peers_seen:
            self._peers_seen = len(self._context.active)
            wait = first_wait(self._lot, self._members_max if self._peers_seen else 1)
            self._lot_due_at = now + wait * self._limits.answer_s

    @property
    def first_round_at(self) -> float:
        """When to start a first round, unless a peer has announced one."""
        is_joining = not self._context.active and self._context.has_contacts()
        return self._lot_due_at + (JOINING_S if is_joining else 0.0)

    @property
    def _members_max(self) -> int:
        roster = self._context.members
        return MEMBERS_MAX if roster.is_open else max(1, len(roster.members))

    def start_first_round(self, turn: Turn) -> None:
        """Start round 1 from the local model."""
        base = self._local.published or self._local.publish(turn)
        members: float = self._members_max
        if self._context.members.is_open:
            members = min(members, 1 / self._lot) if self._context.active else ASSUMED_MEMBERS
        self._start(None, base, turn, share=first_share(self._settings.trainers, members))

    def start_next_round(self, state: RoundState, turn: Turn) -> None:
        """Start the next round if it is this node's turn. Fetch the last result first if needed."""
        if state.result is None or not state.should_lead or not self._may_lead(state):
            return
        result = self._cache.get(state.result)
        if result is None:
            self._routes.request_model(state, state.result, turn)
        else:
            self._start(state, result, turn, share=state.next_share, same_branch=True)

    def take_over(self, state: RoundState, turn: Turn) -> None:
        """Replace a failed aggregator, starting from the newest model that is available."""
        result = None if state.result is None else self._cache.get(state.result)
        base = self._cache.get(state.round.base)
        if result is not None:
            self._start(state, result, turn, share=state.next_share)
        elif base is not None:
            self.restart_from(state, base, turn)
        elif state.round.base not in state.requesters:  # An idle node has not requested it yet.
            self._routes.request_model(state, state.round.base, turn)
            state.restart_timeouts(turn.now)
        else:
            self.needs_restart = True
            state.restart_timeouts(turn.now)

    def restart_from_local_model(self, state: RoundState, turn: Turn) -> None:
        """Restart a round whose base model and result are both unavailable."""
        self.needs_restart = False
        self.restart_from(state, self._local.publish(turn), turn)

    def restart_from(self, state: RoundState, base: CachedModel, turn: Turn) -> None:
        """Begin another attempt at the round, with this base model."""
        self._start(state, base, turn, share=state.round.share, is_restart=True)

    @property
    def _can_count_members(self) -> bool:
        """False if few joins prove nothing, as after a takeover that the trainers ignore."""
        return bool(self._context.active) and not self._has_taken_over

    def _widen_if_needed(self, state: RoundState, turn: Turn) -> bool:
        """Restart the round with a larger share and return True, if too few members joined.

        Models that are already in training still count.
        """
        if not state.close_join_if_due(turn.now):
            return False
        target = self._settings.trainers
        joined = len(state.trainers) + 1
        has_enough = joined >= min(target, max(2, target / 2))
        if has_enough or state.round.share >= NUM_POSITIONS or not self._can_count_members:
            return False
        base = self._cache.get(state.round.base)
        if base is not None:
            factor = min(MAX_WIDENING_FACTOR, max(2, target // joined))
            share = min(NUM_POSITIONS, state.round.share * factor)
            self._start(state, base, turn, share=share, is_restart=True, same_branch=True)
        return True

    def _start(
        self,
        previous: RoundState | None,
        base: CachedModel,
        turn: Turn,
        *,
        share: int,
        is_restart: bool = False,
        same_branch: bool = False,
    ) -> None:
        """Sign and enter a round: the next, or with `is_restart` another attempt at `previous`.

        It starts a new branch unless the last aggregator is alive.
        """
        self._has_taken_over = previous is not None and not (same_branch or previous.round.is_last)
        history = () if previous is None else previous.round.branches
        branch_tag = None
        if not same_branch:
            bits = self._context.randomness.getrandbits(8 * BRANCH_TAG_BYTES)
            branch_tag = bits.to_bytes(BRANCH_TAG_BYTES)
        number = 0 if previous is None else previous.round.number
        if previous is not None and is_restart and previous.round.attempt < ATTEMPTS_MAX:
            attempt = previous.round.attempt + 1
        else:
            number += 1
            attempt = 0
        number %= ROUND_MODULUS

        identity = self._context.identity
        round_ = Round(
            aggregator=identity.peer,
            number=number,
            attempt=attempt,
            share=share,
            base=base.offer.digest,
            size=base.offer.size,
            age=base.offer.age,
            branches=extend_history(history, number, branch_tag),
            is_last=not self._wants_steps(base.offer.age),
        )
        self._enter_round(round_, sign_round(identity, self._context.scope, round_), None, turn)

    # Finishing a round

    def aggregate(self, state: RoundState, turn: Turn) -> None:
        """Merge the trainers' models, if the wait for them is over."""
        models = self._routes.contributions(state)
        if state.result is not None or turn.now < self._merge_at(state, models):
            return
        if models:
            self._local.aggregate(tuple(models[: self._target_models]), turn)
        else:
            self._publish_result(state, (), turn)

    def on_merged(self, state: RoundState, inputs: tuple[Contribution, ...], turn: Turn) -> None:
        """Publish the result, or step down if the merge was rejected and `inputs` is empty."""
        if inputs:
            self._publish_result(state, inputs, turn)
        else:
            state.step_down(turn.now)

    @property
    def _target_models(self) -> int:
        return self._settings.trainers - 1  # The aggregator is one of the trainers.

    def _merge_at(self, state: RoundState, models: list[CachedModel]) -> float:
        authors = {model.offer.author for model in models}
        return state.merge_at(authors, self._target_models, self._limits)

    def _publish_result(
        self, state: RoundState, inputs: tuple[Contribution, ...], turn: Turn
    ) -> None:
        self.rounds_aggregated += 1
        result = self._local.publish(turn).offer.digest
        joined = len(state.trainers)
        if len(inputs) < self._target_models:
            joined = min(joined, 1 + MAX_JOINS_PER_MODEL * len(inputs))
        share = next_share(state.round.share, 1 + joined, self._settings.trainers)
        if not self._can_count_members:
            share = min(share, state.round.share)
        state.record_result(result, inputs, share)
        # This node starts the next round only if no successor does.
        candidates = successors(result, inputs, self._context.model.satisfied)
        delay_s = len(candidates) * self._timing.successor_timeout_s(state)
        state.schedule_lead(self._timing.next_round_at(turn.now) + delay_s)
        self._send_heartbeat(state, inputs, turn)

    def _send_heartbeat(
        self, state: RoundState, inputs: tuple[Contribution, ...], turn: Turn
    ) -> None:
        heartbeat = RoundHeartbeat(
            round=state.id,
            sequence=state.heartbeat_sequence + 1,
            result=state.result or b"",
            share=state.next_share,
            inputs=inputs,
        )
        signed = sign_heartbeat(self._context.identity, self._context.scope, heartbeat)
        state.on_heartbeat_sent(heartbeat, signed, turn.now)
        for child in state.children:
            self._routes.send(child, signed, turn)

    # Timers

    def tick(self, state: RoundState, turn: Turn) -> bool:
        """Send a heartbeat or widen the round if due. Return True if the round was replaced."""
        if turn.now >= state.next_heartbeat_at:
            self._send_heartbeat(state, (), turn)
        return state.is_aggregator and self._widen_if_needed(state, turn)

    def deadline(self, state: RoundState) -> float:
        """Return when `tick` or `aggregate` next has work to do."""
        deadlines = [state.next_heartbeat_at]
        if state.is_aggregator and state.result is None:
            if not state.is_join_closed:
                deadlines.append(state.join_deadline)
            if self._local.job is None and self._local.is_trained:
                deadlines.append(self._merge_at(state, self._routes.contributions(state)))
        return min(deadlines)
