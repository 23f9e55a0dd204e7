"""Decide which admissions and bans are valid, given all known records of a swarm.

Members are *ranked*: first the creator, then those whom the creator admitted, then those whom the
first of these admitted, and so on. Timestamps only order members with the same admitter, so a false
date gains no rank over anyone else's members.

1. An admission is valid if both its *sponsors*, the admitter and the inviter, were admitted. Of
   several admissions, the one that the member has named in its check-in is preferred.
2. Bans apply in the order of their signers' ranks, unless the signer is out by then. If two members
   ban each other, the senior one stays. The creator cannot be banned.
3. A ban *removes* everyone whom the banned member has sponsored, whatever the dates, and those whom
   they have sponsored. Only the members that it lists (`Ban.kept`) stay, with their own subtrees.

Honest admitters enforce an invitation's `uses`. Further admissions are valid, because voiding some
would let a member displace others. They are charged to the admitter instead of the inviter.

The result depends only on the set of records, not on their order of arrival: the records form a
grow-only set (Shapiro et al. 2011), and these rules resolve its conflicts.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from enum import IntEnum
from heapq import heappop, heappush

from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.members import Admission, Ban, CheckIn, Invite, short_hash

Bans = Mapping[PeerId, Sequence[Ban]]  # By the member that they ban or remove.


class _Preference(IntEnum):
    """The order in which admissions are considered."""

    CREATOR = 0
    USUAL = 1
    DISOWNED = 2  # The member's check-in names another admission.
    REMOVED = 3


class Ranking:
    """Everyone who was validly admitted, including banned and removed members, in order of rank.

    Args:
        admissions: All known admissions, by record id.
        banned: The bans that are known to be valid.
        check_ins: Each member's latest check-in.

    Attributes:
        admissions: Each member's valid admission.
        record_ids: The id of that record.
        parents: The sponsor to which each member is charged. The creator has none.
        removed: The members that are out because a sponsor was banned, with those bans.
        sponsored: The members that each sponsor has invited or admitted.
    """

    def __init__(
        self,
        admissions: Mapping[bytes, Admission],
        banned: Bans,
        check_ins: Mapping[PeerId, CheckIn],
    ) -> None:
        self.admissions: dict[PeerId, Admission] = {}
        self.record_ids: dict[PeerId, bytes] = {}
        self.parents: dict[PeerId, PeerId] = {}
        self.removed: dict[PeerId, list[Ban]] = {}
        self.sponsored: dict[PeerId, set[PeerId]] = {}
        self._tags = {record.member: short_hash(record.member) for record in admissions.values()}
        tags = set(self._tags.values())
        # A set of bans is a bit mask over this list, because a chain of members can inherit all.
        self._bans = [ban for bans in banned.values() for ban in bans]
        # The bans that each member passes on to the members that it sponsors.
        self._passed_on: defaultdict[PeerId, int] = defaultdict(int)
        self._keeping: defaultdict[bytes, int] = defaultdict(int)  # By the kept member's tag.
        for index, ban in enumerate(self._bans):
            bit = 1 << index
            self._passed_on[ban.member] |= bit
            for tag in ban.kept_tags() & tags:
                self._keeping[tag] |= bit
        self._check_ins = check_ins
        self._uses: Counter[bytes] = Counter()  # By the invitation's signature.
        self._rank(admissions)

    def __contains__(self, peer: object) -> bool:
        return peer in self.admissions

    def has_room(self, invite: Invite) -> bool:
        """Return True if the invitation has admitted fewer identities than it allows."""
        return self._uses[invite.signature] < invite.uses

    def removed_by(self, ban: Ban) -> set[PeerId]:
        """Return the members whose current admissions `ban` ends."""
        removed: set[PeerId] = set()
        kept = ban.kept_tags()
        sponsors = [ban.member]
        while sponsors:
            for member in self.sponsored.get(sponsors.pop(), ()):
                if member not in removed and self._tags[member] not in kept:
                    removed.add(member)
                    sponsors.append(member)
        return removed

    def _rank(self, admissions: Mapping[bytes, Admission]) -> None:
        # A heap, ordered by preference, the admitter's rank, the time, and the record id.
        ready: list[tuple[_Preference, int, int, bytes]] = []
        waiting_for: defaultdict[PeerId, list[bytes]] = defaultdict(list)
        for record_id, admission in admissions.items():
            if admission.is_creator:
                heappush(ready, (_Preference.CREATOR, 0, admission.at, record_id))
            else:
                for peer in {admission.by, admission.invite.by}:
                    waiting_for[peer].append(record_id)

        ranks: dict[PeerId, int] = {}
        while ready:
            record_id = heappop(ready)[-1]
            member = admissions[record_id].member
            if member in ranks:
                continue
            ranks[member] = len(ranks)
            self._admit(record_id, admissions[record_id])
            for other_id in waiting_for.pop(member, ()):
                other = admissions[other_id]
                if other.by in ranks and other.invite.by in ranks:
                    preference = self._preference(other_id, other)
                    heappush(ready, (preference, ranks[other.by], other.at, other_id))

    def _preference(self, record_id: bytes, admission: Admission) -> _Preference:
        if self._bans_against(admission):
            return _Preference.REMOVED
        check_in = self._check_ins.get(admission.member)
        is_disowned = check_in is not None and check_in.admission != record_id
        return _Preference.DISOWNED if is_disowned else _Preference.USUAL

    def _bans_against(self, admission: Admission) -> int:
        """Return the mask of the bans that its sponsors pass on and that don't keep the member."""
        passed_on = self._passed_on[admission.by] | self._passed_on[admission.invite.by]
        return passed_on & ~self._keeping[self._tags[admission.member]]

    def _admit(self, record_id: bytes, admission: Admission) -> None:
        member = admission.member
        self.admissions[member] = admission
        self.record_ids[member] = record_id
        if admission.is_creator:
            return
        self.parents[member] = self._parent(admission)
        for sponsor in admission.sponsors:
            self.sponsored.setdefault(sponsor, set()).add(member)
        if mask := self._bans_against(admission):
            self._passed_on[member] |= mask
            bits = zip(self._bans, reversed(f"{mask:b}"), strict=False)
            self.removed[member] = [ban for ban, bit in bits if bit == "1"]
        else:
            self._uses[admission.invite.signature] += 1

    def _parent(self, admission: Admission) -> PeerId:
        """Return the inviter, unless the admitter may have fabricated the member."""
        invite = admission.invite
        if admission.by == invite.by or not self.has_room(invite):
            return admission.by
        # Whoever joined with this invitation knows its secret, and so may those below it.
        peer: PeerId | None = admission.by
        while peer is not None and self.admissions[peer].invite.key != invite.key:
            peer = self.parents.get(peer)
        return invite.by if peer is None else admission.by


def decide(
    admissions: Mapping[bytes, Admission],
    bans: Mapping[bytes, Ban],
    check_ins: Mapping[PeerId, CheckIn],
) -> tuple[Ranking, Bans]:
    """Apply the three rules to records keyed by id. Return the ranking and the valid bans."""
    by_signer: defaultdict[PeerId, list[Ban]] = defaultdict(list)
    for record_id in sorted(bans):
        by_signer[bans[record_id].by].append(bans[record_id])
    banned: dict[PeerId, list[Ban]] = {}
    ranking = Ranking(admissions, banned, check_ins)
    creator = next(iter(ranking.admissions), None)
    while True:
        # Ranking again after each ban would let a flood of bans cost seconds per record.
        removed = set(ranking.removed)
        is_outdated = False
        for signer in ranking.admissions:
            if signer not in by_signer or signer in banned or signer in removed:
                continue
            for ban in by_signer.pop(signer):
                if ban.member not in (signer, creator):
                    banned.setdefault(ban.member, []).append(ban)
                    removed |= ranking.removed_by(ban)
                    is_outdated |= ban.member in ranking.sponsored
        if not is_outdated:
            return ranking, banned
        # A skipped signer may have another admission. Its bans apply in the next pass.
        ranking = Ranking(admissions, banned, check_ins)
