"""Membership follows from admission records and bans, in whatever order they arrive."""

import itertools
import random
from dataclasses import replace

import pytest

from p2pnode.protocols.membership.roster import EARLY_MAX, Roster
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.limits import LAPTOP, Limits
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


def invitation(
    by: Identity, uses: int, number: int = 0, expires: int = EXPIRY_MAX, epoch: int = 0
) -> Invite:
    """Return an invitation signed by a node."""
    seed = by.peer + number.to_bytes(4, "big")
    signed_invite = sign_invite(by, SWARM_ID, seed, uses, expires, epoch)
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


class Swarm:
    """All records of a swarm, and the creator, who knows them."""

    def __init__(self, limits: Limits = LAPTOP) -> None:
        self.records: list[Record] = [(ADMISSION, sign_creator_admission(CREATOR, NUMBER))]
        self.roster = Roster(SWARM_ID, self.records, limits)
        self._numbers = itertools.count()

    @property
    def members(self) -> list[int]:
        numbers = {identity(number).peer: number for number in range(100)}
        return [numbers[peer] for peer in self.roster.members]

    def put(self, kind: RecordKind, record: SignedRecord) -> None:
        self.records.append((kind, record))
        _, fault = self.roster.add(kind, [record])
        assert fault is None

    def invite(self, uses: int = 20) -> Invite:
        return invitation(CREATOR, uses, next(self._numbers), epoch=self.roster.epoch)

    def admit(self, member: int, invite: Invite, by: int = 0) -> bool:
        """Have an honest member admit a peer. Return False if it refuses."""
        peer = identity(member).peer
        proof = ticket(peer, invite, identity(by))
        record = self.roster.admission(identity(by), peer, invite, proof, at=len(self.records))
        if record is not None:
            self.put(ADMISSION, record)
        return record is not None

    def forge(self, member: int, invite: Invite, by: int, at: int = 0) -> None:
        """Sign an admission without any check, as whoever holds the invitation can."""
        self.put(ADMISSION, admission(identity(member).peer, invite, identity(by), at))

    def ban(self, member: int) -> None:
        self.put(BAN, self.roster.ban(CREATOR, identity(member).peer, b"next key"))


def test_any_member_admits_the_holder_of_the_creators_invitation() -> None:
    swarm = Swarm()
    invite = swarm.invite()
    assert swarm.admit(3, invite)
    assert swarm.admit(1, invite, by=3)
    assert not swarm.admit(2, invite, by=9), "only a member admits"
    assert not swarm.admit(2, invitation(identity(1), 5), by=1), "only the creator invites"
    assert swarm.members == [0, 3, 1]


def test_invitation_admits_only_its_uses() -> None:
    swarm = Swarm()
    invite = swarm.invite(uses=2)
    assert [swarm.admit(member, invite) for member in (1, 1, 2, 3)] == [True, False, True, False]
    swarm.forge(3, invite, by=1)
    assert set(swarm.members) == {0, 1, 2, 3}, "a concurrent admission displaces nobody"


def test_ban_removes_whoever_the_creator_did_not_know() -> None:
    swarm = Swarm()
    invite = swarm.invite()
    other_invite = swarm.invite()
    for member in (1, 2):
        swarm.admit(member, invite)
    swarm.admit(3, invite, by=2)
    swarm.ban(2)
    swarm.forge(4, invite, by=1)  # Node 1 has missed the ban.
    swarm.forge(5, other_invite, by=3)
    assert not swarm.admit(6, invite)
    assert swarm.members == [0, 1, 3]

    new_invite = swarm.invite()
    assert swarm.admit(4, new_invite, by=1)
    assert not swarm.admit(2, new_invite)
    swarm.forge(2, new_invite, by=4)
    swarm.ban(1)
    assert swarm.members == [0, 3, 4]


@pytest.mark.parametrize("seed", range(8))
def test_membership_does_not_depend_on_record_order(seed: int) -> None:
    draw = random.Random(seed)
    swarm = Swarm()
    invites = [swarm.invite()]
    for _ in range(40):
        member = draw.randrange(1, 12)
        if draw.random() < 0.1:
            swarm.ban(member)
            invites.append(swarm.invite())
        else:
            swarm.forge(member, draw.choice(invites), by=draw.randrange(12), at=draw.randrange(9))

    shuffled = draw.sample(swarm.records, len(swarm.records))
    other = Roster(SWARM_ID)
    for kind, record in shuffled:
        other.add(kind, [record])
    for kind, record in shuffled:  # A reconciliation resends what an earlier ban had ruled out.
        other.add(kind, [record])
    for kind, record in shuffled:
        swarm.roster.add(kind, [record])
    for roster in (other, Roster(SWARM_ID, shuffled)):
        assert list(roster.members.items()) == list(swarm.roster.members.items())
        assert roster.banned == swarm.roster.banned


@pytest.mark.parametrize("is_creator_known", [True, False])
def test_only_the_creator_invites_and_bans(is_creator_known: bool) -> None:
    swarm = Swarm()
    swarm.admit(1, swarm.invite())
    swarm.admit(2, swarm.invite())
    member = identity(1)
    ban = Ban(identity(2).peer, member.peer, epoch=1, secret=b"", kept=b"")
    roster = swarm.roster if is_creator_known else Roster(SWARM_ID)
    for kind, record in (
        (BAN, sign_record(member, BAN, SWARM_ID, ban)),
        (ADMISSION, admission(identity(3).peer, invitation(member, 5), member, 1)),
    ):
        added, fault = roster.add(kind, [record])
        assert (added, fault is not None) == ([], is_creator_known)
    roster.add(ADMISSION, [record for _, record in swarm.records])
    assert list(roster.members) == [identity(number).peer for number in range(3)]
    assert not roster.banned


def test_full_roster_admits_and_displaces_nobody() -> None:
    swarm = Swarm(replace(LAPTOP, roster_max=3))
    invite = swarm.invite()
    assert [swarm.admit(member, invite) for member in (1, 2, 3)] == [True, True, False]
    for member in range(10, 20):
        swarm.forge(member, invite, by=1, at=0)
    assert (swarm.members, swarm.roster.is_full) == ([0, 1, 2], True)
    swarm.ban(1)
    assert swarm.admit(3, swarm.invite())


@pytest.mark.parametrize(
    "how",
    ["signature", "by", "invitation", "ticket", "another's ticket", "date", "creator", "swarm"],
)
def test_invalid_record_is_refused(how: str) -> None:
    swarm = Swarm()
    invite = swarm.invite()
    at = 5
    attacker = identity(1)
    victim = PeerId(identity(2).peer)
    swarm.admit(1, swarm.invite())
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
    swarm = Swarm(replace(LAPTOP, bans_max=2))
    for member in range(1, 6):
        swarm.ban(member)
    assert (len(swarm.roster.banned), swarm.roster.epoch, swarm.roster.can_ban) == (2, 5, False)

    newcomer = Roster(SWARM_ID)
    invite = swarm.invite()
    for member in range(1, 2 * EARLY_MAX):
        newcomer.add(ADMISSION, [admission(identity(member).peer, invite, CREATOR, 1)])
    newcomer.add(ADMISSION, [sign_creator_admission(CREATOR, NUMBER)])
    assert len(newcomer.members) == 1 + EARLY_MAX


def test_every_author_counts_in_an_open_swarm() -> None:
    roster = Roster()
    assert roster.is_open
    assert identity(5).peer in roster
