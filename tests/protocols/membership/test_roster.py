"""Membership follows from admission records and bans, in whatever order they arrive."""

from __future__ import annotations

import itertools
import random
from dataclasses import replace

import pytest

from p2pnode.protocols.membership.roster import EARLY_MAX, Roster
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.members import (
    EXPIRY_MAX,
    SKEW_S_MAX,
    Admission,
    Ban,
    Invite,
    sign_creator_admission,
    sign_invite,
    sign_ticket,
    swarm_id_of,
)
from p2pnode.protocols.wire.messages import RecordKind, SignedRecord
from p2pnode.protocols.wire.signatures import sign_record
from tests.support.core import identity

NUMBER = b"once".ljust(32)
CREATOR = identity(0)
SWARM_ID = swarm_id_of(CREATOR.peer, NUMBER)
ADMISSION = RecordKind.ADMISSION
BAN = RecordKind.BAN

Record = tuple[RecordKind, SignedRecord]


SEEDS = dict[bytes, bytes]()  # of all invitations, by their keys


def invitation(by: Identity, uses: int, number: int = 0, expires: int = EXPIRY_MAX) -> Invite:
    """Return an invitation signed by a node."""
    seed = by.peer + number.to_bytes(4, "big")
    signed_invite = sign_invite(by, SWARM_ID, seed, uses, expires)
    SEEDS[signed_invite.key] = seed
    return signed_invite


def ticket(member: PeerId, invite: Invite, by: Identity) -> bytes:
    """Return the proof, for `by`, that a peer holds an invitation."""
    return sign_ticket(SEEDS[invite.key], SWARM_ID, member, by.peer)


def admission(
    member: PeerId, invite: Invite, by: Identity, at: int, proof: bytes | None = None
) -> SignedRecord:
    """Return the record that `by` has admitted a peer."""
    content = Admission(
        member, invite, by.peer, at, ticket(member, invite, by) if proof is None else proof
    )
    return sign_record(by, ADMISSION, SWARM_ID, content)


def ban_record(by: int, *members: int) -> list[SignedRecord]:
    """Return bans that keep none of the banned members' invitees."""
    contents = [Ban(identity(member).peer, identity(by).peer, b"", b"") for member in members]
    return [sign_record(identity(by), BAN, SWARM_ID, content) for content in contents]


class Swarm:
    """All records of a swarm, and a node that knows them."""

    def __init__(self) -> None:
        self.records: list[Record] = [(ADMISSION, sign_creator_admission(CREATOR, NUMBER))]
        self.roster = Roster(SWARM_ID, self.records)
        self._numbers = itertools.count()

    def invite(self, by: int, uses: int = 20) -> Invite:
        return invitation(identity(by), uses, next(self._numbers))

    def admit(self, member: int, invite: Invite, by: int = 0, at: float = 100.0) -> bool:
        peer = identity(member).peer
        host = identity(by)
        record = self.roster.admission(host, peer, invite, ticket(peer, invite, host), at)
        if record is not None:
            self.put(ADMISSION, record)
        return record is not None

    def ban(self, by: int, *members: int, kept: tuple[int, ...] = ()) -> None:
        for record in self.roster.ban(
            identity(by),
            [identity(member).peer for member in members],
            b"next key",
            kept=[identity(member).peer for member in kept],
        ):
            self.put(BAN, record)

    def put(self, kind: RecordKind, *records: SignedRecord) -> None:
        assert self.roster.add(kind, records)[1] is None
        self.records += [(kind, record) for record in records]

    @property
    def members(self) -> set[int]:
        return numbers(self.roster)


def numbers(roster: Roster) -> set[int]:
    known = {identity(number).peer: number for number in range(60)}
    return {known[peer] for peer in roster.members}


def test_members_are_the_creator_and_invited_peers() -> None:
    swarm = Swarm()
    assert swarm.members == {0}
    invite = swarm.invite(0)
    assert swarm.admit(1, invite)
    assert not swarm.admit(1, invite), "it is a member"
    assert swarm.admit(2, invite, by=1), "any member can admit others"
    assert swarm.admit(3, swarm.invite(2), by=1)
    assert swarm.members == {0, 1, 2, 3}
    assert not swarm.admit(4, swarm.invite(9)), "a stranger cannot invite"
    assert not swarm.admit(4, invite, by=9)
    assert identity(4).peer not in swarm.roster
    assert swarm.roster.members[identity(3).peer].invite.by == identity(2).peer


def test_invitation_counts_only_its_direct_uses() -> None:
    swarm = Swarm()
    invite = swarm.invite(0, uses=2)
    assert swarm.admit(1, invite)
    wide = swarm.invite(1, uses=10)
    assert all(swarm.admit(member, wide, by=1) for member in range(10, 20))
    assert not swarm.admit(20, wide, by=1)
    assert swarm.admit(2, invite)
    assert not swarm.admit(3, invite)


@pytest.mark.parametrize("seed", range(20))
def test_membership_does_not_depend_on_record_order(seed: int) -> None:
    drawn = random.Random(seed)
    swarm = Swarm()
    for member in range(1, 25):
        inviter, by = (drawn.choice(sorted(swarm.members)) for _ in range(2))
        swarm.admit(
            member,
            swarm.invite(inviter, uses=drawn.choice([1, 3, 20])),
            by,
            at=drawn.uniform(0, 50),
        )
    for _ in range(drawn.randrange(6)):
        by, victim = drawn.sample(sorted(swarm.members), 2)
        swarm.ban(by, victim)
    others = [Roster(SWARM_ID), Roster(SWARM_ID)]
    for other in others:
        shuffled = drawn.sample(swarm.records, len(swarm.records))
        for kind, record in shuffled:
            other.add(kind, [record])
    for other in others:
        assert other.members == swarm.roster.members
        assert other.banned == swarm.roster.banned


def test_senior_member_wins_a_mutual_ban() -> None:
    for first, second in ((1, 2), (2, 1)):
        swarm = Swarm()
        apart = Swarm()
        for view in (swarm, apart):
            view.admit(1, view.invite(0), at=10)
            view.admit(2, view.invite(0), at=20)
        swarm.ban(first, second)
        apart.ban(second, first)
        assert apart.members == {0, second}, "until it receives the other ban"
        for kind, record in apart.records:
            swarm.roster.add(kind, [record])
        assert swarm.members == {0, 1}


def test_creator_cannot_be_banned_and_voids_bans_by_those_it_bans() -> None:
    swarm = Swarm()
    for member in (1, 2, 3):
        swarm.admit(member, swarm.invite(0))
    swarm.ban(1, 0, 2, 3)
    assert swarm.members == {0, 1}
    swarm.ban(0, 1)
    assert swarm.members == {0, 2, 3}


def test_ban_keeps_listed_members_and_voids_backdated_admissions() -> None:
    swarm = Swarm()
    swarm.admit(1, swarm.invite(0), at=10)
    invite = swarm.invite(1)
    swarm.admit(2, invite, by=1, at=20)
    swarm.ban(0, 1, kept=(2,))
    assert swarm.members == {0, 2}
    swarm.put(ADMISSION, admission(identity(3).peer, invite, identity(1), 15))
    assert swarm.members == {0, 2}
    assert swarm.admit(3, swarm.invite(0)), "admitted by another member's invitation"
    assert swarm.members == {0, 2, 3}


def test_ban_removes_the_subtree_except_for_kept_branches() -> None:
    swarm = Swarm()
    for member, inviter in {1: 0, 2: 1, 3: 2, 4: 3, 5: 2, 6: 5, 7: 0}.items():
        assert swarm.admit(member, swarm.invite(inviter), by=inviter)
    assert len(swarm.roster.subtree(identity(1).peer)) == 5
    swarm.ban(7, 1, kept=(3,))
    assert swarm.members == {0, 3, 4, 7}
    assert not swarm.roster.records_for(BAN, identity(2).peer), "it holds the next key"
    newcomer = Roster(SWARM_ID)
    for kind in (ADMISSION, BAN):
        records = swarm.roster.records_for(kind, CREATOR.peer).values()
        newcomer.add(kind, [record.signed for record in records])
    assert numbers(newcomer) == {0, 3, 4, 7}


def test_member_that_bans_its_inviter_stays() -> None:
    swarm = Swarm()
    for member, inviter in {1: 0, 2: 1, 3: 1, 4: 2}.items():
        assert swarm.admit(member, swarm.invite(inviter), by=inviter)
    swarm.ban(2, 1)
    assert swarm.members == {0, 2, 4}


# --- attacks by members ---------------------------------------------------------------------------


def test_backdated_sybils_are_not_members_and_cannot_ban() -> None:
    swarm = Swarm()
    invite = swarm.invite(0)
    for member in range(1, 9):
        swarm.admit(member, invite, at=100 * member)
    swarm.ban(0, 1)
    for name in (50, 51):
        swarm.put(ADMISSION, admission(identity(name).peer, invite, identity(1), 101))
        swarm.put(BAN, *ban_record(name, *range(2, 9)))
        assert not swarm.roster.records_for(BAN, identity(name).peer), (
            "nor does it learn the new key"
        )
    assert swarm.members == {0, *range(2, 9)}


def test_sybils_do_not_displace_other_members() -> None:
    swarm = Swarm()
    invite = swarm.invite(0, uses=20)
    honest = range(1, 20)
    for member in honest:
        swarm.admit(member, invite, at=100 * member)
    for name in range(30, 50):
        swarm.put(ADMISSION, admission(identity(name).peer, invite, identity(1), 101))
    assert swarm.members >= {*honest}
    swarm.ban(0, 1)
    assert swarm.members == {0, *honest} - {1}


def test_second_admission_does_not_capture_a_member() -> None:
    swarm = Swarm()
    for member, inviter in {1: 0, 2: 0, 3: 2}.items():
        swarm.admit(member, swarm.invite(inviter), by=inviter, at=member)
    check_in = swarm.roster.check_in(identity(3), 10)
    assert check_in is not None
    swarm.put(RecordKind.CHECK_IN, check_in)
    swarm.put(ADMISSION, admission(identity(3).peer, swarm.invite(1), identity(1), 0))
    assert swarm.roster.parents[identity(3).peer] == identity(2).peer
    assert not swarm.roster.subtree(identity(1).peer)


def test_falsely_banned_members_return_when_the_signer_is_banned() -> None:
    swarm = Swarm()
    swarm.admit(1, swarm.invite(0), at=1)
    swarm.admit(2, swarm.invite(0, uses=1000), at=2)
    everybody = [*range(3, 3 + 2 * EARLY_MAX)]
    invite = swarm.invite(2, uses=1000)
    for member in everybody:
        swarm.admit(member, invite, by=2 if member < 10 else member - 1)
    swarm.put(BAN, *ban_record(1, 2))
    assert len(swarm.roster.members) == 2
    swarm.ban(0, 1)
    assert len(swarm.roster.members) == 2 + len(everybody)


def test_effective_bans_are_kept_before_bans_of_unknown_peers() -> None:
    swarm = Swarm()
    for member in range(1, 41):
        swarm.admit(member, swarm.invite(0))
    swarm.ban(0, *range(21, 41))
    for by in range(1, 21):
        nobodies = [Identity(bytes([7, number, by, 0]) * 8).peer for number in range(14)]
        contents = [Ban(peer, identity(by).peer, b"", b"") for peer in nobodies]
        swarm.put(BAN, *(sign_record(identity(by), BAN, SWARM_ID, content) for content in contents))
    assert swarm.members == {*range(21)}
    swarm.ban(0, *range(1, 21))
    assert swarm.members == {0}


def test_junk_bans_do_not_evict_other_signers_bans() -> None:
    limits = replace(LAPTOP, bans_max=64)
    swarm = Swarm()
    swarm.roster = Roster(SWARM_ID, swarm.records, limits=limits)
    for member in range(1, 9):
        swarm.admit(member, swarm.invite(0))
    swarm.ban(3, 8)
    nobodies = [
        Identity(bytes([7, number % 256, number // 256, 0]) * 8).peer
        for number in range(2 * limits.bans_max)
    ]
    for peer in nobodies:
        swarm.put(
            BAN, sign_record(identity(1), BAN, SWARM_ID, Ban(peer, identity(1).peer, b"", b""))
        )
    swarm.ban(2, 7)
    assert swarm.members == {0, 1, 2, 3, 4, 5, 6}
    swarm.ban(0, 1)
    assert swarm.members == {0, 2, 3, 4, 5, 6}
    assert len(swarm.roster._bans) <= limits.bans_max


@pytest.mark.parametrize(
    "how",
    ["signature", "by", "invitation", "ticket", "another's ticket", "date", "creator", "swarm"],
)
def test_invalid_record_is_refused(how: str) -> None:
    swarm = Swarm()
    invite = swarm.invite(0)
    at = 5
    attacker = identity(1)
    victim = PeerId(identity(2).peer)
    swarm.admit(1, swarm.invite(0))
    record = admission(victim, invite, CREATOR, at)
    bad = {
        "signature": replace(record, signature=bytes(64)),
        "by": sign_record(
            attacker,
            ADMISSION,
            SWARM_ID,
            Admission(victim, invite, CREATOR.peer, at, ticket(victim, invite, CREATOR)),
        ),
        "invitation": admission(victim, replace(invite, uses=999), attacker, at),
        "ticket": admission(victim, invite, attacker, at, ticket(attacker.peer, invite, attacker)),
        "another's ticket": admission(
            victim, invite, attacker, at, ticket(victim, invite, CREATOR)
        ),
        "date": admission(
            victim, invitation(CREATOR, 5, expires=100), CREATOR, 100 + SKEW_S_MAX + 1
        ),
        "creator": sign_creator_admission(attacker, NUMBER),
        "swarm": sign_record(
            CREATOR,
            ADMISSION,
            bytes(8),
            Admission(victim, invite, CREATOR.peer, at, ticket(victim, invite, CREATOR)),
        ),
    }[how]
    good = admission(identity(3).peer, invite, CREATOR, at)
    fresh, fault = swarm.roster.add(ADMISSION, [good, bad, record])
    assert fault is not None
    assert [content.member for _, content in fresh] == [identity(3).peer], (
        "earlier records are kept"
    )


def test_the_tables_are_bounded() -> None:
    small = replace(LAPTOP, roster_max=10, bans_max=4)
    swarm = Swarm()
    for member in range(1, 20):
        swarm.admit(member, swarm.invite(0))
    swarm.ban(5, *range(10, 20))
    known = Roster(SWARM_ID, swarm.records, small)
    assert len(known.members) <= small.roster_max
    assert sum(map(len, known.banned.values())) <= small.bans_max
    strangers = [Identity(bytes([9, number]) * 16) for number in range(100)]
    for stranger in strangers:
        known.add(ADMISSION, [admission(stranger.peer, invitation(stranger, 5), identity(50), 1)])
    assert len(known.members) <= small.roster_max


def test_every_author_counts_in_an_open_swarm() -> None:
    roster = Roster()
    assert roster.is_open
    assert identity(5).peer in roster
