"""Decide for whom a member of a planned run waits, while it trains and at the end.

* A member takes no step while it leads another by more than a small part of its plan. The lead
  shrinks toward the end, so that all members are in their last round when the first finishes.
* A member that has finished, or does not train, waits until all have finished with one ledger.
  It then *freezes* that ledger. Its run is over once the others have frozen it too, or have given
  it up, as they do if an absent member returns just then.
* A member is *absent* once it has been silent for the patience, or has held this member up for that
  long without advancing. Nobody waits for it until it advances again.
* A member is *late* if it joins or returns far behind at least half of the members. They don't wait
  for it, unless it catches up. It finishes when they have.

Members that wait for a third member do not hold anybody up themselves, so a failure costs the
patience once. A false position can delay the others, but not end their training: that takes at
least half of the members, and a pair must have lost touch before.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from statistics import median_high

from p2pnode.protocols.rounds.planned.mean import EPSILON, is_match, may_still_call
from p2pnode.protocols.rounds.planned.progress import ProgressRecord
from p2pnode.protocols.wire.identity import PeerId

# The fraction of its plan by which a member may lead another. A larger one would suffice for the
# shared model to forget a member.
LEAD_MAX = 0.02
LAST_ROUND_STEPS = 30  # Of the longest plan. No ordinary round is longer.
# A member that is further behind when it joins or returns is late. So it stalls the others for at
# most this fraction of its plan. Not tuned.
LATE_FRACTION = 0.1
PATIENCE_S_MIN = 2.0  # Less would not tell a failure from the delay of a record.
# At the end, for a member that does not train to receive the last updates. Not tuned.
EVALUATOR_PATIENCE_S = 10.0


@dataclass(slots=True, eq=False)
class Member:
    """What this member knows about another.

    Attributes:
        record: Its latest record, without a call that has been answered.
        heard_at: When that record arrived.
        is_in_pace: False while it is late.
        has_kept_pace: If so, it can't be far ahead unless it lies.
        is_absent: See the module docstring.
        is_stalled: True if it has become absent by holding this member up.
        awaited_since: Since when it has held this member up without advancing.
    """

    record: ProgressRecord
    heard_at: float
    is_in_pace: bool = False
    has_kept_pace: bool = False
    is_absent: bool = False
    is_stalled: bool = False
    awaited_since: float = math.inf


def last_round_fraction(longest_plan: int) -> float:
    """Return the fraction of a plan that its last round covers at least.

    No member leads by more at the end. So none publishes twice after another has finished.
    """
    return min(LEAD_MAX, LAST_ROUND_STEPS / longest_plan)


def lead_max(position: float, longest_plan: int) -> float:
    """Return by what fraction of its plan a member may lead one that is at `position`."""
    if position > 1:
        return LEAD_MAX
    return min(LEAD_MAX, max((1 - position) / 2, last_round_fraction(longest_plan)))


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
        patience_s: See the module docstring.
        now: The current time.

    Attributes:
        own: This member's record at the last `update`.
        members: The others that have a plan or don't train.
        awaited: Those that hold this member up now.
        longest_plan: The largest number of steps that a member has planned, or 0 if none has.
    """

    def __init__(self, own: ProgressRecord, patience_s: float, now: float) -> None:
        self.own = own
        self.members: dict[PeerId, Member] = {}
        self.awaited: list[Member] = []
        self.longest_plan = own.plan
        self._patience_s = max(PATIENCE_S_MIN, patience_s)
        self._active_at = now  # When this member last stepped, or waited for another.

    def observe(self, record: ProgressRecord, now: float) -> None:
        """Take note of another member's new record."""
        if any(each.trains and not each.plan for each in (record, self.own)):  # It is open-ended.
            return
        member = self.members.setdefault(record.author, Member(record, now))
        if _milestones(record) != _milestones(member.record):
            member.is_stalled = False
            member.awaited_since = math.inf
        member.record = record
        member.heard_at = now
        member.is_absent = member.is_stalled

    def on_ledger_changed(self) -> None:
        """Start the patience again for members that only have to agree on the ledger."""
        for member in self.members.values():
            if not member.record.is_stepping:
                member.awaited_since = math.inf

    def on_slept(self, seconds: float) -> None:
        """Don't count the time in which this node itself was suspended."""
        for member in self.members.values():
            member.heard_at += seconds
            member.awaited_since += seconds

    def update(self, own: ProgressRecord, now: float) -> None:
        """Find the members that are absent, late or awaited."""
        was_idle = not self.awaited and now > self._active_at + self._patience_s
        if self.awaited or own.steps != self.own.steps:
            self._active_at = now
        self.own = own
        self.longest_plan = max([own.plan, *(each.record.plan for each in self.members.values())])
        for member in self._present:
            if now >= self.gives_up_at(member):
                member.is_absent = True
                member.is_stalled = now < member.heard_at + self._patience_s
                member.is_in_pace = False
        self._admit_to_pace()

        ahead = self._far_ahead()
        for member in self.members.values():
            if was_idle or member.is_absent:
                member.has_kept_pace = False
            elif own.steps and member.record.plan and member not in ahead:
                member.has_kept_pace = True

        self.awaited = self._find_awaited()
        awaited = {member.record.author for member in self.awaited}
        for peer, member in self.members.items():
            member.awaited_since = min(member.awaited_since, now) if peer in awaited else math.inf

    def gives_up_at(self, member: Member) -> float:
        """Return when a member becomes absent, unless it advances."""
        patience_s = self._patience_s
        if not member.record.plan:
            patience_s = min(patience_s, EVALUATOR_PATIENCE_S)
        return min(member.heard_at + self._patience_s, member.awaited_since + patience_s)

    @property
    def deadline(self) -> float:
        """When the next member becomes absent."""
        return min(map(self.gives_up_at, self._present), default=math.inf)

    # What follows for this member

    @property
    def steps_max(self) -> float:
        """How many steps this member may take until the others advance."""
        longest_plan = self.longest_plan
        limits = (steps_max(self.own.plan, each.record, longest_plan) for each in self._pacemakers)
        return min(limits, default=math.inf)

    @property
    def partners(self) -> list[PeerId]:
        """The members whose updates are averaged with this member's next update."""
        behind = self.own.position - LEAD_MAX
        return [
            peer
            for peer, member in self.members.items()
            if member.record.trains
            and member.is_in_pace
            and (member.record.is_stepping or member.record.next_position >= behind)
        ]

    @property
    def is_anyone_stepping(self) -> bool:
        """True if another member that is present has steps left."""
        return any(member.record.is_stepping for member in self._present)

    @property
    def has_run_ended(self) -> bool:
        """True if this member is late or beyond its plan, and the others have finished."""
        own = self.own
        trainers = [member.record for member in self.members.values() if member.record.plan]
        if any(each.is_finished and 1 <= each.position < own.position for each in trainers):
            return True
        ahead = self._far_ahead()
        if not ahead or not all(each.record.is_finished for each in ahead):
            return False
        others = sum(not member.is_absent for member in self.members.values() if member.record.plan)
        margin = 2 * len(ahead) - (1 + others)
        return margin > 0 or (margin == 0 and not any(each.has_kept_pace for each in ahead))

    def callers(self) -> list[ProgressRecord]:
        """Return the members that wait in this member's call, in the order of their keys."""
        others = [member.record for member in self._present if is_match(self.own, member.record)]
        return sorted([self.own, *others], key=lambda record: record.author)

    # The members

    @property
    def _present(self) -> list[Member]:
        """A member that has left without finishing is expected back."""
        return [
            member
            for member in self.members.values()
            if not member.is_absent and (member.record.is_stepping or not member.record.has_left)
        ]

    @property
    def _pacemakers(self) -> list[Member]:
        """The members that nobody may lead by much. One that waits in a call holds up no step."""
        return [
            member
            for member in self._present
            if member.is_in_pace and member.record.is_stepping and not member.record.call
        ]

    def _admit_to_pace(self) -> None:
        """The distance is measured from the rear, on which all members agree.

        The run lasts until the median member has finished, so that one is never late.
        """
        trainers = [member for member in self._present if member.record.plan]
        records = [self.own, *(member.record for member in trainers)]
        median = median_high(each.position if each.is_stepping else math.inf for each in records)
        rear = min(self.own.position, median, *(each.record.position for each in self._pacemakers))
        for member in trainers:
            if member.record.next_position >= rear - LATE_FRACTION:
                member.is_in_pace = True

    def _far_ahead(self) -> list[Member]:
        front = self.own.next_position + LATE_FRACTION
        return [
            member
            for member in self.members.values()
            if not member.is_absent
            and member.record.plan
            and (member.record.steps - 1) / member.record.plan > front
        ]

    def _find_awaited(self) -> list[Member]:
        own = self.own
        if own.call:
            return self._awaited_by_call()
        if own.is_frozen:
            agreeing = [member for member in self._present if member.record.ledger == own.ledger]
            return [member for member in agreeing if not member.record.is_frozen]
        if own.is_stepping:
            return self._unhindered([each for each in self._pacemakers if self._holds(each, own)])
        if stepping := [member for member in self._present if member.record.is_stepping]:
            return self._unhindered(stepping)
        return [member for member in self._present if member.record.ledger != own.ledger]

    def _awaited_by_call(self) -> list[Member]:
        callers = [record.author for record in self.callers()]
        missing = [
            member
            for member in self._present
            if member.is_in_pace
            and member.record.author not in callers
            and may_still_call(self.own, member.record)
        ]
        if missing or callers[0] == self.own.author:
            return self._unhindered(missing)
        return [self.members[callers[0]]]  # It decides.

    def _unhindered(self, members: Sequence[Member]) -> list[Member]:
        """Leave out those that wait for others themselves, unless all do."""
        rear = min(self._pacemakers, key=lambda member: member.record.position, default=None)
        free = [
            member
            for member in members
            if not member.record.call and not (rear and self._holds(rear, member.record))
        ]
        return free or list(members)

    def _holds(self, member: Member, ahead: ProgressRecord) -> bool:
        return ahead.steps >= steps_max(ahead.plan, member.record, self.longest_plan)


def _milestones(record: ProgressRecord) -> Collection[object]:
    """Return the fields of which a change shows that a member advances."""
    return record.steps, record.is_finished, record.ledger, record.call
