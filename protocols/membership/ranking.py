"""Decide which admissions and bans are valid, given all known records of a swarm.

Members are *ranked*: first the creator, then those whom the creator admitted, then those whom the
first of these admitted, and so on. Timestamps only order members with the same admitter, so a false
date gains no rank over anyone else's members.

1. An admission is valid if its signer and the inviter are already members, no ban voids it, and the
   invitation has room. An invitation admits `uses` identities, including those that they invite.
2. Bans apply in the order of their signers' ranks, unless the signer is banned by then. If two
   members ban each other, the senior one stays. The creator cannot be banned.
3. A ban lists the members that the banned member had admitted and that stay (`Ban.kept`). Its other
   admissions are void, whatever their dates: they use no room, and their subjects cannot ban.

The result depends only on the set of records, not on their order of arrival: the records form a
grow-only set (Shapiro et al. 2011), and these rules resolve its conflicts.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from heapq import heappop, heappush

from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.members import Admission, Ban, Invite

Bans = Mapping[PeerId, Sequence[Ban]]  # By banned member.

_CREATOR_RANK = -1


def _sponsors(admission: Admission) -> set[PeerId]:
    """Return the admitter and the inviter. The creator has neither."""
    return {admission.by, admission.invite.by} - {admission.member}


class Ranking:
    """Everyone who was validly admitted, including banned members, in order of rank.

    Args:
        admissions: All known admissions, by record id.
        banned: The bans that are known to be valid.
        capacity: Limit on the number of members.

    Attributes:
        admissions: The record id of each member's valid admission.
        sponsors: Members that have invited or admitted another.
    """

    def __init__(self, admissions: Mapping[bytes, Admission], banned: Bans, capacity: int) -> None:
        self.admissions: dict[PeerId, bytes] = {}
        self.sponsors: set[PeerId] = set()
        self._capacity = capacity
        self._uses: Counter[bytes] = Counter()  # By the invitation's signature.
        # The chain of invitations behind each member, starting with its own.
        self._chains: dict[PeerId, tuple[Invite, ...]] = {}
        self._rank(admissions, banned)

    def __contains__(self, peer: object) -> bool:
        return peer in self.admissions

    def has_room(self, invite: Invite) -> bool:
        """Return True if the invitation and all those behind it can admit another identity."""
        chain = (invite, *self._chains.get(invite.by, ()))
        has_uses = all(self._uses[link.signature] < link.uses for link in chain)
        return has_uses and len(self.admissions) < self._capacity

    def came_with(self, peer: PeerId) -> list[PeerId]:
        """Return the others who joined through the same invitation as `peer`, even indirectly."""
        chain = self._chains.get(peer)
        if not chain:
            return []
        return [
            other
            for other, invites in self._chains.items()
            if other != peer and chain[0] in invites
        ]

    def _rank(self, admissions: Mapping[bytes, Admission], banned: Bans) -> None:
        # A heap, ordered by the admitter's rank, then the time, then the record id.
        ready: list[tuple[int, int, bytes, Admission]] = []
        waiting_for: defaultdict[PeerId, list[tuple[bytes, Admission]]] = defaultdict(list)
        for record_id, admission in admissions.items():
            if admission.is_creator:
                heappush(ready, (_CREATOR_RANK, admission.at, record_id, admission))
            else:
                for peer in {admission.by, admission.invite.by}:
                    waiting_for[peer].append((record_id, admission))

        ranks: dict[PeerId, int] = {}
        while ready:
            _, _, record_id, admission = heappop(ready)
            if not self._is_valid(admission, banned):
                continue
            ranks[admission.member] = len(ranks)
            self._admit(record_id, admission)
            for other_id, other in waiting_for.pop(admission.member, ()):
                if other.by in ranks and other.invite.by in ranks:
                    heappush(ready, (ranks[other.by], other.at, other_id, other))

    def _is_valid(self, admission: Admission, banned: Bans) -> bool:
        if admission.member in self.admissions:
            return False
        for sponsor in _sponsors(admission):
            if not all(ban.keeps(admission.member) for ban in banned.get(sponsor, ())):
                return False
        return admission.is_creator or self.has_room(admission.invite)

    def _admit(self, record_id: bytes, admission: Admission) -> None:
        invite = admission.invite
        chain = () if admission.is_creator else (invite, *self._chains[invite.by])
        self._chains[admission.member] = chain
        self.admissions[admission.member] = record_id
        self._uses.update(link.signature for link in chain)
        self.sponsors |= _sponsors(admission)


def decide(
    admissions: Mapping[bytes, Admission], bans: Mapping[bytes, Ban], capacity: int
) -> tuple[Ranking, Bans]:
    """Apply the three rules to records keyed by id. Return the ranking and the valid bans."""
    by_signer: defaultdict[PeerId, list[Ban]] = defaultdict(list)
    for record_id in sorted(bans):
        by_signer[bans[record_id].by].append(bans[record_id])
    banned: dict[PeerId, list[Ban]] = {}
    ranking = Ranking(admissions, banned, capacity)
    creator = next(iter(ranking.admissions), None)
    while True:
        signers = (peer for peer in ranking.admissions if peer in by_signer and peer not in banned)
        signer = next(signers, None)
        if signer is None:
            return ranking, banned
        valid = [ban for ban in by_signer.pop(signer) if ban.member not in (signer, creator)]
        for ban in valid:
            banned.setdefault(ban.member, []).append(ban)
        if _voids_an_admission(valid, ranking, admissions):
            ranking = Ranking(admissions, banned, capacity)


def _voids_an_admission(
    bans: Sequence[Ban], ranking: Ranking, admissions: Mapping[bytes, Admission]
) -> bool:
    sponsor_bans = {ban.member: ban for ban in bans if ban.member in ranking.sponsors}
    if not sponsor_bans:
        return False
    for member, record_id in ranking.admissions.items():
        for sponsor in _sponsors(admissions[record_id]):
            if sponsor in sponsor_bans and not sponsor_bans[sponsor].keeps(member):
                return True
    return False
