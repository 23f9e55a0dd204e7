"""Publish this node's progress, collect that of the others, and act on it.

The ledger's mode and this one meet in the core's `ModelState`. That mode writes how far training
is, and this one writes the `Pace`. In an open-ended run, a record is published only when a member's
activity changes or its steps have grown by half, until the swarm's creator ends the run. All then
finish as in a planned run. Without a ledger, the learning mode says when its model is ready for the
end.

A run has one kind, and the record of a member that needs the other kind never counts. A member that
only evaluates takes the kind from the first that trains, unless that could be any stranger.
"""

import math
from dataclasses import dataclass, replace
from functools import partial
from typing import ClassVar

from p2pnode.protocols.api.effects import PaceChanged, ReportKind
from p2pnode.protocols.api.events import (
    Activity,
    ActivityChanged,
    BulkAllowed,
    DigestStated,
    EndRun,
    Event,
    Finish,
    GradientComputed,
    LoopAdvanced,
    MeanCalled,
    ModelTrained,
    Proceed,
    StepsTaken,
)
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.model_state import OPEN_ENDED, Pace, SetupCheck
from p2pnode.protocols.api.phases import Condition, EndReason, Phase, find_transition
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.records.store import (
    NAME_BYTES_MAX,
    VERSION_MAX,
    RecordStore,
    RecordType,
    tag_of,
)
from p2pnode.protocols.rounds.planned.attendance import EVALUATOR_PATIENCE_S, Attendance, Member
from p2pnode.protocols.rounds.planned.collective import Collective
from p2pnode.protocols.rounds.planned.gradients import GradientExchange, GradientPart
from p2pnode.protocols.rounds.planned.mean import CallLog
from p2pnode.protocols.rounds.planned.pace import Pacing, lead_max
from p2pnode.protocols.rounds.planned.progress import (
    ACTIVITIES,
    COPY_MS_MAX,
    POSITION_UNITS,
    START_MAX,
    ProgressRecord,
    convert_steps,
)
from p2pnode.protocols.rounds.planned.routes import choose_routes
from p2pnode.protocols.rounds.planned.saved import SavedProgress, decode_progress, encode_progress
from p2pnode.protocols.rounds.planned.status import MemberProgress, ProgressStatus, Wait
from p2pnode.protocols.wire.fields import RecordDecoder
from p2pnode.protocols.wire.identity import PeerId, display_name, peer_text
from p2pnode.protocols.wire.limits import NEIGHBORS_MAX, PATIENCE_S, STEPS_MAX
from p2pnode.protocols.wire.messages import (
    RECORD_AGE_S_MAX,
    Message,
    Ping,
    Pong,
    RecordKind,
    RunKind,
    truncate_text,
)

# A start's first record has a random number below this. Peers then notice that it differs from the
# last record of an earlier start, and return that record if its number is higher. After an update,
# numbers are above this, so a restart always learns how many steps it has published.
FIRST_NUMBER_MAX = 1 << 24
# A returned record may not be that run's last. A random gap avoids the number of a later record.
RESTART_GAP_MAX = 1 << 12
# Records of all members together. Progress reports can't delay the calls, for which scripts wait.
# Checking both takes three eighths of a link's `frames_per_s_max`.
REPORTS_PER_S_MAX = 50.0
CALLS_PER_S_MAX = 100.0
CALL_BYTES = 1024  # A call or a result counts once more for this many bytes of values.
BURST_S = 0.5  # Unused time counts toward later records, so that a series of calls is not delayed.
RECORDS_PER_LEAD = 4  # So that nobody waits only because a record is stale.
HEARTBEATS_PER_PATIENCE = 5
HEARTBEAT_S_MIN = 0.4
HEARTBEAT_S_MAX = 10.0
LIFETIME_S = 1e10  # Records never expire, but only with a lifetime do they state their age.
RECEIPT_TOKEN = (1 << 32) - 1  # Of the ping that follows a frozen record.
STEPS_GROWTH = 1.5  # In an open-ended run, so that a member that dies gets most of its credit.
LATECOMER_WAIT_S = 30.0  # After the restart of a finished run, for members that missed its end.
RECONNECT_WAIT_S = 10.0  # At the end, if a link has broken before any peer knew of that.

PROGRESS = RecordType(
    kind=RecordKind.PROGRESS,
    decoder=RecordDecoder(ProgressRecord),
    capacity=lambda limits: limits.members_max - 1,
    per_answer=32,
    is_flooded=True,
    lifetime_s=lambda record: LIFETIME_S,
)


@dataclass(frozen=True, slots=True)
class ProgressSettings:
    """This node's part in the run.

    Attributes:
        name: An overlong name is truncated.
        kind: The run's kind. By default, it follows from `plan` and `trains`.
        plan: Its number of steps in the whole run, or 0 if it has no plan.
        patience_s: See `attendance`, also for `min_members`.
        trains: False if it publishes no updates.
        is_loop: True if the user's loop takes the steps. It posts `LoopAdvanced` and `Finish`, and
            may exceed its plan. Otherwise the core ends the training.
        is_successor: See `ProgressRecord`.
        gradient_bytes: The size of its gradients, or 0 unless its user has asked to share them.
        has_ledger: False in a mode that exchanges models.
        keeps_pace: Whether members wait for each other while they train, as in `sparse` mode.
    """

    mode: ClassVar[str] = "progress"

    name: str = ""
    kind: RunKind = RunKind.UNKNOWN
    plan: int = 0
    patience_s: float = PATIENCE_S
    min_members: int = 1
    trains: bool = True
    is_loop: bool = False
    is_successor: bool = False
    gradient_bytes: int = 0
    has_ledger: bool = True
    keeps_pace: bool = True


def _number_after_update(number: int, record: ProgressRecord) -> int:
    """Return the number for a record of a member that has published an update since its start.

    Without a plan, a member may train before it meets a peer. Its numbers therefore grow with its
    steps, so that an earlier start's record with more steps is returned instead of replaced.
    """
    if record.plan:
        return number if number >= FIRST_NUMBER_MAX else number + FIRST_NUMBER_MAX
    lowest = int(FIRST_NUMBER_MAX * math.log2(2 + record.steps))
    return number if number >= lowest else lowest + number % RESTART_GAP_MAX


class _Allowance:
    """Spaces a member's records, so that all members together keep to `per_s`."""

    def __init__(self, per_s: float) -> None:
        self.next_at = -math.inf
        self._per_s = per_s

    def spend(self, records: int, now: float) -> None:
        self.next_at = max(self.next_at, now - BURST_S) + records / self._per_s


class ProgressMode(RecordStore[ProgressRecord]):
    """Keeps the members of a planned run together."""

    messages: frozenset[type] = RecordStore.messages | {Pong, GradientPart}
    self_limited: frozenset[type] = frozenset({GradientPart})  # See `GradientExchange.on_part`.
    events: frozenset[type] = frozenset(
        {
            ActivityChanged,
            LoopAdvanced,
            StepsTaken,
            ModelTrained,
            MeanCalled,
            DigestStated,
            GradientComputed,
            BulkAllowed,  # A data cap ends the sharing of gradients.
            Finish,
            Proceed,
            EndRun,
        }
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
            is_successor=settings.is_successor,
            start=context.start % START_MAX,
        )
        self._kind = settings.kind or self._own.kind
        if context.members.is_open:
            self._kind = self._kind or RunKind.OPEN_ENDED
        self._misfits: set[PeerId] = set()  # The members of the other kind that were reported.
        min_members = settings.min_members if settings.plan else 1
        self._attendance = Attendance(min_members, settings.patience_s)
        self._ending_since = math.inf  # When the creator's end of an open-ended run has arrived.
        self._trained_steps = 0  # Of the latest round, which can overtake `LoopAdvanced`.
        self._first_steps = self._own.steps  # Those of its checkpoint.
        self._forgotten_steps = 0  # Of earlier starts in an open-ended run, beyond that checkpoint.
        self._late_steps = 0  # Of a script that goes on after its node has stopped training.
        self._phase = Phase.TRAINING
        self._final_ledger = b""  # If it has been frozen before this start.
        self._final_members: tuple[MemberProgress, ...] = ()  # Once the run is over.
        self._receipts: set[PeerId] = set()  # The peers that have received its frozen record.
        self._receipts_until = math.inf
        self._reconnects_until = -math.inf
        saved = decode_progress(context.saved.progress, context.scope, context.limits)
        for record in saved.records:
            self._restore(record)
        self._gradients = GradientExchange(settings.gradient_bytes, context)
        self._pacing = Pacing(
            self._own,
            self._attendance,
            self._gradients,
            self._model,
            has_ledger=settings.has_ledger,
            keeps_pace=settings.keeps_pace,
        )
        heartbeat_s = settings.patience_s / HEARTBEATS_PER_PATIENCE
        self._heartbeat_s = min(HEARTBEAT_S_MAX, max(HEARTBEAT_S_MIN, heartbeat_s))

        if self._own.plan or self._is_ending:  # The ledger's mode runs first.
            self._model.pace = Pace(
                kind=self._kind,
                plan=self._own.plan,
                longest_plan=self._own.plan,
                members=self._attendance.quorum,
                steps_max=0,
                end_reason=self._own.end_reason,
                has_end=True,
            )
        self._announced = OPEN_ENDED

        self._has_published = False  # An update, since this start.
        self._published = self._own  # Without its number.
        self._published_at = -math.inf
        self._reports = _Allowance(REPORTS_PER_S_MAX)
        self._calls = _Allowance(CALLS_PER_S_MAX)
        self._is_record_due = bool(settings.plan) or not settings.trains
        self._updated_at = context.now
        self._gives_up_at = math.inf
        self._is_outdated = True
        self._seen_ledger = self._ledger_state

        calls = CallLog(saved.results)
        self._collective = Collective(calls, self._attendance, self._pacing, context)
        self.restore(replace(signed, age_s=RECORD_AGE_S_MAX) for signed in saved.witnesses)

    def _restore(self, record: ProgressRecord) -> None:
        now = self._context.now
        if record.ends_run and record.author == self._context.members.creator:
            self._ending_since = now
        if record.author != self._me:
            self._attendance.remember(record, now)
            if record.author not in self._context.members:
                self._attendance.ban(record.author)
        elif record.is_frozen:  # It only passes on the final model.
            self._final_ledger = record.ledger
            self._own = replace(
                record, is_frozen=False, has_left=False, end_reason=EndReason.MISSED
            )
        else:
            self._own = replace(self._own, run_position_units=record.run_position_units)
            self._continue_from(record)

    def _continue_from(self, earlier: ProgressRecord) -> None:
        """Keep what an own record from before a restart knows better."""
        own = self._own
        convert = partial(convert_steps, old_plan=earlier.plan, plan=own.plan)
        self._own = replace(
            own,
            published_steps=max(own.published_steps, convert(earlier.published_steps)),
            missed_steps=max(own.missed_steps, convert(earlier.missed_steps)),
            releases=own.releases or earlier.releases,
            waives_newcomers=own.waives_newcomers or earlier.waives_newcomers,
            ends_run=own.ends_run or earlier.ends_run,
        )
        # A plan's steps are repeated, and a script continues at the steps that it has published.
        counts_on = own.is_daemon and not (own.plan or self._final_ledger)
        if counts_on:
            self._forgotten_steps = max(self._forgotten_steps, earlier.steps - self._first_steps)

    @property
    def _stated(self) -> ProgressRecord:
        """This member's record, with the steps of all its starts."""
        return replace(self._own, steps=min(STEPS_MAX, self._own.steps + self._forgotten_steps))

    def save(self, state: SavedState, now: float) -> SavedState:
        others = (slots[b""] for author, slots in self.table.items() if author != self._me)
        witnesses = tuple(
            each.wire.signed
            for each in others
            if each.record.is_frozen or not (each.record.plan or self._own.plan)
        )
        if not (self._has_end or witnesses):
            return state
        saved = SavedProgress(
            records=(self._stated, *self._attendance.records) if self._has_end else (),
            results=tuple(self._collective.log.past),
            witnesses=witnesses,
        )
        return replace(state, progress=encode_progress(saved, self._context.scope))

    # Events

    def on_event(self, event: Event, turn: Turn) -> None:
        """Record what this node's trainer does, or what a person has decided."""
        own = self._own
        if isinstance(event, LoopAdvanced | MeanCalled | DigestStated | Finish):
            self._gradients.cancel()
        match event:
            case ActivityChanged(activity) if self._settings.trains:
                self._own = replace(own, activity=ACTIVITIES.index(activity))
                self._is_record_due |= not self.records_of(self._me)
            case LoopAdvanced(steps, published_steps) if not own.is_finished:
                steps = max(steps, self._trained_steps)
                self._own = replace(own, steps=min(steps, STEPS_MAX), call=(), question=())
                self._follow_published(steps, published_steps)
            case LoopAdvanced(steps):
                self._late_steps = min(steps, STEPS_MAX)
            case StepsTaken() if not own.is_frozen:
                self._on_trained(event)
            case ModelTrained(steps=steps) if not own.is_frozen:
                self._count_open_steps(own.steps + steps, is_published=steps > 0)
            case MeanCalled() | DigestStated() if own.end_reason is EndReason.MISSED:
                self._collective.recall(own, event, self._late_steps, turn)
            case MeanCalled() | DigestStated():
                self._own = self._collective.begin(own, event, turn)
            case GradientComputed():
                self._gradients.on_computed(event)
            case Finish(will_resume=False):
                reason = own.end_reason or EndReason.DONE
                self._own = replace(own, end_reason=reason, call=(), question=())
            case Proceed():
                self._proceed()
            case EndRun():
                self._own = replace(own, ends_run=True)
        self._update(turn)

    def _on_trained(self, result: StepsTaken) -> None:
        own = self._own
        self._trained_steps = result.steps or self._trained_steps
        if not (own.plan or self._has_end):
            self._count_open_steps(result.steps, is_published=bool(result.codes))
            return
        if result.strides:
            own = replace(own, dropped_steps=result.strides.dropped_steps)
        if not (self._settings.is_loop or own.end_reason is EndReason.MISSED):
            own = replace(own, steps=result.steps or own.steps)
        elif own.is_stepping:
            own = replace(own, steps=max(own.steps, result.steps))
        self._own = own
        self._follow_published(result.steps, result.published_steps)
        if result.codes:
            self._attendance.on_published()
            self._has_published = True
            self._is_record_due |= own.is_stepping and self._settings.keeps_pace
            self._route_next_fragment()

    def _count_open_steps(self, steps: int, *, is_published: bool) -> None:
        self._own = replace(self._own, steps=min(STEPS_MAX, max(self._own.steps, steps)))
        if is_published:
            has_grown = steps >= STEPS_GROWTH * self._published.steps
            self._is_record_due |= has_grown or not self._has_published
            self._has_published = True

    def _route_next_fragment(self) -> None:
        online = [each.record for each in self._attendance.expected if not each.is_offline]
        records = [*self.records_of(self._me), *online]
        is_small = self._context.limits.is_mesh(self._model.pace.members)
        self._model.routes = choose_routes(records if is_small else ()).get(self._me, {})

    def _follow_published(self, steps: int, published_steps: int) -> None:
        own = self._own
        if not own.plan:
            return
        published = min(
            STEPS_MAX, max(own.published_steps, published_steps if own.trains else steps)
        )
        missed = max(0, min(steps, self._pacing.first_step) - published)
        self._own = replace(
            own, published_steps=published + missed, missed_steps=own.missed_steps + missed
        )

    def _proceed(self) -> None:
        own = self._own
        pacing = self._pacing
        self._own = replace(
            own,
            releases=tuple(self._attendance.releasing(own, pacing.awaited, pacing.position)),
            waives_newcomers=own.waives_newcomers or self._attendance.lacks_newcomers,
        )

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        match message:
            case GradientPart() if self._settings.gradient_bytes:
                self._is_outdated |= self._gradients.on_part(link, message, turn.now)
            case GradientPart():
                link.charge(turn.now, self._context.limits)
            case Pong(token):
                if token == RECEIPT_TOKEN and self._phase is Phase.FROZEN:
                    self._receipts.add(link.peer)
                    self._is_outdated = True
            case _:
                super().on_message(link, message, turn)

    def peer_active(self, link: Link, turn: Turn) -> None:
        super().peer_active(link, turn)
        self._is_record_due |= self._phase is Phase.FROZEN
        self._is_outdated |= self._depends_on_links

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        super().peer_lost(peer, turn)
        self._gradients.on_peer_lost(peer)
        if (member := self._attendance.members.get(peer)) and not member.record.has_left:
            self._reconnects_until = turn.now + RECONNECT_WAIT_S
        self._is_outdated |= self._depends_on_links

    @property
    def _depends_on_links(self) -> bool:
        return self._phase is Phase.FROZEN or self._settings.gradient_bytes > 0

    def on_received(self, record: ProgressRecord, turn: Turn) -> None:
        if record.author == self._me:
            if not self._own.is_frozen:
                self._continue_from(record)
            self._publish_own(turn, gap=int(self._context.randomness.random() * RESTART_GAP_MAX))
        else:
            self._compare_kinds(record, turn)
            self._observe(record, turn.now)
            self._set_satisfied(record.author, ACTIVITIES[record.activity] is not Activity.TRAINING)
        self._is_outdated = True

    def _set_satisfied(self, peer: PeerId, is_satisfied: bool) -> None:
        if is_satisfied != (peer in self._model.satisfied):
            self._model.satisfied ^= {peer}

    def _compare_kinds(self, record: ProgressRecord, turn: Turn) -> None:
        """A start refuses the other kind, but daemons that begin apart may meet in one run."""
        if self._kind is RunKind.UNKNOWN and record.kind is not RunKind.UNKNOWN:
            self._kind = record.kind
            self._observe_all(turn.now)
        elif record.kind.excludes(self._kind) and record.author not in self._misfits:
            self._misfits.add(record.author)
            text = "has a plan in an open-ended run" if record.plan else "lacks a plan in this run"
            turn.report(ReportKind.OTHER_KIND, record.author, text)

    def _observe(self, record: ProgressRecord, now: float) -> None:
        is_planned = self._kind is RunKind.PLANNED
        if record.kind.excludes(self._kind) or not (is_planned or self._is_ending):
            return
        made_at = self.table[record.author][record.slot].since
        if not (is_planned or record.is_finished):  # Its author has had no heartbeat yet.
            made_at = now
        record = self._collective.without_answered_call(record)
        self._attendance.observe(record, now, made_at=made_at)

    def _observe_all(self, now: float) -> None:
        for record in self._received_records:
            self._observe(record, now)

    def forget(self, author: PeerId) -> None:
        super().forget(author)
        self._attendance.forget(author)
        self._misfits.discard(author)
        self._set_satisfied(author, False)
        self._is_outdated = True

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        self._attendance.ban(peer)
        super().exclude(peer, turn)

    def leave(self, turn: Turn) -> None:
        """Notify the other members that this node stops."""
        if self._model.setup_check is SetupCheck.FAILED:  # None of its steps were published.
            self._own = self._with_sharing(replace(self._own, steps=0))
        if self.table:
            self._own = replace(self._own, has_left=True, call=(), question=())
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
        if self._is_outdated or self._seen_ledger != self._ledger_state or self._has_arrivals:
            return self._context.now
        ends = [self._ending_since + wait_s for wait_s in (EVALUATOR_PATIENCE_S, LATECOMER_WAIT_S)]
        if self._phase is Phase.FROZEN:
            ends.append(self._reconnects_until)
        settles_at = min((end for end in ends if end > self._updated_at), default=math.inf)
        return min(self._record_at, self._gives_up_at, settles_at)

    @property
    def _has_arrivals(self) -> bool:
        logs = self._model.logs
        members = self._attendance.members.values()
        return logs is not None and any(member.transit.has_news(logs) for member in members)

    @property
    def _record_at(self) -> float:
        if self._is_record_due:
            is_urgent = self._collective.is_urgent(self._own, self._published)
            return (self._calls if is_urgent else self._reports).next_at
        heartbeat_at = max(self._reports.next_at, self._published_at + self._heartbeat_s)
        return heartbeat_at if self._has_end else math.inf

    @property
    def _has_end(self) -> bool:
        return self._model.pace.has_end

    @property
    def _is_ending(self) -> bool:
        return self._ending_since < math.inf

    @property
    def _ledger_state(self) -> tuple[object, bool, bool]:
        """The shared model matters only to a member that waits for the end."""
        model = self._model
        is_waiting = self._has_end and not self._own.is_stepping
        shared = (model.end_digest, model.refit_digest, model.statistics) if is_waiting else None
        return shared, model.has_finished, model.has_spent_budget

    # Decisions

    def _update(self, turn: Turn) -> None:
        """Take in what has happened, act on it, and announce the result.

        Each stage needs the one before it. A member that has missed the end must not decide a
        call, and the phase depends on who is awaited once the calls are answered.
        """
        self._take_stock(turn)
        self._revise(self._with_end_reason(self._own), turn.now)
        self._serve_calls(turn)
        self._serve_gradients(turn)
        self._advance_phase(turn.now)
        self._announce(turn)

    def _take_stock(self, turn: Turn) -> None:
        """Find out who is awaited, after the time and the updates since last time."""
        late_s = turn.now - self._updated_at - self._heartbeat_s
        if self._has_end and late_s > self._heartbeat_s:
            self._attendance.on_slept(late_s)
        if self._seen_ledger != self._ledger_state:
            self._attendance.on_ledger_changed()
        self._updated_at = turn.now
        self._is_outdated = False

        self._follow_creator(turn.now)
        self._follow_logs(turn.now)
        self._update_pacing(turn.now)

    def _revise(self, own: ProgressRecord, now: float) -> None:
        """Change this member's record, on which the pacing depends."""
        if own is not self._own:
            self._own = own
            self._update_pacing(now)

    def _update_pacing(self, now: float) -> None:
        pacing = self._pacing
        context = self._context
        pacing.update(
            self._own,
            now,
            creator=context.members.creator,
            linked=context.active,
            is_publishing=self._is_publishing,
        )
        units = math.ceil(pacing.known_position * POSITION_UNITS)
        if units != self._own.run_position_units:
            self._own = replace(self._own, run_position_units=units)

    def _follow_logs(self, now: float) -> None:
        if (logs := self._model.logs) is None:
            return
        self._attendance.follow_logs(logs, now)
        if self._own.is_stepping:
            self._own = replace(
                self._own,
                log=logs.own_log.removeprefix(self._me),
                entries=logs.count(logs.own_log),
                awaits_updates=any(each.transit.is_awaited for each in self._attendance.expected),
            )

    def _follow_creator(self, now: float) -> None:
        """Begin to track the members of an open-ended run, once the creator has ended it."""
        creator = self._context.members.creator
        if creator is None or self._kind is RunKind.PLANNED:
            return
        records = [self._own] if creator == self._me else self.records_of(creator)
        if not self._is_ending and any(record.ends_run for record in records):
            self._ending_since = now
            self._kind = RunKind.OPEN_ENDED
            self._observe_all(now)

    def _with_end_reason(self, own: ProgressRecord) -> ProgressRecord:
        """The node stops training without its script, so that it gets the final model in time."""
        if self._is_ending and own.trains and not own.is_finished:
            steps = max(own.steps, self._trained_steps)
            return replace(own, end_reason=EndReason.CREATOR, steps=steps)
        if not own.is_stepping:
            return own
        if self._pacing.has_missed_end:
            return replace(own, end_reason=EndReason.MISSED, steps=own.published_steps)
        if self._model.has_spent_budget:
            return replace(own, end_reason=EndReason.BUDGET_SPENT, call=())
        is_cut_short = self._model.has_finished and not self._settings.has_ledger
        if own.is_daemon and (own.steps >= own.plan or is_cut_short):
            return replace(own, end_reason=EndReason.DONE)
        return own

    def _serve_calls(self, turn: Turn) -> None:
        """A question comes first, because it may turn into a call."""
        received = self._received_records
        self._revise(self._collective.ask(self._own, received, turn), turn.now)
        self._revise(self._collective.copy_result(self._own, received, turn), turn.now)
        self._revise(self._collective.answer(self._own, turn), turn.now)

    def _serve_gradients(self, turn: Turn) -> None:
        if self._settings.gradient_bytes:
            self._own = self._with_sharing(self._own)
            expected = self._attendance.expected
            self._gradients.update(self._own, expected, turn, first_step=self._pacing.first_step)

    def _with_sharing(self, own: ProgressRecord) -> ProgressRecord:
        has_stopped = not self._context.server.bulk or self._model.setup_check is SetupCheck.FAILED
        return replace(own, has_stopped_sharing=has_stopped and self._settings.gradient_bytes > 0)

    # The phase

    def _advance_phase(self, now: float) -> None:
        self._state_phase(now)
        while transition := find_transition(self._phase, partial(self._holds, now=now)):
            self._phase = transition.target
            self._state_phase(now)
            if self._phase is Phase.OVER:
                self._final_members = self._describe_members()

    def _state_phase(self, now: float) -> None:
        """Put into the record what the others must know of the phase."""
        if not self._own.is_frozen:
            states_ledger = self._phase in (Phase.AGREEING, Phase.DESERTED, Phase.FROZEN)
            self._own = replace(
                self._own,
                ledger=self._shared_digest if states_ledger else b"",
                is_frozen=self._phase is Phase.FROZEN,
            )
        self._update_pacing(now)

    def _holds(self, condition: Condition, *, now: float) -> bool:
        own = self._own
        match condition:
            case Condition.NO_STEPS_LEFT:
                return own.is_finished or not (own.trains or own.plan)
            case Condition.PAST_THE_END:
                return self._pacing.has_overrun
            case Condition.RESTORED:
                return self._is_restored
            case Condition.ALL_HAVE_STOPPED:
                return self._have_all_stopped
            case Condition.REOPENED:
                return self._is_restored or not self._have_all_stopped
            case Condition.AGREED:
                return self._is_settled(now) and self._has_anyone_finished
            case Condition.NOBODY_LEFT:
                return self._is_settled(now) and not self._has_anyone_finished
            case Condition.SOMEBODY_BACK:
                return not self._holds(Condition.NOBODY_LEFT, now=now)
            case Condition.CONFIRMED:
                return self._is_end_confirmed(now)

    def _is_end_confirmed(self, now: float) -> bool:
        """Return True if no other member needs this one any longer to end the run."""
        if self._pacing.awaited or self._awaits_latecomer(now) or self._model.sends_final_model:
            return False
        if now >= self._receipts_until:
            return True  # A peer that never acknowledges must not keep this member from leaving.
        if not self._receipts and now < self._reconnects_until:
            return False  # It is cut off. If it left now, nobody would learn that it has agreed.
        return not self._lacking_receipts

    def _awaits_latecomer(self, now: float) -> bool:
        """A member that is started again after an open-ended run passes its end on."""
        if not (self._is_ending and self._final_ledger):
            return False
        finished = {record.author for record in self._received_records if record.is_frozen}
        missing = {record.author for record in self._received_records} - finished
        if missing and now < self._ending_since + LATECOMER_WAIT_S:
            return True
        return not finished.issuperset(self._context.active)

    @property
    def _lacking_receipts(self) -> list[PeerId]:
        """A member that left before a slow link has carried its record would be waited for."""
        return [peer for peer in self._context.active if peer not in self._receipts]

    @property
    def _is_restored(self) -> bool:
        return bool(self._final_ledger) and self._final_ledger == self._shared_digest

    @property
    def _shared_digest(self) -> bytes:
        """Without a ledger, a member that has ended the run starts from its final model."""
        is_final = bool(self._final_ledger) and not self._settings.has_ledger
        return self._final_ledger if is_final else self._model.shared_digest

    @property
    def _is_publishing(self) -> bool:
        return self._own.trains and self._settings.has_ledger and not self._model.has_finished

    @property
    def _have_all_stopped(self) -> bool:
        if not self._has_end or self._is_publishing:
            return False
        return self._model.may_end and not self._pacing.is_anyone_stepping

    @property
    def _has_anyone_finished(self) -> bool:
        return any(record.is_finished for record in (self._own, *self._attendance.records))

    def _is_settled(self, now: float) -> bool:
        """In an open-ended run, members become known only by their answer to its end."""
        is_early = self._is_ending and now < self._ending_since + EVALUATOR_PATIENCE_S
        lacks_answer = any(peer not in self._attendance.members for peer in self._context.active)
        return self._pacing.may_freeze and not (is_early and lacks_answer)

    # What the trainer and the other members learn

    def _announce(self, turn: Turn) -> None:
        self._set_pace(turn)
        self._seen_ledger = self._ledger_state
        self._gives_up_at = self._attendance.deadline
        self._is_record_due |= self._has_news()
        if turn.now >= self._record_at:
            self._publish_own(turn)

    def _set_pace(self, turn: Turn) -> None:
        own = self._own
        pacing = self._pacing
        has_end = bool(pacing.longest_plan) or self._is_ending
        pace = Pace(
            kind=self._kind,
            phase=self._phase,
            end_reason=own.end_reason,
            plan=own.plan,
            longest_plan=pacing.longest_plan,
            members=self._count_members() if pacing.longest_plan else 0,
            trainers=self._count_trainers() if has_end else 0,
            steps_max=self._steps_max,
            first_step=pacing.first_step,
            resume_step=pacing.resume_step,
            partners=tuple(sorted(pacing.partners)) if own.plan else (),
            absent=tuple(sorted(pacing.absent)) if own.plan else (),
            final_sources=tuple(member.record.author for member in pacing.final_sources),
            has_quorum=self._attendance.has_quorum,
            has_end=has_end,
            have_all_stopped=has_end and not (own.is_stepping or pacing.is_anyone_stepping),
            needs_all_links=own.is_stepping and self._settings.gradient_bytes > 0,
        )
        if pace != self._announced:
            self._is_outdated |= pace.has_end and not self._has_end
            self._model.pace = self._announced = pace
            turn.add(PaceChanged(pace))

    def _count_members(self) -> int:
        members = max(self._attendance.quorum, 1 + len(self._attendance.expected))
        if self._settings.gradient_bytes:  # A member too many must not end the others' links.
            return min(members, self._context.limits.peers_max + 1)
        return members

    def _count_trainers(self) -> int:
        if self._settings.has_ledger:
            return 0
        return self._own.trains + sum(each.record.trains for each in self._attendance.expected)

    @property
    def _steps_max(self) -> float:
        own = self._own
        if not own.is_stepping:
            return math.inf
        if own.call or own.question:
            return own.steps
        steps_max = self._pacing.steps_max
        return steps_max if self._settings.is_loop else min(steps_max, own.plan)

    def _has_news(self) -> bool:
        """The position and missed steps can wait for the next record, which an update causes."""
        own = self._own
        published = self._published
        without_progress = replace(
            own,
            steps=published.steps,
            published_steps=published.published_steps,
            missed_steps=published.missed_steps,
            run_position_units=published.run_position_units,
            awaits_updates=published.awaits_updates,
        )
        if without_progress != published:
            return True
        if not (own.plan and self._settings.keeps_pace) or own.steps == self._published.steps:
            return False
        lead = lead_max(own.position, self._pacing.longest_plan)
        distance = abs(own.position - self._published.position)
        return distance >= lead / RECORDS_PER_LEAD or own.steps >= self._model.pace.steps_max

    def _publish_own(self, turn: Turn, *, gap: int = 0) -> None:
        if previous := self.records_of(self._me):
            number = min(previous[0].number + 1 + gap, VERSION_MAX)
        else:
            number = int(self._context.randomness.random() * FIRST_NUMBER_MAX)
        own = self._own
        stated = self._stated
        if self._has_published:
            number = _number_after_update(number, stated)
        neighbors = tuple(sorted(map(tag_of, self._context.active)))[:NEIGHBORS_MAX]
        copy_ms = min(COPY_MS_MAX, math.ceil(1000 * self._model.copy_s))
        record = replace(stated, number=number, neighbors=neighbors, copy_ms=copy_ms)
        self.publish(record, turn.now)
        members = 1 + len(self._attendance.members)
        if self._collective.is_urgent(own, self._published):
            size = sum(len(call.values) for call in own.call)
            size += sum(len(result.values) for result in own.result)
            self._calls.spend(members * (1 + size // CALL_BYTES), turn.now)
            self.push(turn)
        else:
            self._reports.spend(members, turn.now)
        if self._phase is Phase.FROZEN and not own.has_left:
            self._request_receipts(turn)
        self._published = own
        self._published_at = turn.now
        self._is_record_due = False

    def _request_receipts(self, turn: Turn) -> None:
        self._receipts_until = min(self._receipts_until, turn.now + self._settings.patience_s)
        self.push(turn)
        for peer in self._lacking_receipts:
            turn.send(peer, Ping(RECEIPT_TOKEN))

    # The other members' records

    def has_reached(self, record: ProgressRecord, peer: PeerId) -> bool:
        return record.author != self._me and tag_of(peer) in record.neighbors

    @property
    def _received_records(self) -> list[ProgressRecord]:
        others = (author for author in self.table if author != self._me)
        return [record for author in others for record in self.records_of(author)]

    # Status

    def status(self) -> ProgressStatus:
        """Return the members' progress. It no longer changes once the run is over."""
        return ProgressStatus(
            members=self._final_members or self._describe_members(),
            pace=self._model.pace,
            quorum=self._attendance.quorum,
            present=self._attendance.present,
            is_ending=self._is_ending,
            ends_run=self._own.ends_run,
            gradients=self._gradients.status(),
        )

    def _describe_members(self) -> tuple[MemberProgress, ...]:
        records = [self._stated, *self._received_records, *self._attendance.records]
        latest = {record.author: record for record in records}
        return tuple(self._describe_member(latest[author]) for author in sorted(latest))

    def _describe_member(self, record: ProgressRecord) -> MemberProgress:
        member = self._attendance.members.get(record.author)
        is_awaited = member is not None and member in self._pacing.awaited
        is_given_up = member is not None and member.is_absent and not is_awaited
        steps = self._steps_that_count(record, is_given_up=is_given_up)
        is_finished = record.is_finished and record.trains
        fits_ledger = record.ledger == self._own.ledger or not self._settings.has_ledger
        return MemberProgress(
            id=peer_text(record.author),
            name=display_name(record.name, record.author),
            activity=Activity.FINISHED if is_finished else ACTIVITIES[record.activity],
            plan=record.plan,
            steps=record.steps,
            published_steps=record.published_steps,
            counted_steps=max(0, steps - record.missed_steps - record.dropped_steps),
            dropped_steps=min(steps, record.dropped_steps),
            missed_steps=record.missed_steps,
            has_left=record.has_left,
            is_absent=is_given_up and self._attendance.has_quorum,
            may_be_replaced=member is not None and self._attendance.may_be_replaced(member),
            has_same_ledger=record.is_frozen and fits_ledger,
            is_stepping=record.is_stepping,
            makes_calls=record.makes_calls,
            is_private=record.is_private,
            wait=self._describe_wait(member) if member and is_awaited else None,
        )

    def _steps_that_count(self, record: ProgressRecord, *, is_given_up: bool) -> int:
        is_lost = is_given_up or record.author in self._attendance.banned
        if is_lost and record.is_stepping and self._settings.has_ledger:
            return record.published_steps  # Its later steps will never arrive.
        return max(record.published_steps, record.steps)

    def _describe_wait(self, member: Member) -> Wait:
        record = member.record
        return Wait(
            until=self._attendance.gives_up_at(member),
            silent_since=member.heard_at if member.is_offline else None,
            is_heard=member.is_heard,
            stepped_at=member.stepped_at,
            first_step=record.first_step(self._pacing.position),
            restarts=member.restarts,
            is_released=member.is_released,
            is_in_transit=self._pacing.awaits_update_of(member)
            or self._gradients.is_arriving(member)
            or (record.is_stepping and record.awaits_updates),
            is_linked=record.author in self._context.active,
        )
