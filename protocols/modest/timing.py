"""Compute when a node may start a round, leave one, or replace its aggregator.

Timeouts are staggered by sample position, so that usually only one node acts. Times are in seconds
on the driver's clock.
"""

import math

from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.modest.local_model import RoundModel
from p2pnode.protocols.modest.messages import TRAINERS_MAX, Round
from p2pnode.protocols.modest.model_cache import ModelCache
from p2pnode.protocols.modest.round_state import STRAGGLER_FACTOR, RoundState
from p2pnode.protocols.modest.sampling import NUM_POSITIONS
from p2pnode.protocols.modest.settings import ModestSettings
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember

STALL_FACTOR = 10.0  # Restart a round without a result after this many training times.
WATCH_ROUNDS = 2.0  # Round lengths for which trainers wait for news of the next round.
MAX_MISSED_SUCCESSORS = 3  # Successors that may miss their turn before a restart.
# A fraction of `cycle_s`. A node that joined late follows each round this much sooner.
CATCH_UP_FRACTION = 0.1
# Ignore a failed aggregator for this many times the time it wasted, so at most a tenth is lost.
SUSPENSION_FACTOR = 10.0
# An idle node starts a round if it has received no news of one for this long.
REST_SILENCE_S = 30.0


class RoundTiming:
    """Tracks the pace of rounds, and derives one node's deadlines from it."""

    def __init__(
        self, context: ModeContext, settings: ModestSettings, local: RoundModel, cache: ModelCache
    ) -> None:
        self._settings = settings
        self._limits = context.limits
        self._me = context.identity.peer
        self._model = context.model
        self._local = local
        self._cache = cache
        self._last_round_s = 0.0
        self._trained_last_round = False
        # When the current round number first appeared. A restart of the round keeps this time.
        self._number_started_at = -math.inf
        self._number_announced_at = -math.inf  # The same, but only for peers' rounds.
        self._suspended_until: dict[PeerId, float] = {}  # By aggregator.

    def on_round_changed(
        self, round_: Round, previous: RoundState | None, now: float, *, from_peer: bool
    ) -> None:
        """Record that `round_` has replaced the `previous` round."""
        is_new_number = previous is None or previous.round.number != round_.number
        if is_new_number:
            self._number_started_at = now
            if from_peer:
                self._number_announced_at = now
        if previous is None:
            return

        if previous.round.base != round_.base:
            self._trained_last_round = previous.is_trainer and previous.result == round_.base
        elapsed_s = now - previous.started_at
        if is_new_number:
            self._last_round_s = elapsed_s
        was_waiting = previous.is_trainer and not previous.is_aggregator and previous.result is None
        if was_waiting and now >= self._heartbeat_deadline(previous):
            until = now + max(REST_SILENCE_S, SUSPENSION_FACTOR * elapsed_s)
            aggregator = previous.round.aggregator
            remember(self._suspended_until, aggregator, until, TRAINERS_MAX)

    def is_suspended(self, aggregator: PeerId, now: float) -> bool:
        """Return True if an aggregator recently abandoned a round, perhaps on purpose."""
        return now < self._suspended_until.get(aggregator, -math.inf)

    def next_round_at(self, now: float) -> float:
        """Return the earliest time at which the next round may start."""
        interval_s = max(self._settings.cycle_s, self._limits.round_s_min)
        return max(now, self._number_started_at + interval_s)

    def successor_timeout_s(self, state: RoundState) -> float:
        """Return how long each successor has to start the next round."""
        return self._limits.answer_s * state.timeout_scale + state.fetch_s

    def takeover_at(self, state: RoundState) -> float:
        """Return when this node replaces the aggregator. Trainers act before idle members."""
        if state.is_aggregator:
            return math.inf
        if state.round.is_last:
            return self._rest_takeover_at(state)
        if self._model.pace.have_all_stopped:
            return self._failure_takeover_at(state)
        return min(self._failure_takeover_at(state), self._rest_takeover_at(state))

    def _rest_takeover_at(self, state: RoundState) -> float:
        """The round of a satisfied aggregator is probably the last before all came to rest."""
        is_fetching = self._cache.is_fetching(state.result or state.round.base)
        is_busy = is_fetching or self._local.job is not None
        is_at_rest = state.round.is_last or state.round.aggregator in self._model.satisfied
        if is_busy or not is_at_rest:
            return math.inf
        stagger = 1 + state.position(self._me) / NUM_POSITIONS
        wait_s = self._settings.cycle_s + stagger * self._heartbeat_timeout_s(state)
        return state.last_progress_at + wait_s

    def _failure_takeover_at(self, state: RoundState) -> float:
        if state.is_trainer:
            return self._trainer_takeover_at(state)
        if self._trained_last_round:
            return self._former_trainer_takeover_at(state)
        return self._stalled_at(state)

    def switch_at(self, state: RoundState, candidate: Round) -> float:
        """Return when this node may leave its round for `candidate`.

        It stays for the minimum round length, and for as long as its round makes progress.
        """
        is_alone = state.is_aggregator and not state.trainers
        earliest = -math.inf
        is_widened = False
        if candidate.number != state.round.number:
            since = self._number_announced_at if is_alone else self._number_started_at
            cycle_s = (1 - CATCH_UP_FRACTION) * self._settings.cycle_s
            earliest = since + max(cycle_s, self._limits.round_s_min)
        elif candidate.aggregator == state.round.aggregator:
            is_widened = candidate.share > state.round.share

        is_involved = bool(state.trainers) or (state.is_trainer and not is_alone)
        if state.result is not None or not is_involved or is_widened:
            return earliest
        if state.is_aggregator:
            return max(earliest, self._stalled_at(state))
        return max(earliest, min(self._heartbeat_deadline(state), self.takeover_at(state)))

    @property
    def _round_s(self) -> float:
        """The expected length of a round."""
        return max(self._last_round_s, self._settings.cycle_s)

    def _heartbeat_timeout_s(self, state: RoundState) -> float:
        return self._limits.silence_s * state.timeout_scale

    def _heartbeat_deadline(self, state: RoundState) -> float:
        return state.last_heartbeat_at + self._heartbeat_timeout_s(state)

    def _stalled_at(self, state: RoundState) -> float:
        """Return when to abandon a round that makes no progress, even if heartbeats arrive."""
        stagger = 1 + state.position(self._me) / NUM_POSITIONS
        timeout_s = max(REST_SILENCE_S, STRAGGLER_FACTOR * self._round_s)
        return state.last_progress_at + stagger * timeout_s

    def _trainer_takeover_at(self, state: RoundState) -> float:
        answer_s = self._limits.answer_s
        since = state.last_heartbeat_at
        if state.result is not None and not self._is_result_lost(state):
            succession_s = MAX_MISSED_SUCCESSORS * self.successor_timeout_s(state)
            since = max(since, state.last_progress_at + succession_s)
        stagger_s = answer_s * state.position(self._me) / state.round.share
        deadline = since + self._heartbeat_timeout_s(state) + stagger_s

        if state.trained_at < math.inf and state.result is None:  # Heartbeats, but no result.
            training_s = answer_s + state.trained_at - state.started_at
            return min(deadline, state.trained_at + STALL_FACTOR * training_s)
        is_fetching = self._cache.is_fetching(state.result or state.round.base)
        if self._local.job is None and not is_fetching:
            return min(deadline, self._stalled_at(state))
        return deadline

    def _is_result_lost(self, state: RoundState) -> bool:
        """Return True if the aggregator seems to have failed before its result was fetched."""
        if state.result is None or not state.is_first_successor:
            return False
        return self._cache.get(state.result) is None and not self._cache.is_fetching(state.result)

    def _former_trainer_takeover_at(self, state: RoundState) -> float:
        """Cover the case that the aggregator failed in a round that sampled no other member.

        Nodes that hold the base model act first. If the round is alive after all, its trainers
        stay with it.
        """
        rounds = WATCH_ROUNDS
        if self._cache.get(state.round.base) is None:
            rounds += 1 + state.position(self._me) / NUM_POSITIONS
        return state.last_progress_at + self._heartbeat_timeout_s(state) + rounds * self._round_s
