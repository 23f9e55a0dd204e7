"""Decides which admissions and bans count, given all known records of a swarm.

Members are *ranked*: the creator first, then those whom the creator let in, then those whom the
first of these let in, and so on. Members that the same one let in are ranked by the times in its
records. So a false date gains no rank above others' members.

1. An admission counts if its signer and the maker of the invitation are members already, if no ban
   has made it void, and if there is room: an invitation admits `uses` identities, including those
   whom they invite.
2. Bans count in the order of their signers' ranks, unless the signer is banned by then. So of two
   members that ban each other, the earlier one stays. No member can ban the creator.
3. A ban names the members that the banned one had let in by then (`kept`). Its other admissions are
   void, whatever their dates: they take no room, and the members whom they name can't ban.

Owns these rules. The result depends on the set of records alone, not on the order in which they
came.

Idea: a web of signed introductions, as in PGP; a grow-only set of statements (Shapiro et al. 2011)
with one rule for conflicts.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from heapq import heappop, heappush

from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.members import Admission, Ban, Invite

Bans = Mapping[PeerId, Sequence[Ban]]


class Arrivals:
    """Members in the order of their ranks, including banned ones, and the number of identities that
    came by each invitation.

    `admissions`: the mark of the record that counts, by member. `hosts`: members that have invited
    others or let them in.
    """

    def __init__(self, admissions: Mapping[bytes, Admission], banned: Bans, places: int) -> None:
        """Rank the members. `places`: for members in all."""
        self.admissions = dict[PeerId, bytes]()
        self.hosts = set[PeerId]()
        self._places = places
        self._used = Counter[bytes]()
        # The invitations by which each came, its own first.
        self._ways = dict[PeerId, tuple[Invite, ...]]()
        after = defaultdict[PeerId, list[tuple[bytes, Admission]]](list)
        # A heap: the rank of who signed it, time, mark.
        ready = list[tuple[int, int, bytes, Admission]]()
        for mark, one in admissions.items():
            if one.is_creator:
                heappush(ready, (-1, one.at, mark, one))
            else:
                for peer in {one.by, one.invite.by}:
                    after[peer].append((mark, one))
        ranks = dict[PeerId, int]()
        while ready:
            _, _, mark, one = heappop(ready)
            above = {one.by, one.invite.by} - {one.member}
            void = any(not ban.keeps(one.member) for peer in above for ban in banned.get(peer, ()))
            if void or one.member in ranks or not (one.is_creator or self.has_room(one.invite)):
                continue
            ranks[one.member] = len(ranks)
            way = () if one.is_creator else (one.invite, *self._ways[one.invite.by])
            self._ways[one.member] = way
            self.admissions[one.member] = mark
            self._used.update(invite.signature for invite in way)
            self.hosts |= above
            for other_mark, other in after.pop(one.member, ()):
                if other.by in ranks and other.invite.by in ranks:
                    heappush(ready, (ranks[other.by], other.at, other_mark, other))

    def __contains__(self, peer: object) -> bool:
        return peer in self.admissions

    def has_room(self, invite: Invite) -> bool:
        """Return True if another identity may come by an invitation."""
        way = (invite, *self._ways.get(invite.by, ()))
        return len(self.admissions) < self._places and all(
            self._used[one.signature] < one.uses for one in way
        )

    def came_with(self, peer: PeerId) -> list[PeerId]:
        """Return the others that came by the invitation of `peer`, and those invited by them."""
        own = next(iter(self._ways.get(peer, ())), None)
        return [
            other
            for other, way in self._ways.items()
            if other != peer and own is not None and own in way
        ]


def decide(
    admissions: Mapping[bytes, Admission], bans: Mapping[bytes, Ban], places: int
) -> tuple[Arrivals, Bans]:
    """Return the ranked members, and the bans that count, by banned member.

    Records are given by their marks.
    """
    made = defaultdict[PeerId, list[Ban]](list)
    for mark in sorted(bans):
        made[bans[mark].by].append(bans[mark])
    banned = dict[PeerId, list[Ban]]()
    came = Arrivals(admissions, banned, places)
    creator = next(iter(came.admissions), None)
    while (
        speaker := next(
            (peer for peer in came.admissions if peer in made and peer not in banned), None
        )
    ) is not None:
        said = [ban for ban in made.pop(speaker) if ban.member not in (speaker, creator)]
        for ban in said:
            banned.setdefault(ban.member, []).append(ban)
        if _make_void(said, came, admissions):
            came = Arrivals(admissions, banned, places)
    return came, banned


def _make_void(bans: Sequence[Ban], came: Arrivals, admissions: Mapping[bytes, Admission]) -> bool:
    """Return True if any admission that counts is void by these bans."""
    hosts = {ban.member: ban for ban in bans if ban.member in came.hosts}
    if not hosts:
        return False
    for mark in came.admissions.values():
        one = admissions[mark]
        if any(
            peer in hosts and not hosts[peer].keeps(one.member)
            for peer in {one.by, one.invite.by} - {one.member}
        ):
            return True
    return False
