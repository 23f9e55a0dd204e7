"""The admission check of an invitation-only swarm, without a network."""

import itertools
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.config.invitation import Invitation
from p2pnode.network.access import keyring
from p2pnode.network.access.keyring import KEYS_MAX, Key, Keyring, create_keyring
from p2pnode.network.access.policy import Access, AccessChange
from p2pnode.network.admission import CREDENTIALS_BYTES_MAX, OpenAdmission
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.members import SKEW_S_MAX, Invite, sign_creator_admission, sign_invite
from p2pnode.protocols.wire.messages import RecordKind
from p2pnode.status.link_failures import LinkFailure
from p2pnode.status.network import AccessState
from tests.support.access import ban, sync_roster, take

NOW = 1_800_000_000.0
numbers = itertools.count(1)


def new_identity() -> Identity:
    return Identity(next(numbers).to_bytes(32, "big"))


def some_peer() -> PeerId:
    return new_identity().peer


class Clock:
    """A clock that the test advances."""

    def __init__(self) -> None:
        self.now = NOW

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


# --- helpers --------------------------------------------------------------------------------------


def make_access(
    identity: Identity,
    ring: Keyring,
    clock: Callable[[], float],
    roster: Roster | None = None,
    **more: Any,
) -> Access:
    """Return an `Access` that signs admissions, as a node's core would."""
    records = (
        [(RecordKind.ADMISSION, sign_creator_admission(identity, ring.created))]
        if ring.created
        else []
    )
    made = Access(identity, ring, roster or Roster(ring.swarm_id, records), clock=clock, **more)
    made.admitted = partial(admit, made)
    return made


def admit(member: Access, peer: PeerId, invite: Invite, ticket: bytes) -> None:
    record = member.roster.admission(member.identity, peer, invite, ticket, member._clock())
    take(member, RecordKind.ADMISSION, [record] if record else [])


def creator(clock: Callable[[], float]) -> Access:
    identity = new_identity()
    return make_access(identity, create_keyring(identity, "greenhouse"), clock)


def with_invitation(
    invitation: Invitation, clock: Callable[[], float], identity: Identity | None = None
) -> Access:
    """Return a newcomer that holds `invitation`."""
    return make_access(
        identity or new_identity(),
        Keyring(invitation.swarm, invitation.swarm_id, (), invitation),
        clock,
    )


def invited(by: Access, clock: Clock, seconds: int = 3600, uses: int = 20) -> Access:
    """Return a newcomer with a fresh invitation from `by`."""
    expires = int(clock()) + seconds
    return with_invitation(
        by.keyring.invite(by.identity, (), expires, uses, by.roster.epoch), clock
    )


def meet(dialer: Access, listener: Access) -> bool:
    """Run the admission check as a transport does, and return True if it passes."""
    if dialer.tag != listener.tag or not (
        dialer.allows(listener.peer) and listener.allows(dialer.peer)
    ):
        return False
    credentials = dialer.credentials(listener.peer)
    answer = listener.verify(dialer.peer, credentials)
    assert len(credentials) <= CREDENTIALS_BYTES_MAX
    assert answer is None or len(answer) <= CREDENTIALS_BYTES_MAX
    return answer is not None and dialer.verify_reply(listener.peer, answer) == ""


def members(clock: Clock, count: int) -> list[Access]:
    """Return `count` members that have all met."""
    first = creator(clock)
    group = [first]
    for _ in range(count - 1):
        clock.now += 1  # Gives each member a later admission time.
        group.append(invited(first, clock))
        assert meet(group[-1], first)
        sync_roster(first, *group[1:])
        assert all(meet(group[-1], other) for other in group[:-1])
    return group


def newcomer_with_keys_of(member: Access) -> Access:
    """Return a new identity that holds the keys of `member`."""
    return make_access(new_identity(), replace(member.keyring, created=b""), member._clock)


# --- admission ------------------------------------------------------------------------------------


def test_invitation_admits_and_delivers_keys(clock: Clock) -> None:
    alice = creator(clock)
    bob = invited(alice, clock)
    assert (alice.status, bob.status, alice.is_alone) == (
        AccessState.INVITED,
        AccessState.JOINING,
        True,
    )
    assert not meet(alice, bob), "a node that is not admitted yet admits no peer"
    assert meet(bob, alice)
    assert bob.keyring.keys == alice.keyring.keys
    assert (bob.status, alice.is_alone) == (AccessState.INVITED, False)
    assert bob.unused_invitation is not None, (
        "another member may have to admit it if Alice forgets it"
    )
    sync_roster(alice, bob)
    assert bob.unused_invitation is None
    assert not meet(invited(bob, clock), alice), "only the creator signs invitations"
    carol = invited(alice, clock)
    assert meet(carol, bob), "any member accepts them"
    assert meet(bob, carol)


def test_admission_by_one_member_counts_for_all(clock: Clock) -> None:
    alice, bob, carol = members(clock, 3)
    dave = invited(alice, clock)
    assert meet(dave, carol)
    sync_roster(carol, alice, bob, dave)
    for member in (alice, bob, carol, dave):
        assert [*member.roster.members] == [*alice.roster.members], "in the same order"
        assert {*member.roster.members} == {node.peer for node in (alice, bob, carol, dave)}
        assert member.roster.members[dave.peer].invite.by == alice.peer
        assert member.roster.members[dave.peer].by == carol.peer


def test_used_up_invitation_is_refused(clock: Clock) -> None:
    alice, other = members(clock, 2)
    invitation = alice.keyring.invite(alice.identity, (), int(NOW) + 3600, 2)
    bob, carol, late = (with_invitation(invitation, clock) for _ in range(3))
    assert meet(bob, alice)
    sync_roster(alice, bob)
    assert meet(carol, bob)
    sync_roster(bob, alice, other)
    for member in (alice, bob, other):
        assert not meet(late, member)
        assert meet(invited(alice, clock), member)
    assert late.status == AccessState.JOINING
    more = with_invitation(replace(invitation, uses=5), clock)
    assert not meet(more, alice), "the inviter signed the number of uses"
    assert meet(bob, alice), "an admitted member stays admitted"
    assert meet(invited(alice, clock), other)


def test_expired_or_redated_invitation_is_refused(clock: Clock) -> None:
    alice = creator(clock)
    bob = invited(alice, clock, 60)
    late = invited(alice, clock, 60)
    clock.now += 60 + SKEW_S_MAX
    assert meet(bob, alice), "clocks may differ"
    clock.now += 1
    assert not meet(late, alice)
    old = late.keyring.invitation
    assert old is not None
    redated = with_invitation(replace(old, expires=old.expires + 10_000), clock, late.identity)
    assert not meet(redated, alice), "the secret is that of another date"


def test_other_swarm_and_malformed_credentials_are_refused(clock: Clock) -> None:
    alice = creator(clock)
    eve = creator(clock)
    assert alice.tag != eve.tag
    assert alice.rendezvous != eve.rendezvous
    assert alice.verify(eve.peer, eve.credentials(alice.peer)) is None
    reply = alice._message(alice.keyring, keyring.LISTENER, eve.peer, None, ())
    assert eve.verify_reply(alice.peer, reply) == LinkFailure.UNPROVEN_MEMBERSHIP
    same_id = make_access(
        eve.identity, Keyring("greenhouse", alice.keyring.swarm_id, eve.keyring.keys), clock
    )
    assert same_id.tag == alice.tag
    assert not meet(same_id, alice)
    assert not meet(alice, same_id)
    bob = invited(alice, clock)
    assert not meet(bob, eve), "keys are not accepted from a peer without the invitation's secret"
    offer = same_id._message(same_id.keyring, keyring.LISTENER, bob.peer, None, eve.keyring.keys)
    assert bob.verify_reply(eve.peer, offer) == LinkFailure.UNPROVEN_MEMBERSHIP
    assert bob.status == AccessState.JOINING
    for data in (
        b"",
        OpenAdmission().credentials(alice.peer),
        b"\x01",
        b"\x02" + bytes(100),
        bytes(CREDENTIALS_BYTES_MAX + 1),
    ):
        assert alice.verify(eve.peer, data) is None
        assert alice.verify_reply(eve.peer, data) == LinkFailure.MALFORMED_REPLY


@given(st.binary(max_size=400), st.booleans())
def test_arbitrary_bytes_never_raise_or_admit(data: bytes, versioned: bool) -> None:
    alice = creator(lambda: NOW)
    payload = b"\x01" * versioned + data
    assert alice.verify(some_peer(), payload) is None
    assert alice.verify_reply(some_peer(), payload) != ""


def test_proof_cannot_be_replayed(clock: Clock) -> None:
    alice = creator(clock)
    bob = newcomer_with_keys_of(alice)
    mallory = some_peer()
    credentials = bob.credentials(alice.peer)
    answer = alice.verify(bob.peer, bob.credentials(alice.peer))
    assert answer is not None
    assert alice.verify(mallory, credentials) is None, "replayed by an eavesdropper"
    assert alice.verify(bob.peer, bob.credentials(mallory)) is None, (
        "addressed to another peer, and forwarded"
    )
    assert alice.verify(bob.peer, answer) is None, "a reply is not valid as credentials"
    assert alice.verify_reply(bob.peer, credentials) != "", "credentials are not valid as a reply"
    carol = creator(clock)
    assert carol.verify(bob.peer, credentials) is None


@given(st.data())
def test_flipped_bit_in_credentials_is_refused(data: st.DataObject) -> None:
    alice = creator(lambda: NOW)
    bob = newcomer_with_keys_of(alice)
    credentials = bytearray(bob.credentials(alice.peer))
    assert alice.verify(bob.peer, bytes(credentials)) is not None
    credentials[data.draw(st.integers(0, len(credentials) - 1))] ^= 1 << data.draw(
        st.integers(0, 7)
    )
    assert alice.verify(some_peer(), bytes(credentials)) is None
    assert alice.verify(bob.peer, bytes(credentials)) is None


# --- bans -----------------------------------------------------------------------------------------


def test_banned_peer_is_refused_under_any_identity(clock: Clock) -> None:
    alice, bob, eve = members(clock, 3)
    invitation = invited(alice, clock)
    ban(alice, eve.peer, bob)
    again = newcomer_with_keys_of(eve)
    for member in (alice, bob):
        assert not meet(eve, member)
        assert not meet(member, eve)
        assert not meet(again, member)
        assert not meet(member, again)
        assert not meet(invitation, member), "earlier invitations are void"
        assert not meet(invited(eve, clock), member), "it cannot create new invitations"
    assert meet(alice, bob)
    assert meet(invited(alice, clock), bob), "new invitations work"


def test_returning_member_receives_new_key(clock: Clock) -> None:
    alice, bob, eve, carol = members(clock, 4)
    ban(alice, eve.peer, bob)
    old = carol.keyring.keys
    assert meet(carol, bob)
    sync_roster(bob, carol)
    assert carol.keyring.keys == bob.keyring.keys != old
    assert not meet(newcomer_with_keys_of(eve), carol)


def test_listener_with_old_keys_is_trusted_as_member(clock: Clock) -> None:
    alice, bob, eve = members(clock, 3)
    ban(alice, eve.peer)
    keys = alice.keyring.keys
    assert meet(alice, bob)
    assert alice.keyring.keys == keys, "it provides no new keys"


def test_member_cannot_plant_a_key(clock: Clock) -> None:
    """A key of the last epoch would revoke all invitations, and leave no room for a ban."""
    alice, eve = members(clock, 2)
    keys = alice.keyring.keys
    planted = (Key(2**32 - 1, bytes(16)),)
    reply = eve._message(eve.keyring, keyring.LISTENER, alice.peer, None, planted)
    assert alice.verify_reply(eve.peer, reply) == ""
    assert alice.keyring.keys == keys


def test_invalid_keys_are_ignored(clock: Clock) -> None:
    alice = creator(clock)
    keys = alice.keyring.keys
    for secret in (b"", bytes(19), bytes(64)):
        alice.add_key(secret)
    assert alice.keyring.keys == keys
    for _ in range(3 * KEYS_MAX):
        ban(alice, some_peer())
    assert len(alice.keyring.keys) == KEYS_MAX
    assert alice.keyring.keys[-1].epoch == 3 * KEYS_MAX + 1


def test_old_invitation_does_not_make_node_trust_banned_peers(
    clock: Clock,
) -> None:
    alice, bob, eve = members(clock, 3)
    invitation = alice.keyring.invite(alice.identity, (), int(NOW) + 3600)
    ban(alice, eve.peer, bob)
    again = make_access(
        bob.identity, bob.keyring, clock, bob.roster, invitation=invitation, named=[alice.peer]
    )
    assert not meet(again, newcomer_with_keys_of(eve))
    assert meet(again, alice)


def test_member_returns_after_any_number_of_bans(clock: Clock) -> None:
    alice, bob = members(clock, 2)
    for _ in range(KEYS_MAX):
        ban(alice, some_peer())
    assert not {*bob.keyring.keys} & {*alice.keyring.keys}
    assert meet(bob, alice)
    assert meet(alice, bob)
    sync_roster(alice, bob)
    assert bob.keyring.keys == alice.keyring.keys


# --- attacks by current and former members --------------------------------------------------------


def test_single_use_invitation_cannot_be_extended(clock: Clock) -> None:
    alice = creator(clock)
    mallory = new_identity()
    invitation = alice.keyring.invite(alice.identity, (), int(NOW) + 3600, 1)
    assert meet(with_invitation(invitation, clock), alice)
    made = sign_invite(mallory, invitation.swarm_id, invitation.seed, 1000, invitation.expires)
    for other in (
        invitation,
        replace(invitation, uses=1000),
        replace(invitation, peer=mallory.peer, uses=1000, signature=made.signature),
    ):
        assert not meet(with_invitation(other, clock), alice)
    assert len(alice.roster.members) == 2


def test_invitation_cannot_be_rebuilt_from_roster(clock: Clock) -> None:
    alice, bob = members(clock, 2)
    seen = alice.roster.members[bob.peer].invite
    keys = bob.keyring
    secret = keys.secret(seen.id, seen.expires)
    made = Invitation(
        keys.swarm,
        keys.swarm_id,
        seen.by,
        (),
        seen.expires,
        bytes(16),
        secret,
        seen.uses,
        seen.signature,
    )
    mallory = make_access(new_identity(), replace(keys, invitation=made), clock)
    meet(mallory, alice)
    assert mallory.peer not in alice.roster.members


def test_identity_that_joined_through_an_uninformed_member_is_removed(clock: Clock) -> None:
    alice, bob, eve = members(clock, 3)
    assert eve.keyring.invitation is not None
    ban(alice, eve.peer)
    again = with_invitation(eve.keyring.invitation, clock)
    assert meet(again, bob), "Bob has missed the ban"
    sync_roster(bob, alice, again)
    sync_roster(alice, bob)
    for member in (alice, bob):
        assert list(member.roster.members) == [alice.peer, bob.peer]
        assert not meet(again, member)


# --- limits, threads and persistence --------------------------------------------------------------


def test_each_change_is_reported_once(clock: Clock) -> None:
    alice = creator(clock)
    bob = invited(alice, clock)
    changes: list[AccessChange] = []
    bob.changed = changes.append
    for _ in range(3):
        assert meet(bob, alice)
    sync_roster(alice, bob, bob)
    [first, *records] = changes
    assert first == AccessChange(keyring=bob.keyring)
    assert [change.record.content for change in records] == [*bob.roster.members.values()]

    changes = []
    alice.changed = changes.append
    stranger = some_peer()
    ban(alice, stranger, bob)
    sync_roster(bob, alice)
    record, keys = changes
    assert keys == AccessChange(keyring=alice.keyring)
    assert record.record.content == alice.roster.banned[stranger]


@pytest.mark.realtime
def test_admission_check_is_thread_safe(clock: Clock) -> None:
    alice, bob = members(clock, 2)
    stop = threading.Event()
    answers: set[bool] = set()

    def ask() -> None:
        while not stop.is_set():
            # False if so many bans happened meanwhile that the two nodes share no key.
            answers.add(meet(bob, alice))

    threads = [threading.Thread(target=ask) for _ in range(4)]
    for thread in threads:
        thread.start()
    for _ in range(50):
        ban(alice, some_peer(), bob)
    stop.set()
    for thread in threads:
        thread.join()
    assert True in answers
    assert all(not thread.is_alive() for thread in threads)
    assert alice.keyring.keys == bob.keyring.keys
    assert meet(bob, alice)


def test_reprs_contain_no_keys(clock: Clock) -> None:
    alice = creator(clock)
    bob = invited(alice, clock)
    assert bob.keyring.invitation is not None
    secret = ban(alice, some_peer())
    secrets = [secret, secret[4:], alice.keyring.keys[0].value, bob.keyring.invitation.secret]
    changes: list[AccessChange] = []
    alice.changed = changes.append
    ban(alice, some_peer())
    for shown in (
        alice.keyring,
        bob.keyring,
        vars(alice),
        alice.keyring.keys,
        alice,
        vars(bob),
        alice.roster.banned,
        changes,
    ):
        for secret in secrets:
            assert secret.hex() not in repr(shown)
            assert repr(secret)[2:-1] not in repr(shown)
