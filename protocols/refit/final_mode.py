"""Refit the last layer at the end of a run in a mode that exchanges whole models.

The learning mode states when its model is ready for the end. This mode then holds the end up until
the layer is settled, and adds it to what the members must agree on.

In `models` mode, the members' models are only close to each other. A member whose model is not
sends no sums, and keeps its trained layer.
"""

from dataclasses import dataclass, replace
from typing import ClassVar, get_args

from p2pnode.protocols.api.events import Event, Merged, ModelTrained, RefitEvent
from p2pnode.protocols.api.jobs import PooledStatistics, UseLayer
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.model_state import Pace
from p2pnode.protocols.api.refit import FittedLayer, RefitObstacle, RefitStatus
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.refit.member import Refit
from p2pnode.protocols.refit.messages import FitPiece, RefitMessage
from p2pnode.protocols.refit.occasions import Rounds
from p2pnode.protocols.refit.subject import Subject
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Message


@dataclass(frozen=True, slots=True)
class FinalRefitSettings:
    """`sends` is False if this member has turned the refit off, or only evaluates."""

    mode: ClassVar[str] = "final_refit"

    sends: bool = True


class _FinalModel(Subject, Rounds):
    """What a refit reads of a mode without a ledger, whose only occasion is the end."""

    is_paused = False
    is_swarm_training = True
    may_keep_model = False
    authors = 1

    def __init__(self, context: ModeContext) -> None:
        self._model = context.model
        self._active = context.active

    @property
    def digest(self) -> bytes:
        return self._model.end_digest if self._model.pace.have_all_stopped else b""

    @property
    def pace(self) -> Pace:
        return self._model.pace

    @property
    def statistics(self) -> PooledStatistics:
        return self._model.statistics

    @property
    def has_finished(self) -> bool:
        return bool(self.digest)

    @property
    def members(self) -> int:
        return self._model.pace.trainers or 1 + len(self._active)


class FinalRefitMode(LearningMode):
    """Connects a `Refit` to the core, and keeps `ModelState.refit_digest` up to date."""

    messages: frozenset[type] = frozenset(get_args(RefitMessage))
    self_limited: frozenset[type] = frozenset({FitPiece})  # See `Refit.on_message`.
    events: frozenset[type] = frozenset({*get_args(RefitEvent), ModelTrained, Merged})

    def __init__(self, settings: FinalRefitSettings, context: ModeContext) -> None:
        self._model = context.model
        self._final = _FinalModel(context)
        self._refit = Refit(
            self._final, self._final, context, is_on=settings.sends, obstacle=RefitObstacle.NONE
        )
        self._now = context.now
        self._was_apart = False
        self._is_job_running = False
        self._seen: object = None  # `_circumstances` at the last tick, unless peers have changed.
        self._model.refit_digest = b""

    @property
    def _circumstances(self) -> object:
        return self._final.digest, self._model.statistics, self._model.pace, self._model.is_apart

    @property
    def deadline(self) -> float:
        return self._refit.deadline if self._seen == self._circumstances else self._now

    def tick(self, turn: Turn) -> None:
        refit = self._refit
        self._now = turn.now
        self._seen = self._circumstances
        if self._was_apart != self._model.is_apart and refit.serving.result is not None:
            refit.serving.drop_copy()  # The trainer must take the layer, or give it up.
        self._was_apart = self._model.is_apart
        refit.advance(turn)
        is_ready = self._final.has_finished or self._model.pace.is_frozen
        if not self._is_job_running and (job := refit.take_job(turn.now, is_applied=is_ready)):
            if isinstance(job, UseLayer) and self._model.is_apart:
                job = replace(job, layer=FittedLayer())
            self._is_job_running = True
            turn.add(job)
        self._model.keeps_links = refit.is_under_way
        is_settled = self._final.has_finished and refit.is_settled
        self._model.refit_digest = refit.end_digest() if is_settled else b""

    def on_event(self, event: Event, turn: Turn) -> None:
        if isinstance(event, RefitEvent):
            self._is_job_running = False
            self._refit.on_event(event, turn)
            self.tick(turn)
        elif not (self._model.pace.have_all_stopped or self._model.pace.is_frozen):
            self._refit.results.clear()  # In `models` mode, all last models have one digest.

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        assert isinstance(message, RefitMessage)
        try:
            self._refit.on_message(link, message, turn)
        finally:
            self.tick(turn)

    def peer_active(self, link: Link, turn: Turn) -> None:
        self._seen = None

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        self._refit.on_peer_lost(peer, turn)
        self._seen = None

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        self._refit.exclude(peer)
        self._seen = None

    def save(self, state: SavedState, now: float) -> SavedState:
        current = self._refit.results.current
        return (
            state if current is None or self._model.is_apart else replace(state, refit=current.data)
        )

    def status(self) -> RefitStatus:
        status = self._refit.status()
        return replace(status, is_used=status.is_used and not self._model.is_apart)
