"""Pause a user's learning mode without its help.

Whenever the node must not train, the mode's `TrainModel` jobs wait here. To the mode, a pause looks
like a slow round. That covers `p2pnode pause`, idling, a spent privacy budget and a run's end.

A member that has completed its plan must not hold up the others, so its rounds take no steps.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from p2pnode.protocols.api.effects import Effect, TrainModel
from p2pnode.protocols.api.events import Event, ModelTrained, Pause
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.model_state import OWN_MODELS
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.resting.waking import WakeRule
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Message, SignedOffer

EMPTY_ROUND_S = 0.5


class PausableMode(LearningMode):
    """Passes all calls on to `mode`, and holds its training back. It has that mode's status."""

    def __init__(self, mode: LearningMode, context: ModeContext) -> None:
        self.messages = mode.messages
        self.self_limited = mode.self_limited
        self.events = mode.events | {Pause}
        self._mode = mode
        self._context = context
        self._wake_rule = WakeRule(context)
        self._waiting: list[TrainModel] = []
        self._answered_at = context.now
        context.model.end_digest = OWN_MODELS  # Any model is ready for the end.

    @property
    def _steps_left(self) -> float:
        return self._wake_rule.steps_left(self._context.model.steps)

    @property
    def _may_train(self) -> bool:
        if self._context.model.has_spent_budget or not self._steps_left:
            return False
        return self._wake_rule.may_train

    @contextmanager
    def _holding_jobs(self, turn: Turn) -> Iterator[None]:
        """Take the jobs that the mode adds in this context out of the turn, or release all."""
        first = len(turn.effects)
        try:
            yield
        finally:
            added = turn.effects[first:]
            if self._may_train:
                turn.effects[first:] = map(self._within_plan, [*self._waiting, *added])
                self._waiting.clear()
            else:
                self._waiting += [each for each in added if isinstance(each, TrainModel)]
                turn.effects[first:] = [each for each in added if not isinstance(each, TrainModel)]

    def _within_plan(self, effect: Effect) -> Effect:
        if not isinstance(effect, TrainModel):
            return effect
        return replace(effect, steps=int(min(effect.steps, self._steps_left)))

    @property
    def deadline(self) -> float:
        if self._waiting and self._may_train:  # A peer's record has woken this member.
            return self._context.now
        return min(self._mode.deadline, self._empty_round_at)

    @property
    def _empty_round_at(self) -> float:
        model = self._context.model
        is_done = 0 < model.pace.plan <= model.steps and not model.pace.have_all_stopped
        return self._answered_at + EMPTY_ROUND_S if self._waiting and is_done else math.inf

    def tick(self, turn: Turn) -> None:
        with self._holding_jobs(turn):
            if turn.now >= self._empty_round_at:
                self._answered_at = turn.now
                self._waiting.pop()
                model = self._context.model
                self._mode.on_event(ModelTrained(model.digest, model.size, 0, 0.0), turn)
            self._mode.tick(turn)

    def peer_active(self, link: Link, turn: Turn) -> None:
        with self._holding_jobs(turn):
            self._mode.peer_active(link, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        with self._holding_jobs(turn):
            self._mode.peer_lost(peer, turn)

    def peer_at_fault(self, peer: PeerId, turn: Turn) -> None:
        with self._holding_jobs(turn):
            self._mode.peer_at_fault(peer, turn)

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        with self._holding_jobs(turn):
            self._mode.exclude(peer, turn)

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        if isinstance(message, SignedOffer):
            self._wake_rule.on_update(link.peer, turn.now)
        with self._holding_jobs(turn):
            self._mode.on_message(link, message, turn)

    def on_event(self, event: Event, turn: Turn) -> None:
        match event:
            case Pause():
                self._wake_rule.on_pause(event)
            case ModelTrained():
                self._wake_rule.on_round(turn.now)
        with self._holding_jobs(turn):
            if type(event) in self._mode.events:
                self._mode.on_event(event, turn)

    def leave(self, turn: Turn) -> None:
        self._mode.leave(turn)

    def save(self, state: SavedState, now: float) -> SavedState:
        return self._mode.save(state, now)

    def status(self) -> object:
        return self._mode.status()
