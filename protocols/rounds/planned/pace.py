"""Decide for whom a member of a planned run waits, while it trains and at the end.

* A member takes no step while it leads another by more than a small part of its plan. The lead
  shrinks toward the end, so that all members are in their last round when the first finishes.
  It also waits for the others' updates; see `transit`, and `gradients` if it shares those.
* The run's *position* is the published fraction of the slowest member that is waited for. It never
  falls. A member's steps before that position, or before its last update, are discarded. It still
  runs those steps to catch up, and needs no quorum for them. The others wait for it.
* A member that has finished, or does not train, waits until all have finished with one ledger.
  It then *freezes* that ledger. Its run is over once the others have frozen it too, or have given
  it up, as they do if an absent member returns just then. If most members have frozen another
  ledger, it adopts that. In an open-ended run, the ledger that the creator has frozen decides.

`attendance` decides who is waited for. The position can pass a member only while it is away. So a
member accepts that the run has moved past it only if most of the members that it hears say so, and
it had lost contact with them. A false claim thus costs a connected member only time.

Only `sparse` mode keeps pace. In the other modes, only the quorum holds up a step. Without a
ledger, a member adopts a frozen model only if its own is not ready for the end yet.
"""

import math
from collections.abc import Container, Sequence
from statistics import median_low, mode

from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.records.store import tag_of
from p2pnode.protocols.rounds.planned.attendance import Attendance, Member
from p2pnode.protocols.rounds.planned.gradients import GradientExchange
from p2pnode.protocols.rounds.planned.mean import is_match, may_still_call
from p2pnode.protocols.rounds.planned.progress import EPSILON, ProgressRecord
from p2pnode.protocols.sparse.sync_interval import count_fragments, last_round_fraction
from p2pnode.protocols.wire.identity import PeerId

# The fraction of its plan by which a member may lead another. A larger one would suffice for the
# shared model to forget a member.
LEAD_MAX = 0.02
# Nor may it lead by more than this fraction of what the other has left. Under a schedule that
# decays to zero, it would have a much lower rate, and the model would forget its data.
LEAD_OF_REST_MAX = 0.05


def lead_max(position: float, longest_plan: int) -> float:
    """Return by what fraction of its plan a member may lead one that is at `position`."""
    if position > 1:
        return LEAD_MAX
    return min(LEAD_MAX, max(LEAD_OF_REST_MAX * (1 - position), last_round_fraction(longest_plan)))


def steps_max(plan: int, other: ProgressRecord, longest_plan: int) -> int:
    """Return how many steps a member with `plan` may take until another member advances."""
    lead = lead_max(other.position, longest_plan)
    within_lead = math.floor((other.position + lead + EPSILON) * plan) + 1
    # The other's step may be longer than the lead, and both should work at the same time.
    within_its_step = -(-(other.steps + 1) * plan // other.plan)
    return max(within_lead, within_its_step)


class Pacing:
    """Applies the rules in the module docstring. Call `update` after each change.

    Args:
        own: This member's first record.
        attendance: The other members.
        gradients: Knows whose gradients the loop waits for.
        model: Determines when members must publish, in `sparse` mode.
        has_ledger: See the module docstring, also for `keeps_pace`.

    Attributes:
        own: This member's record at the last `update`.
        awaited: Those that hold this member up now.
        longest_plan: The largest number of steps that a member has planned, or 0 if none has.
        known_position: The run's position as this member has seen it, without the others' claims.
    """

    def __init__(
        self,
        own: ProgressRecord,
        attendance: Attendance,
        gradients: GradientExchange,
        model: ModelState,
        *,
        has_ledger: bool,
        keeps_pace: bool,
    ) -> None:
        self._keeps_pace = keeps_pace
        self._has_ledger = has_ledger
        self.own = own
        self.awaited: list[Member] = []
        self.longest_plan = own.plan
        self.known_position = own.run_position
        self._attendance = attendance
        self._gradients = gradients
        self._model = model
        self._claim = 0.0  # Infinite if the others have ended the run.
        self._expected: list[Member] = []
        self._creators_ledger = b""  # With which it has ended an open-ended run.

    def update(
        self,
        own: ProgressRecord,
        now: float,
        *,
        creator: PeerId | None,
        linked: Container[PeerId],
        is_publishing: bool,
    ) -> None:
        """Find the run's position, and the members that are awaited; see `Attendance.update`.

        This member `is_publishing` until its last update, which follows its last step.
        """
        attendance = self._attendance
        if own.steps > max(self.own.steps, self.first_step, own.published_steps):
            self.known_position = self.position
            attendance.on_counted_step()
        self.own = own
        attendance.update(own, now, position=self.position, creator=creator, linked=linked)
        self._expected = attendance.expected
        ender = attendance.members.get(creator) if creator else None
        if ender is not None and ender.record.ends_run and ender.record.is_frozen:
            self._creators_ledger = ender.record.ledger
        plans = (member.record.plan for member in attendance.members.values())
        self.longest_plan = max([own.plan, *plans])
        self._follow_position(is_publishing=is_publishing)
        self.awaited = self._find_awaited()
        attendance.note_disagreement(self.awaited if own.ledger and not own.call else [], now)

    def _follow_position(self, *, is_publishing: bool) -> None:
        own = self.own
        others = (each.record for each in self._expected if each.record.is_stepping)
        # A member that is catching up publishes nothing from before the position. But once it is
        # so near that the others step again, the position must wait, or it would stay out of reach.
        near = self.position - 2 * LEAD_MAX
        level = [each for each in others if each.published_steps >= each.step_at(near)]
        if own.is_stepping or is_publishing or not level:
            level.append(own)
        rear = min(record.published_steps / max(1, record.plan) for record in level)
        self.known_position = max(self.known_position, min(1.0, rear))

        claims = [_claim_of(each.record) if each.was_apart else 0.0 for each in self._voters]
        self._claim = median_low(claims or [0.0])

    # What follows for this member

    @property
    def position(self) -> float:
        """The run's position, as a fraction of each plan."""
        return max(self.known_position, min(1.0, self._claim))

    @property
    def first_step(self) -> int:
        """This member's steps up to this one are discarded."""
        return self.own.first_step(self.position)

    @property
    def resume_step(self) -> int:
        """The step at the run's position, but before any call in which the others wait."""
        calling = (each.record.position for each in self._expected if each.record.call)
        before_calls = min(calling, default=math.inf) - 1 / max(1, self.own.plan)
        return self.own.step_at(max(0.0, min(self.position, before_calls)))

    @property
    def steps_max(self) -> float:
        """How many steps this member may take until the others advance."""
        limits = map(self._own_limit_by, self._pacemakers)
        limit = min(limits, default=math.inf) if self._attendance.has_quorum else 0
        return max(self.first_step, limit)

    @property
    def partners(self) -> list[PeerId]:
        """The members whose updates are averaged with this member's next update."""
        behind = self.own.position - LEAD_MAX
        stepping = [each.record for each in self._expected if each.record.is_stepping]
        finishing = [
            member.record
            for member in self._attendance.members.values()
            if member.record.is_finished
            and member.record.plan
            and member.record.next_position >= behind
            and not member.is_absent
        ]
        return [record.author for record in (*stepping, *finishing) if record.trains]

    @property
    def absent(self) -> list[PeerId]:
        """The members without which the run goes on."""
        members = self._attendance.members if self._attendance.has_quorum else {}
        return [peer for peer, member in members.items() if member.is_absent]

    @property
    def is_anyone_stepping(self) -> bool:
        """True if another member that is waited for has steps left."""
        return any(member.record.is_stepping for member in self._expected)

    @property
    def has_missed_end(self) -> bool:
        """True if this member is catching up, but no step is left that would count."""
        own = self.own
        has_quorum = self._attendance.has_quorum
        if self._claim == math.inf:
            return has_quorum or own.published_steps > 0
        is_futile = own.steps < own.plan <= self.first_step
        return is_futile and has_quorum and not self.is_anyone_stepping

    @property
    def has_overrun(self) -> bool:
        """True if this member is beyond its plan, and beyond a member that has finished."""
        records = (member.record for member in self._attendance.members.values())
        return any(each.is_finished and 1 <= each.position < self.own.position for each in records)

    @property
    def may_freeze(self) -> bool:
        """True if this member has stated its ledger, and need not wait for anything else."""
        is_backed = self._attendance.has_quorum or self._joins_end
        return bool(self.own.ledger) and is_backed and not self.awaited

    @property
    def final_sources(self) -> list[Member]:
        """The members that can pass on the final ledger, if this member has finished without it."""
        own = self.own
        if not self._has_ledger:
            if own.is_stepping or own.ledger:
                return []  # The learning mode decides how long it waits for their model.
            frozen = [each for each in self._attendance.members.values() if each.record.is_frozen]
            # A peer may relay the record of one that has left just before it sends its own. This
            # member must not announce a last model of its own in between.
            return [each for each in frozen if not each.is_offline] or frozen
        if self._creators_ledger:
            return [] if own.is_frozen else self._holders_of(self._creators_ledger)
        voters = self._voters
        frozen = [member for member in voters if member.record.is_frozen]
        if own.is_stepping or own.is_frozen or not frozen:
            return []
        ledger = mode(member.record.ledger for member in frozen)
        holders = [member for member in frozen if member.record.ledger == ledger]
        is_final = 2 * len(holders) > len(voters) and ledger != own.ledger
        return [each for each in holders if is_final and not (each.is_silent or each.is_released)]

    def _holders_of(self, ledger: bytes) -> list[Member]:
        """Those that are offline count only if all are, because the wait then needs a name."""
        holders = [
            member
            for member in self._attendance.members.values()
            if member.record.is_frozen
            and member.record.ledger == ledger != self.own.ledger
            and not member.is_released
        ]
        return [member for member in holders if not member.is_offline] or holders

    @property
    def witnesses(self) -> list[ProgressRecord]:
        """The members that may know the result of an earlier call, the furthest first."""
        records = (member.record for member in self._expected if not member.is_silent)
        callers = [record for record in records if record.plan and record.makes_calls]
        return sorted(callers, key=lambda record: (-record.position, record.author))

    @property
    def possible_callers(self) -> int:
        """The number of members that take part in calls, including absent ones and this member."""
        records = (member.record for member in self._attendance.members.values())
        return 1 + sum(bool(record.plan) and record.makes_calls for record in records)

    def callers(self) -> list[ProgressRecord]:
        """Return the members that wait in this member's call, in the order of their keys."""
        others = [member.record for member in self._expected if is_match(self.own, member.record)]
        return sorted([self.own, *others], key=lambda record: record.author)

    def awaits_update_of(self, member: Member) -> bool:
        """Return True if this member's next step or its call waits for an update in transit."""
        if any(call.is_open for call in self.own.call):
            return member.transit.is_awaited
        are_stepping = self.own.is_stepping and member.record.is_stepping
        return are_stepping and self.own.steps >= self._transit_limit(member)

    # The awaited members

    @property
    def _pacemakers(self) -> list[Member]:
        """The members that nobody may lead by much. One that waits in a call holds up no step."""
        members = self._expected if self._keeps_pace else []
        return [each for each in members if each.record.is_stepping and not each.record.call]

    @property
    def _voters(self) -> list[Member]:
        """The members whose claims count."""
        trainers = [each for each in self._attendance.members.values() if each.record.trains]
        if all(member.is_silent for member in trainers):
            return []
        return [member for member in trainers if member.has_vote]

    @property
    def _joins_end(self) -> bool:
        records = (member.record for member in self._attendance.members.values())
        if not self._has_ledger:
            return not self.own.is_stepping and any(each.is_frozen for each in records)
        return any(each.is_frozen and each.ledger == self.own.ledger for each in records)

    def _find_awaited(self) -> list[Member]:
        own = self.own
        attendance = self._attendance
        if own.question:
            asked = own.question[0].member
            return [each for each in self._expected if tag_of(each.record.author) == asked]
        if own.is_stepping and own.steps < self.first_step:
            return []
        if sources := self.final_sources:
            return sources
        if not (attendance.has_quorum or self._joins_end):
            return attendance.uncounted
        if own.call:
            return self._awaited_by_call()
        if own.is_stepping:
            if lacking := self._gradients.awaited(own, self._expected):
                return lacking
            if late := [each for each in self._pacemakers if self.awaits_update_of(each)]:
                return late
            return self._unhindered([each for each in self._pacemakers if self._holds(each, own)])
        if not own.is_frozen and self.is_anyone_stepping:
            return self._unhindered([each for each in self._expected if each.record.is_stepping])
        return self._awaited_at_end()

    def _awaited_by_call(self) -> list[Member]:
        callers = [record.author for record in self.callers()]
        missing = [
            member
            for member in self._expected
            if member.record.author not in callers and may_still_call(self.own, member.record)
        ]
        if missing:
            return self._unhindered(missing)
        if self.own.call[0].is_open:
            return list(filter(self.awaits_update_of, self._expected))
        others = (member for member in self._expected if member.record.author in callers)
        if loading := [member for member in others if member.record.call[0].is_open]:
            return loading
        if len(callers) == self.possible_callers or callers[0] == self.own.author:
            return []
        return [self._attendance.members[callers[0]]]  # It decides.

    def _awaited_at_end(self) -> list[Member]:
        """Even a member that has never caught up gets the final model."""
        ledger = self.own.ledger
        members = self._attendance.members.values()
        online = [each for each in members if not (each.is_gone or each.record.has_left)]
        if self.own.is_frozen:
            agreeing = [each for each in online if each.is_heard and each.record.ledger == ledger]
            return [member for member in agreeing if not member.record.is_frozen]
        disagreeing = [member for member in online if member.record.ledger != ledger]
        if not self._has_ledger:
            disagreeing = [member for member in disagreeing if not member.record.is_frozen]
        if self._joins_end:
            return [member for member in disagreeing if not member.is_silent]
        return disagreeing or self._attendance.rivals(ledger)

    def _unhindered(self, members: Sequence[Member]) -> list[Member]:
        """Leave out those that wait for others themselves, unless all do."""
        if causes := self._given_up_here_only(members):
            return causes
        rear = min(self._pacemakers, key=lambda member: member.record.position, default=None)

        def waits_for_others(member: Member) -> bool:
            if member.is_silent:
                return False  # Whatever its last record states, its silence is the cause.
            if member.record.call:
                return True
            return rear is not None and self._holds(rear, member.record)

        return [member for member in members if not waits_for_others(member)] or list(members)

    def _given_up_here_only(self, awaited: Sequence[Member]) -> list[Member]:
        """Return the absent members at whose limit an awaited member still stands."""

        def stands_at_limit(record: ProgressRecord, absent: Member) -> bool:
            excess = record.steps - steps_max(record.plan, absent.record, self.longest_plan)
            return 0 <= excess <= LEAD_MAX * record.plan

        return [
            member
            for member in self._attendance.members.values()
            if member.is_absent
            and member.record.is_stepping
            and any(each is not member and stands_at_limit(each.record, member) for each in awaited)
        ]

    def _own_limit_by(self, member: Member) -> float:
        return min(self._limit_by(member, self.own), self._transit_limit(member))

    def _transit_limit(self, member: Member) -> float:
        author_plan = member.record.plan
        fragments = count_fragments(self._model.parameters, author_plan)
        return member.transit.steps_max(
            self.own.plan,
            author_plan=author_plan,
            fragments=fragments,
            is_refit=self._model.is_refit,
        )

    def _holds(self, member: Member, ahead: ProgressRecord) -> bool:
        return ahead.steps >= self._limit_by(member, ahead)

    def _limit_by(self, member: Member, ahead: ProgressRecord) -> int:
        """A member that is not heard yet may have gone on, so any step might be from the past."""
        return steps_max(ahead.plan, member.record, self.longest_plan) if member.is_heard else 0


def _claim_of(record: ProgressRecord) -> float:
    return math.inf if record.is_finished and record.ledger else record.run_position
