"""Decide which members of a planned run are waited for, and whether they form a quorum.

A member is *present* while its node sends records, however busy its script is. It becomes *absent*

* once its node has been silent for the patience;
* once it has been behind for the patience, if it is a newcomer or keeps restarting;
* at the end, once it has not agreed on the ledger for the patience;
* if a person has *released* it.

The *quorum* counts the members that train, and are present or have finished. Without a quorum,
absent members are still waited for. A ban or a release caps the quorum at the remaining members.
A *successor* is a new member with the checkpoint of another, and both count as one. That claim can
only cancel its author's own place in the quorum, and ends no wait.

Any member's release of an offline member holds for all. Only the creator's holds for a member that
is connected, because the others would otherwise go on without it on one member's word.
"""

import math
from collections.abc import Collection, Container
from dataclasses import dataclass, field, replace

from p2pnode.protocols.api.model_state import Logs
from p2pnode.protocols.records.store import tag_of
from p2pnode.protocols.rounds.planned.progress import RELEASES_MAX, ProgressRecord, Release
from p2pnode.protocols.rounds.planned.status import CRASH_LOOP_RESTARTS
from p2pnode.protocols.rounds.planned.transit import Transit
from p2pnode.protocols.wire.identity import PeerId

PATIENCE_S_MIN = 2.0  # Less would not tell a failure from the delay of a record.
SILENCE_S = 25.0  # Two heartbeats are overdue by then.
# At the end, for a member that does not train to receive the last updates.
EVALUATOR_PATIENCE_S = 10.0


@dataclass(slots=True, eq=False)
class Member:
    """What this member knows about another. Only `Attendance` changes it.

    Attributes:
        record: Its latest record.
        heard_at: When it made that record, or when this node started if it is not heard yet.
        stepped_at: When it last started, stepped, or waited for an update or in a call.
        is_heard: False while it is only known from before this node's start.
        was_apart: True if this member has taken no step that counts since they were out of touch.
        restarts: Since it last published a step that counts.
        behind_since: Since when it is behind as a newcomer, or in a crash loop.
        disagrees_since: Since when it has held up the end, while no ledger has changed.
        is_behind: True while `behind_since` applies.
        is_silent: True if its records are overdue.
        is_gone: True if it is absent, and does not even receive the final model.
        is_absent: See the module docstring.
        is_released: True from its release until it publishes a step that counts.
        transit: Its updates that are on their way here.
    """

    record: ProgressRecord
    heard_at: float
    stepped_at: float
    is_heard: bool = True
    was_apart: bool = True
    restarts: int = 0
    behind_since: float = math.inf
    disagrees_since: float = math.inf
    is_behind: bool = False
    is_silent: bool = False
    is_gone: bool = False
    is_absent: bool = False
    is_released: bool = False
    transit: Transit = field(default_factory=Transit)

    @property
    def is_offline(self) -> bool:
        """True if it is silent, or has said that its node stops."""
        return self.is_silent or self.record.has_left

    @property
    def has_vote(self) -> bool:
        """True if its claims about the run count."""
        if self.record.is_frozen:
            return True  # It has ended the run, and need not stay online.
        if not self.is_silent:
            return True
        # A record from before this node's start may be outdated.
        return self.is_heard and not self.is_absent

    def may_have_ended_apart(self, ledger: bytes) -> bool:
        """Return True if it may have ended the run with another ledger than `ledger`."""
        if not self.record.is_finished or self.record.ledger == ledger:
            return False
        if self.is_released:
            return False  # A person has decided to go on without it.
        if self.record.has_left:
            return self.record.is_frozen  # Its last record states whether it has ended the run.
        return self.is_gone  # It may have ended the run after contact was lost.


@dataclass(frozen=True, slots=True)
class _Succession:
    """Successors and the members that they may replace, which are only `sites` sites together."""

    members: frozenset[PeerId]
    sites: int


class Attendance:
    """Applies the rules in the module docstring. Call `update` after each change.

    Args:
        min_members: The quorum, which includes this member if it trains.
        patience_s: See the module docstring.

    Attributes:
        members: The others that have a plan or don't train.
        banned: The last records of those that were banned during the run.
        quorum: The number of members that are needed now.
        present: The number of members that count toward it.
    """

    def __init__(self, min_members: int, patience_s: float) -> None:
        self.members: dict[PeerId, Member] = {}
        self.banned: dict[PeerId, ProgressRecord] = {}
        self.quorum = min_members
        self.present = 0
        self._min_members = min_members
        self._patience_s = max(PATIENCE_S_MIN, patience_s)
        self._silence_s = min(SILENCE_S, self._patience_s)
        self._size = min_members  # The run's members that train, including those still to come.
        self._successions: set[_Succession] = set()
        self._has_published = False  # Since this node's start.

    # Changes

    def remember(self, record: ProgressRecord, now: float) -> None:
        """Expect a member from before this node's start."""
        self.members[record.author] = Member(record, now, now, is_heard=False)

    def observe(self, record: ProgressRecord, now: float, *, made_at: float) -> None:
        """Take note of a new record. Its age is unsigned, so only that of the first counts."""
        self.banned.pop(record.author, None)  # A damaged disk had only lost its admission.
        member = self.members.get(record.author)
        if member is None or not member.is_heard:
            was_apart = member is not None or not self._has_published
            self.members[record.author] = Member(record, made_at, made_at, was_apart=was_apart)
            return
        previous = member.record
        member.restarts += record.start != previous.start
        if record.counted_steps > previous.counted_steps:
            member.restarts = 0
            member.behind_since = math.inf
        has_stepped = (record.start, record.steps) != (previous.start, previous.steps)
        if has_stepped or previous.awaits_updates or previous.call:
            member.stepped_at = now
        if (record.is_finished, record.ledger) != (previous.is_finished, previous.ledger):
            member.disagrees_since = math.inf
        member.record = record
        member.heard_at = now

    def ban(self, peer: PeerId) -> None:
        """Never wait for a member again."""
        if (member := self.members.pop(peer, None)) is not None:
            self.banned[peer] = member.record

    def forget(self, peer: PeerId) -> None:
        """Drop a member for which there is no room."""
        self.members.pop(peer, None)

    def withdraw_calls(self, answered: Collection[bytes]) -> None:
        """Record that these calls have a result, which their authors will get."""
        for member in self.members.values():
            if any(call.id in answered for call in member.record.call):
                member.record = replace(member.record, call=())

    def on_counted_step(self) -> None:
        """Record that this member is level with those that it hears."""
        for member in self.members.values():
            member.was_apart = False

    def on_published(self) -> None:
        """Record that this member has published an update."""
        self._has_published = True
        self.on_counted_step()

    def on_ledger_changed(self) -> None:
        """Start the patience again for members that only have to agree on the ledger."""
        for member in self.members.values():
            member.disagrees_since = math.inf

    def follow_logs(self, logs: Logs, now: float) -> None:
        """Record which of the members' updates have arrived."""
        for member in self.members.values():
            member.transit.update(member.record, logs, now, patience_s=self._patience_s)

    def on_slept(self, seconds: float) -> None:
        """Don't count the time in which this node itself was suspended."""
        for member in self.members.values():
            member.heard_at += seconds
            member.behind_since += seconds
            member.disagrees_since += seconds
            member.was_apart |= seconds >= self._silence_s

    def note_disagreement(self, disagreeing: list[Member], now: float) -> None:
        """Record which members hold up the end now."""
        for member in self.members.values():
            if member in disagreeing:
                member.disagrees_since = min(member.disagrees_since, now)
            elif not member.is_gone:
                member.disagrees_since = math.inf

    def update(
        self,
        own: ProgressRecord,
        now: float,
        *,
        position: float,
        creator: PeerId | None,
        linked: Container[PeerId],
    ) -> None:
        """Find the absent members, and count the quorum.

        `position` is the run's, and `linked` are the members to which this node has a link.
        """
        records = [own, *(member.record for member in self.members.values())]
        releases = _releases_by_member(records, trusted=(own.author, creator))
        was_released = any(
            is_trusted and release.counted_steps >= own.counted_steps
            for release, is_trusted in releases.get(tag_of(own.author), ())
        )
        for member in self.members.values():
            member.is_silent = not member.is_heard or now >= member.heard_at + self._silence_s
            is_apart = member.is_silent and member.record.author not in linked
            member.was_apart |= is_apart or was_released or not member.is_heard
            self._follow_lag(member, own, now, position=position)
            valid = [
                release
                for release, is_trusted in releases.get(tag_of(member.record.author), ())
                if _is_valid(release, member, is_trusted=is_trusted)
            ]
            is_left_behind = any(_leaves_behind(each, member, position) for each in valid)
            member.is_released = bool(valid)
            member.is_gone = is_left_behind or now >= self._gone_at(member)
            member.is_absent = is_left_behind or now >= self.gives_up_at(member)
        self._count(own, records)

    def _follow_lag(
        self, member: Member, own: ProgressRecord, now: float, *, position: float
    ) -> None:
        """The last member sees nobody behind, so members never give each other up in a circle."""
        record = member.record
        is_late = not record.counted_steps and record.steps < record.step_at(position)
        is_looping = member.restarts >= CRASH_LOOP_RESTARTS and record.position < own.position
        member.is_behind = record.is_stepping and (is_late or is_looping)
        if member.is_behind:
            member.behind_since = min(member.behind_since, now)

    def _count(self, own: ProgressRecord, records: list[ProgressRecord]) -> None:
        trainers = self._trainers
        counted = {member.record.author for member in trainers if _counts(member)}
        if own.trains:
            counted.add(own.author)
        self._successions = _find_successions([*records, *self.banned.values()], self._min_members)
        doubles = sum(
            max(0, len(each.members & counted) - each.sites) for each in self._successions
        )
        banned = sum(record.trains for record in self.banned.values())
        self._size = banned + sum(record.trains for record in records) - doubles
        if not any(record.waives_newcomers for record in records):
            self._size = max(self._size, self._min_members)
        lost = sum(member.is_released and not _counts(member) for member in trainers)
        needed = min(self._min_members, self._size - banned - lost)
        self.present = len(counted) - doubles
        self.quorum = needed if self._min_members > 1 and not own.is_frozen else 0

    # Results

    @property
    def records(self) -> list[ProgressRecord]:
        """Of all other members, including those from before a restart or a ban."""
        return [*(member.record for member in self.members.values()), *self.banned.values()]

    @property
    def has_quorum(self) -> bool:
        """True if enough members are present."""
        return self.present >= self.quorum

    @property
    def lacks_newcomers(self) -> bool:
        """True if members that the quorum needs have never been in the run."""
        return self.present + len(self.uncounted) < self.quorum

    @property
    def uncounted(self) -> list[Member]:
        """The known members that the quorum lacks."""
        return [each for each in self._trainers if not (_counts(each) or each.is_released)]

    @property
    def expected(self) -> list[Member]:
        """The members that are waited for. One that has left without finishing is expected back."""
        has_quorum = self.has_quorum
        return [each for each in self.members.values() if _is_expected(each, has_quorum=has_quorum)]

    def may_be_replaced(self, member: Member) -> bool:
        """Return True if a member is away, and a successor seems to have taken its place."""
        if not self._successions:
            return False
        away = {peer for peer, each in self.members.items() if each.is_offline or each.is_gone}
        return member.record.author in away and any(
            member.record.author in each.members
            and len(each.members - away - self.banned.keys()) >= each.sites
            for each in self._successions
        )

    def rivals(self, ledger: bytes) -> list[Member]:
        """Return the members that may have ended the run with another ledger, if they are too many.

        A finished member counts toward the quorum even while it is offline. So if contact is lost
        at the end, both sides have one, and only the larger side may end.
        """
        trainers = self._trainers
        unseen = [member for member in trainers if member.may_have_ended_apart(ledger)]
        agreeing = sum(each.record.ledger == ledger for each in trainers)
        side = agreeing + any(each.is_heard for each in trainers)  # Unless this member was away.
        cut_off = [each for each in trainers if each.is_gone and each.record.is_stepping]
        other_side = unseen + [member for member in cut_off if not member.is_released]
        is_majority = 2 * self._min_members > self._size
        return other_side if is_majority and unseen and len(other_side) > side else []

    def releasing(
        self, own: ProgressRecord, awaited: list[Member], position: float
    ) -> list[Release]:
        """Return this member's releases, after a person has decided not to wait any longer."""
        releases = {release.member: release for release in own.releases}
        for member in self.members.values():
            record = member.record
            if member in awaited or (member.is_offline and record.is_stepping):
                releases.pop(tag_of(record.author), None)
                releases[tag_of(record.author)] = Release(
                    member=tag_of(record.author),
                    counted_steps=record.counted_steps,
                    steps=record.steps,
                    is_catching_up=_is_catching_up(member, position),
                )
        return list(releases.values())[-RELEASES_MAX:]

    def gives_up_at(self, member: Member) -> float:
        """Return when the patience for a member ends."""
        behind_since = member.behind_since if member.is_behind else math.inf
        return min(self._gone_at(member), behind_since + self._patience_s)

    @property
    def deadline(self) -> float:
        """When the next member becomes silent, or its patience ends."""
        members = self.members.values()
        times = [each.heard_at + self._silence_s for each in members if not each.is_silent]
        times += [self.gives_up_at(each) for each in members if not each.is_absent]
        times += [self._gone_at(each) for each in members if not each.is_gone]
        return min(times, default=math.inf)

    def _gone_at(self, member: Member) -> float:
        patience_s = self._patience_s
        if not (member.record.plan or member.record.is_finished):
            patience_s = min(patience_s, EVALUATOR_PATIENCE_S)
        return min(member.heard_at + self._patience_s, member.disagrees_since + patience_s)

    @property
    def _trainers(self) -> list[Member]:
        return [member for member in self.members.values() if member.record.trains]


def _find_successions(records: list[ProgressRecord], min_members: int) -> set[_Succession]:
    """A predecessor has the name of its successor, or if nobody has, at least its plan."""
    trainers = [record for record in records if record.trains]
    if sum(not record.is_successor for record in trainers) < min_members:
        return set()  # A run begins with a quorum, so the predecessor is not among these.
    successions = set()
    for successor in (record for record in trainers if record.is_successor):
        group = [each for each in trainers if each.name == successor.name]
        if len(group) == 1:
            group = [each for each in trainers if each.plan == successor.plan]
        sites = max(1, sum(not each.is_successor for each in group))
        successions.add(_Succession(frozenset(each.author for each in group), sites))
    # A group within another would count its successor twice.
    return {
        each
        for each in successions
        if not any(each.members < other.members for other in successions)
    }


def _counts(member: Member) -> bool:
    """A member that has ended the run counts only while it can pass on the final model."""
    record = member.record
    if record.is_finished:
        return not (record.is_frozen and member.is_offline)
    return member.is_heard and not member.is_absent


def _is_catching_up(member: Member, position: float) -> bool:
    record = member.record
    is_repeating = record.steps < record.first_step(position)
    return not member.is_silent and (is_repeating or member.restarts >= CRASH_LOOP_RESTARTS)


def _is_expected(member: Member, *, has_quorum: bool) -> bool:
    record = member.record
    if not record.is_stepping:
        return not (record.has_left or member.is_absent)  # It may still have to agree on the end.
    if not member.is_absent:
        return True
    if member.is_released:
        return False  # A person has decided to go on without it.
    return not has_quorum  # Otherwise each side of a partition would end with its own model.


def _releases_by_member(
    records: list[ProgressRecord], *, trusted: Container[PeerId | None]
) -> dict[bytes, list[tuple[Release, bool]]]:
    """Return the releases for each member's tag, and for each whether its author is trusted."""
    releases: dict[bytes, list[tuple[Release, bool]]] = {}
    for record in records:
        for release in record.releases:
            releases.setdefault(release.member, []).append((release, record.author in trusted))
    return releases


def _is_valid(release: Release, member: Member, *, is_trusted: bool) -> bool:
    if release.counted_steps < member.record.counted_steps:
        return False  # The member has come back, and taken further steps.
    if is_trusted:
        return True
    return member.is_offline  # Otherwise any member could push an active one out of the run.


def _leaves_behind(release: Release, member: Member, position: float) -> bool:
    """A released member is waited for again once it moves, unless its catching up was the wait."""
    if release.is_catching_up and _is_catching_up(member, position):
        return True
    return member.record.steps == release.steps
