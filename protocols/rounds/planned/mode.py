"""Publish this node's progress, collect that of the others, and act on it.

The ledger's mode and this one meet in the core's `ModelState`. That mode writes how far training
is, and this one writes the `Pace`. In an open-ended run, a record is published only when a member's
activity changes.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import ClassVar

from p2pnode.protocols.api.effects import MeanReturned, PaceChanged
from p2pnode.protocols.api.events import (
    Activity,
    ActivityChanged,
    Event,
    Finish,
    MeanCalled,
    StepsTaken,
    TrainedLocally,
)
from p2pnode.protocols.api.model_state import OPEN_ENDED, Pace, SetupCheck
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.records.store import NAME_BYTES_MAX, VERSION_MAX, RecordStore, RecordType
from p2pnode.protocols.rounds.planned import mean
from p2pnode.protocols.rounds.planned.pace import LATE_FRACTION, Pacing, lead_max
from p2pnode.protocols.rounds.planned.progress import (
    ACTIVITIES,
    CALL_ID_BYTES,
    LAYOUT_BYTES,
    Call,
    ProgressRecord,
    Result,
)
from p2pnode.protocols.rounds.planned.status import MemberProgress, ProgressStatus
from p2pnode.protocols.wire.fields import RecordDecoder
from p2pnode.protocols.wire.identity import PeerId, display_name, peer_text
from p2pnode.protocols.wire.limits import PATIENCE_S, STEPS_MAX
from p2pnode.protocols.wire.messages import RecordKind, truncate_text

# A start's first record has a random number below this. Peers then notice that it differs from the
# last record of an earlier start, and return that record if its number is higher.
FIRST_NUMBER_MAX = 1 << 24
# A returned record may not be that run's last. A random gap avoids the number of a later record.
RESTART_GAP_MAX = 1 << 12
# Of all members together. Checking them takes a quarter of a link's `frames_per_s_max`.
RECORDS_PER_S_MAX = 50.0
BURST_S = 0.5  # Unused time counts toward later records, so that a series of calls is not delayed.
RECORDS_PER_LEAD = 4  # So that nobody waits only because a record is stale.
HEARTBEATS_PER_PATIENCE = 5
HEARTBEAT_S_MIN = 0.4
HEARTBEAT_S_MAX = 10.0
AUTHOR_TAG_BYTES = 4

PROGRESS = RecordType(
    kind=RecordKind.PROGRESS,
    decoder=RecordDecoder(ProgressRecord),
    capacity=lambda limits: limits.members_max - 1,
    per_answer=32,
    is_urgent=True,
    is_flooded=True,
)


@dataclass(frozen=True, slots=True)
class ProgressSettings:
    """This node's part in the run.

    Attributes:
        name: An overlong name is truncated.
        plan: Its number of steps in the whole run, or 0 if it has no plan.
        patience_s: See `pace`.
        min_members: After a start, it waits for this many members, but at most for the patience.
        trains: False if it publishes no updates.
        is_loop: True if the user's loop takes the steps. It posts `StepsTaken` and `Finish`, and
            may exceed its plan. Otherwise the core ends the training.
    """

    mode: ClassVar[str] = "progress"

    name: str = ""
    plan: int = 0
    patience_s: float = PATIENCE_S
    min_members: int = 1
    trains: bool = True
    is_loop: bool = False


class ProgressMode(RecordStore[ProgressRecord]):
    """Keeps the members of a planned run together."""

    events: frozenset[type] = frozenset(
        {ActivityChanged, StepsTaken, TrainedLocally, MeanCalled, Finish}
    )

    def __init__(self, settings: ProgressSettings, context: ModeContext) -> None:
        super().__init__(PROGRESS, context)
        self._settings = settings
        self._model = context.model
        activity = Activity.TRAINING if settings.trains else Activity.EVALUATING
        self._own = ProgressRecord(
            author=self._me,
            name=truncate_text(settings.name, NAME_BYTES_MAX),
            activity=ACTIVITIES.index(activity),
            plan=settings.plan,
            steps=context.model.steps,
            is_daemon=not settings.is_loop,
            is_private=context.model.privacy is not None,
        )
        self._pacing = Pacing(self._own, settings.patience_s, context.now)
        heartbeat_s = settings.patience_s / HEARTBEATS_PER_PATIENCE
        self._heartbeat_s = min(HEARTBEAT_S_MAX, max(HEARTBEAT_S_MIN, heartbeat_s))
        self._min_members = settings.min_members
        self._start_by = context.now + settings.patience_s
        if self._own.steps and settings.is_loop:  # It has waited for its peers when it joined.
            self._start_by = -math.inf
        elif self._own.steps and settings.min_members == 1:  # It may have had peers.
            self._min_members = 2
            self._start_by = context.now + context.limits.startup_grace_s

        if settings.plan:  # The ledger's mode runs first.
            self._model.pace = Pace(
                plan=settings.plan, longest_plan=settings.plan, steps_max=self._own.steps
            )
        self._announced = OPEN_ENDED

        self._published = self._own  # Without its number.
        self._published_at = -math.inf
        self._allowed_at = -math.inf
        self._is_record_due = bool(settings.plan) or not settings.trains
        self._updated_at = context.now
        self._gives_up_at = math.inf
        self._is_outdated = True
        self._seen_ledger = self._ledger_state

        self._last_call_steps = 0
        self._call_span = 1
        self._calls_at_step = 0
        self._last_result: Result | None = None
        self._final_members: tuple[MemberProgress, ...] = ()  # Once the run is over.

    # Events

    def on_event(self, event: Event, turn: Turn) -> None:
        """Record what this node's trainer does."""
        if isinstance(event, TrainedLocally) and event.strides and self._own.plan:
            self._own = replace(self._own, dropped_steps=event.strides.dropped_steps)
        own = self._own
        match event:
            case ActivityChanged(activity) if self._settings.trains:
                self._own = replace(own, activity=ACTIVITIES.index(activity))
                self._is_record_due |= not self.records_of(self._me)
            case StepsTaken(steps) if not own.is_finished:
                self._own = replace(own, steps=min(steps, STEPS_MAX), call=())
            case TrainedLocally() if own.is_stepping:
                if not self._settings.is_loop:
                    self._own = replace(own, steps=event.steps or own.steps)
                self._is_record_due |= bool(event.codes)
            case MeanCalled():
                self._own = replace(own, call=(self._make_call(event),))
            case Finish(will_resume=False):
                self._own = replace(own, is_finished=True, call=())
        self._update(turn)

    def on_received(self, record: ProgressRecord, turn: Turn) -> None:
        if record.author == self._me:
            self._publish_own(turn, gap=int(self._context.randomness.random() * RESTART_GAP_MAX))
        else:
            self._pacing.observe(self._without_answered_call(record), turn.now)
            self._is_outdated = True

    def forget(self, author: PeerId) -> None:
        super().forget(author)
        self._pacing.members.pop(author, None)
        self._is_outdated = True

    def leave(self, turn: Turn) -> None:
        """Notify the other members that this node stops."""
        if self._model.setup_check is SetupCheck.FAILED:  # None of its steps were published.
            self._own = replace(self._own, steps=0)
        if self.table:
            self._own = replace(self._own, has_left=True, call=())
            self._publish_own(turn)
        super().leave(turn)

    # Time

    @property
    def deadline(self) -> float:
        return min(super().deadline, self._update_at)

    def tick(self, turn: Turn) -> None:
        if turn.now >= self._update_at:
            self._update(turn)
        super().tick(turn)

    @property
    def _update_at(self) -> float:
        if self._is_outdated or self._seen_ledger != self._ledger_state:
            return self._context.now
        start_by = self._start_by if self._start_by > self._updated_at else math.inf
        return min(self._record_at, self._gives_up_at, start_by)

    @property
    def _record_at(self) -> float:
        if self._is_record_due:
            return self._allowed_at
        heartbeat_at = max(self._allowed_at, self._published_at + self._heartbeat_s)
        return heartbeat_at if self._is_planned else math.inf

    @property
    def _is_planned(self) -> bool:
        return bool(self._model.pace.longest_plan)

    @property
    def _ledger_state(self) -> tuple[object, bool, bool]:
        """The shared model matters only to a member that waits for the end."""
        model = self._model
        is_waiting = self._is_planned and not self._own.is_stepping
        shared = (model.ledger, model.statistics) if is_waiting else None
        return shared, model.has_finished, model.is_held

    # Decisions

    def _update(self, turn: Turn) -> None:
        """Apply the rules of `pace` and `mean`, and publish what has changed."""
        pacing = self._pacing
        late_s = turn.now - self._updated_at - self._heartbeat_s
        if self._is_planned and late_s > self._heartbeat_s:
            pacing.on_slept(late_s)
        if self._seen_ledger != self._ledger_state:
            pacing.on_ledger_changed()
        self._updated_at = turn.now
        self._is_outdated = False

        self._copy_result(turn)
        pacing.update(self._own, turn.now)
        self._decide_call(turn)
        self._follow_training()
        pacing.update(self._own, turn.now)
        self._follow_end(turn.now)
        self._set_pace(turn)

        self._seen_ledger = self._ledger_state
        self._gives_up_at = pacing.deadline
        self._is_record_due |= self._has_news()
        if turn.now >= self._record_at:
            self._publish_own(turn)

    def _follow_training(self) -> None:
        """Finish if that is up to the core, and state the ledger once it should be final."""
        own = self._own
        if own.is_frozen:
            return
        is_done = own.steps >= own.plan or self._pacing.has_run_ended
        if own.is_stepping and (self._model.is_held or (is_done and not self._settings.is_loop)):
            own = replace(own, is_finished=True, call=())
        has_published_all = self._model.has_finished or not own.trains
        is_waiting = self._is_planned and has_published_all and not own.is_stepping
        is_final = is_waiting and not self._pacing.is_anyone_stepping
        self._own = replace(own, ledger=self._model.shared_digest if is_final else b"")

    def _follow_end(self, now: float) -> None:
        """Freeze the ledger, and then record who has ended with it."""
        pacing = self._pacing
        if 1 + len(pacing.members) >= self._min_members or not self._own.plan:
            self._start_by = -math.inf
        records = [self._own, *(member.record for member in pacing.members.values())]
        if self._is_settled(now) and any(record.is_finished for record in records):
            self._own = replace(self._own, is_frozen=True)
            pacing.update(self._own, now)
            if not (pacing.awaited or self._final_members):
                self._final_members = self._describe_members()

    def _is_settled(self, now: float) -> bool:
        return bool(self._own.ledger) and not self._pacing.awaited and now >= self._start_by

    def _set_pace(self, turn: Turn) -> None:
        own = self._own
        pacing = self._pacing
        pace = Pace(
            plan=own.plan,
            longest_plan=pacing.longest_plan,
            steps_max=self._steps_max(turn.now),
            partners=tuple(sorted(pacing.partners)) if own.plan else (),
            has_run_ended=own.is_stepping and pacing.has_run_ended,
            is_finishing=own.is_finished,
            is_settled=self._is_settled(turn.now) or bool(self._final_members),
            is_frozen=own.is_frozen,
            is_over=bool(self._final_members),
        )
        if pace != self._announced:
            self._is_outdated = not self._is_planned and bool(pace.longest_plan)
            self._model.pace = self._announced = pace
            turn.add(PaceChanged(pace))

    def _steps_max(self, now: float) -> float:
        own = self._own
        if not own.is_stepping:
            return math.inf
        if own.call or now < self._start_by:
            return own.steps
        steps_max = self._pacing.steps_max
        return steps_max if self._settings.is_loop else min(steps_max, own.plan)

    # The collective

    def _make_call(self, event: MeanCalled) -> Call:
        own = self._own
        if own.steps != self._last_call_steps:
            span_max = math.ceil(LATE_FRACTION * own.plan)
            self._call_span = min(span_max, abs(own.steps - self._last_call_steps))
            self._last_call_steps = own.steps
            self._calls_at_step = 0
        self._calls_at_step += 1
        # Members may have made different calls before they finished.
        ordinal = 0 if own.is_finished else self._calls_at_step
        unique = self._context.randomness.getrandbits(8 * (CALL_ID_BYTES - AUTHOR_TAG_BYTES))
        return Call(
            id=_tag(self._me) + unique.to_bytes(CALL_ID_BYTES - AUTHOR_TAG_BYTES),
            layout=sha256(f"{ordinal} {event.layout}".encode()).digest()[:LAYOUT_BYTES],
            span=self._call_span,
            weight=mean.pack_values([event.weight]),
            values=mean.pack_values(event.values),
        )

    def _copy_result(self, turn: Turn) -> None:
        """Take another caller's result, and withdraw an own result that all have received."""
        records = [each for author in self.table for each in self.records_of(author)]
        for call in self._own.call:
            if (result := mean.find_result(call, records)) is not None:
                self._return(result, turn)
        waiting = {call.id for each in records if each.author != self._me for call in each.call}
        needed = tuple(each for each in self._own.result if waiting.intersection(each.calls))
        self._own = replace(self._own, result=needed)

    def _decide_call(self, turn: Turn) -> None:
        if self._own.call and not self._pacing.awaited:
            result = mean.decide([caller.call[0] for caller in self._pacing.callers()])
            self._own = replace(self._own, result=(result,))
            self._return(result, turn)

    def _return(self, result: Result, turn: Turn) -> None:
        self._own = replace(self._own, call=())
        self._last_result = result
        tags = {call_id[:AUTHOR_TAG_BYTES] for call_id in result.calls}
        unmatched = []
        for peer, member in self._pacing.members.items():
            member.record = self._without_answered_call(member.record)
            is_expected = member.is_in_pace and member.record.is_stepping
            if is_expected and not member.record.is_daemon and _tag(peer) not in tags:
                unmatched.append(display_name(member.record.name, peer))
        non_finite_tags = {call_id[:AUTHOR_TAG_BYTES] for call_id in result.non_finite}
        records = [self._own, *(member.record for member in self._pacing.members.values())]
        non_finite = [
            display_name(record.name, record.author)
            for record in records
            if _tag(record.author) in non_finite_tags
        ]
        returned = MeanReturned(
            values=mean.unpack_values(result.values),
            callers=len(result.calls),
            is_unanimous=result.is_unanimous,
            unmatched=tuple(sorted(unmatched)),
            non_finite=tuple(sorted(non_finite)),
        )
        turn.add(returned)

    def _without_answered_call(self, record: ProgressRecord) -> ProgressRecord:
        """A member states its call until the result has reached it."""
        answered = self._last_result.calls if self._last_result else ()
        is_answered = any(call.id in answered for call in record.call)
        return replace(record, call=()) if is_answered or not record.plan else record

    # This node's record

    def _has_news(self) -> bool:
        own = self._own
        if replace(own, steps=self._published.steps) != self._published:
            return True
        if not own.plan or own.steps == self._published.steps:
            return False
        lead = lead_max(own.position, self._pacing.longest_plan)
        distance = abs(own.position - self._published.position)
        return distance >= lead / RECORDS_PER_LEAD or own.steps >= self._model.pace.steps_max

    def _publish_own(self, turn: Turn, *, gap: int = 0) -> None:
        if previous := self.records_of(self._me):
            number = min(previous[0].number + 1 + gap, VERSION_MAX)
        else:
            number = int(self._context.randomness.random() * FIRST_NUMBER_MAX)
        self.publish(replace(self._own, number=number), turn.now)
        self._published = self._own
        self._published_at = turn.now
        interval_s = (1 + len(self._pacing.members)) / RECORDS_PER_S_MAX
        self._allowed_at = max(self._allowed_at, turn.now - BURST_S) + interval_s
        self._is_record_due = False

    # Status

    def status(self) -> ProgressStatus:
        """Return the members' progress. It no longer changes once the run is over."""
        members = self._final_members or self._describe_members()
        return ProgressStatus(members=members, pace=self._model.pace)

    def _describe_members(self) -> tuple[MemberProgress, ...]:
        others = [author for author in self.table if author != self._me]
        records = [self._own, *(each for author in others for each in self.records_of(author))]
        return tuple(map(self._describe_member, sorted(records, key=lambda each: each.author)))

    def _describe_member(self, record: ProgressRecord) -> MemberProgress:
        member = self._pacing.members.get(record.author)
        is_awaited = member is not None and member in self._pacing.awaited
        is_finished = record.is_finished and record.trains
        return MemberProgress(
            id=peer_text(record.author),
            name=display_name(record.name, record.author),
            activity=Activity.FINISHED if is_finished else ACTIVITIES[record.activity],
            plan=record.plan,
            steps=record.steps,
            dropped_steps=min(record.steps, record.dropped_steps),
            has_left=record.has_left,
            is_absent=member is not None and member.is_absent,
            has_same_ledger=record.is_frozen and record.ledger == self._own.ledger,
            is_stepping=record.is_stepping,
            is_daemon=record.is_daemon,
            is_private=record.is_private,
            awaited_until=self._pacing.gives_up_at(member) if member and is_awaited else None,
        )


def _tag(peer: PeerId) -> bytes:
    return peer[:AUTHOR_TAG_BYTES]
