"""A full roster is shared fairly, whatever one member signs and however many identities pass."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable
from dataclasses import replace
from hashlib import sha512
from unittest.mock import Mock, create_autospec

import pytest

from p2pnode.network.access.keyring import KEYS_MAX, Keyring
from p2pnode.protocols.membership.ranking import Ranking
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.limits import EDGE, LAPTOP, Limits
from p2pnode.protocols.wire.members import (
    EXPIRY_MAX,
    MEMBERSHIP_DECODERS,
    USES_MAX,
    Admission,
    Ban,
    Invite,
    sign_creator_admission,
    swarm_id_of,
)
from p2pnode.protocols.wire.messages import RecordKind, SignedRecord
from p2pnode.protocols.wire.signatures import sign_record
from tests.support.core import identity

DAY_S = 86_400
NOW = 1_800_000_000
SMALL = replace(LAPTOP, roster_max=64, bans_max=64)
SWARM_ID = swarm_id_of(identity(0).peer, bytes(32))
ADMISSION = RecordKind.ADMISSION
BAN = RecordKind.BAN
CHECK_IN = RecordKind.CHECK_IN


def new_roster(limits: Limits) -> Roster:
    """Return a roster that skips signature checks, which test_roster.py covers."""
    creator = sign_creator_admission(identity(0), bytes(32))
    return Roster(SWARM_ID, [(ADMISSION, creator)], limits, verify=lambda *_: True)


class History:
    """A node's roster, and all records that it was given."""

    def __init__(self, limits: Limits = SMALL) -> None:
        self.roster = new_roster(limits)
        self.records: list[tuple[RecordKind, SignedRecord]] = []
        self._numbers = itertools.count()

    def key(self) -> Identity:
        return Identity(sha512(str(next(self._numbers)).encode()).digest()[:32])

    def invite(self, by: Identity) -> Invite:
        unique = sha512(str(next(self._numbers)).encode()).digest()
        return Invite(by.peer, unique[:32], USES_MAX, EXPIRY_MAX, unique)

    def admission(
        self, member: Identity, by: Identity, at: int = NOW, invite: Invite | None = None
    ) -> SignedRecord:
        content = Admission(member.peer, invite or self.invite(by), by.peer, at, bytes(64))
        return sign_record(by, ADMISSION, SWARM_ID, content)

    def admit(self, by: Identity, at: int = NOW, invite: Invite | None = None) -> Identity:
        member = self.key()
        self.put(ADMISSION, [self.admission(member, by, at, invite)])
        return member

    def check_in(self, members: Iterable[Identity], at: int) -> None:
        records = (self.roster.check_in(member, at) for member in members)
        self.put(CHECK_IN, [record for record in records if record is not None])

    def put(self, kind: RecordKind, records: list[SignedRecord]) -> None:
        assert self.roster.add(kind, records)[1] is None
        self.records += [(kind, record) for record in records]


def synchronize(source: Roster, target: Roster) -> None:
    for kind in MEMBERSHIP_DECODERS:
        records = source.records_for(kind, identity(0).peer).values()
        assert target.add(kind, [record.signed for record in records])[1] is None


def peers(members: Iterable[Identity]) -> set[PeerId]:
    return {member.peer for member in members}


def flood(shape: str, at: int) -> tuple[History, Identity, list[Identity]]:
    """Have the first member admit 100 fake identities. Return it and the later honest members."""
    history = History()
    creator = identity(0)
    shared = history.invite(creator)
    attacker = history.admit(creator, NOW - DAY_S, shared)
    honest = [creator, *(history.admit(creator, invite=shared) for _ in range(8))]
    for _ in range(8):
        honest.append(history.admit(honest[-1]))
    honest.append(history.admit(honest[1], invite=shared))
    keys = [attacker]
    records = []
    for number in range(100):
        by = {"wide": attacker, "deep": keys[-1]}.get(shape, keys[number // 3])
        keys.append(history.key())
        invite = shared if shape == "the creator's invitation" else None
        records.append(history.admission(keys[-1], by, at, invite))
    history.put(ADMISSION, records)
    history.check_in(keys, at)
    return history, attacker, honest


@pytest.mark.parametrize("at", [0, NOW, EXPIRY_MAX], ids=["backdated", "now", "postdated"])
@pytest.mark.parametrize("shape", ["wide", "deep", "bushy", "the creator's invitation"])
def test_flood_displaces_nobody_and_ends_with_one_ban(shape: str, at: int) -> None:
    history, attacker, honest = flood(shape, at)
    roster = history.roster
    assert len(roster.members) == SMALL.roster_max
    assert roster.has_seat_below(honest[-1].peer, NOW + 1)
    honest += [history.admit(honest[-1], NOW + 1), history.admit(identity(0), NOW + 1)]
    assert peers(honest) <= roster.members.keys()

    history.put(BAN, roster.ban(honest[3], [attacker.peer], b"key", at=NOW))
    assert roster.members.keys() == peers(honest)
    assert len(roster.records_for(ADMISSION, honest[0].peer)) == len(honest) + 1


@pytest.mark.parametrize("shape", ["wide", "bushy"])
def test_seats_do_not_depend_on_record_order(shape: str) -> None:
    history, _, _ = flood(shape, NOW)
    for seed in range(3):
        other = new_roster(SMALL)
        for kind, record in random.Random(seed).sample(history.records, len(history.records)):
            other.add(kind, [record])
        synchronize(history.roster, other)  # Few records may wait for their signer's admission.
        assert other.members == history.roster.members


def test_flood_of_bans_does_not_evict_an_honest_ban() -> None:
    history, attacker, honest = flood("wide", NOW)
    banned = honest[-1].peer
    history.put(BAN, history.roster.ban(honest[-2], [banned], b"key", at=NOW))
    made_up = history.roster.subtree(attacker.peer)
    signers = [history.admit(attacker, NOW + 1) for _ in range(4)]
    for signer in signers:
        history.put(BAN, history.roster.ban(signer, made_up[:30], b"key", at=EXPIRY_MAX))
    assert banned in history.roster.banned


def test_flood_does_not_displace_members_that_are_offline() -> None:
    history, _, honest = flood("wide", EXPIRY_MAX)
    history.check_in(honest[:4], NOW + 365 * DAY_S)
    assert peers(honest[4:]) <= {*history.roster.dormant}
    assert peers(honest) <= history.roster.members.keys()


def test_retired_member_returns_by_checking_in() -> None:
    history = History()
    away = history.admit(identity(0))
    its_roster = new_roster(SMALL)
    synchronize(history.roster, its_roster)
    for day in range(1, 200):
        history.admit(identity(0), NOW + day * DAY_S)
    assert away.peer not in history.roster
    check_in = its_roster.check_in(away, NOW + 200 * DAY_S)
    assert check_in is not None
    its_roster.add(CHECK_IN, [check_in])
    synchronize(its_roster, history.roster)
    assert away.peer in history.roster


@pytest.mark.long
@pytest.mark.parametrize("are_banned", [False, True])
def test_three_new_identities_a_day_for_five_years(are_banned: bool) -> None:
    """The creator is gone. Records arrive every four weeks, which keeps the test cheap."""
    history = History(EDGE)
    roster = history.roster
    host = history.admit(identity(0))
    friend = history.admit(host)
    regulars = [host, friend, *(history.admit(friend) for _ in range(30))]
    ring = Keyring("swarm", SWARM_ID)
    stale = new_roster(EDGE)
    for first_day in range(0, 5 * 365, 28):
        times = [NOW + day * DAY_S for day in range(first_day, first_day + 28) for _ in range(3)]
        containers = [history.key() for _ in times]
        history.check_in(regulars, times[0])
        records = [
            history.admission(key, host, at) for key, at in zip(containers, times, strict=True)
        ]
        history.put(ADMISSION, records)
        assert peers([*regulars, *containers]) <= roster.members.keys()
        if not first_day:
            synchronize(roster, stale)
        if are_banned:
            ring = ring.plus([ring.new_key()])
            history.put(BAN, roster.ban(host, [*peers(containers)], b"key", at=times[-1]))
            assert roster.members.keys() == peers([identity(0), *regulars])
        assert len(roster.signatures) <= 4 * EDGE.roster_max
        assert len(ring.keys) <= KEYS_MAX

    newcomer = new_roster(EDGE)
    members = roster.members
    for source, target in ((stale, roster), (roster, stale), (roster, newcomer)):
        synchronize(source, target)
    assert members == roster.members == stale.members == newcomer.members


@pytest.mark.parametrize("shape", ["side by side", "each bans its inviter"])
def test_flood_of_banned_sponsors_takes_few_rankings(
    shape: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = History(LAPTOP)
    keys = [history.admit(identity(0))]
    admissions = []
    pairs = []
    for _ in range(40):
        signer, sponsor, guest = history.key(), history.key(), history.key()
        if shape == "side by side":
            invited = [(signer, keys[0]), (sponsor, signer), (guest, sponsor)]
        else:
            invited = [(sponsor, keys[-1]), (signer, sponsor), (guest, sponsor)]
        admissions += [history.admission(*pair, NOW + turn) for turn, pair in enumerate(invited)]
        keys.append(signer)
        pairs += [(signer, sponsor), (guest, signer)]
    history.put(ADMISSION, admissions)
    bans = [history.roster.ban(by, [member.peer], b"key")[0] for by, member in pairs]

    rankings = Mock(wraps=Ranking)
    monkeypatch.setattr("p2pnode.protocols.membership.ranking.Ranking", rankings)
    history.put(BAN, bans)
    assert history.roster.members.keys() == peers([identity(0), *keys])
    assert rankings.call_count <= 2


def test_chain_of_banned_members_reads_each_ban_a_few_times(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    history = History()
    chain = [history.admit(identity(0))]
    for _ in range(30):
        chain.append(history.admit(chain[-1]))
    attacker, *banned, last = (member.peer for member in chain)
    bans = history.roster.ban(chain[0], banned, b"key", kept=[last])

    kept_tags = create_autospec(Ban.kept_tags, side_effect=Ban.kept_tags)
    monkeypatch.setattr(Ban, "kept_tags", kept_tags)
    history.put(BAN, bans)
    assert history.roster.members.keys() == {identity(0).peer, attacker, last}
    assert kept_tags.call_count <= 2 * len(bans)
