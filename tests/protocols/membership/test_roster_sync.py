"""Admissions and bans reach the members of a closed swarm, and no other peer."""

from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.links import PENALTY_FLOOD
from p2pnode.protocols.core.core import HELLO_S_MAX
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.membership.roster_sync import BANNED_TEXT, REMOVED_TEXT, UNINVITED_TEXT
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import (
    RECORDS_MAX,
    Bye,
    CloseReason,
    ForwardJoin,
    Hello,
    Neighbor,
    RecordKind,
    Records,
    RecordVersionVector,
    Shuffle,
    SignedRecord,
)
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE
from p2pnode.simulations.environment.rules import DROP, PASS
from p2pnode.simulations.scenarios.loading import build
from tests.fuzzer.checked import CheckedSimulation
from tests.support.core import (
    SWARM_ID,
    Bench,
    address,
    admission,
    arrival,
    ban,
    contact,
    digest_of,
    identity,
    make_core,
    offer_of,
    roster_of,
)
from tests.support.fake_nodes import FakeNode
from tests.support.swarm import Swarm

ADMISSION = RecordKind.ADMISSION
BAN = RecordKind.BAN
SECRET = b"the new key of the door"
VICTIM = 9
OUT = identity(VICTIM).peer


def sent_records(
    bench: Bench, number: int, kind: RecordKind, effects: list[fx.Effect] | None = None
) -> list[SignedRecord]:
    """Records sent to a node, in the last call by default."""
    return [
        record
        for m in bench.said(number, effects)
        if isinstance(m, Records) and m.kind is kind
        for record in m.records
    ]


def recorded(effects: list[fx.Effect]) -> list[PeerId]:
    """Return the member of each stored record."""
    return [stored.content.member for stored in Bench.of(fx.StoreRecord, effects)]


def bench_with(
    *friends: int, members: tuple[int, ...] = (1, 2, 3, VICTIM), **options: object
) -> Bench:
    """Return a bench for the creator, with these members, some of which are active peers."""
    bench = Bench(roster=roster_of(*members), **options)
    bench.tick()
    bench.befriend(*friends)
    return bench


def members_of(bench: Bench) -> set[PeerId]:
    return set(bench.core._roster.roster.members)


# --- bans -----------------------------------------------------------------------------------------


def test_banned_peer_is_disconnected_and_the_ban_is_broadcast() -> None:
    bench = bench_with(1, 2, VICTIM)
    effects = bench.do(ev.BanPeer(OUT, SECRET))
    (record,) = sent_records(bench, 1, BAN)
    assert sent_records(bench, 2, BAN) == [record]
    assert SECRET in record.body
    assert bench.said(VICTIM) == [Bye(CloseReason.FAULT, BANNED_TEXT)], (
        "the banned peer receives nothing else"
    )
    assert [hangup.peer for hangup in Bench.of(fx.Hangup, effects)] == [OUT]
    assert recorded(effects) == [OUT]
    assert bench.core.status(0).banned == (OUT,)
    assert bench.score(VICTIM) == 0
    assert SECRET not in b"".join(
        send.data for send in Bench.of(fx.Send, bench.all) if send.peer == OUT
    )


def test_received_records_are_stored_and_forwarded_once() -> None:
    bench = bench_with(1, 2, VICTIM)
    record = ban(VICTIM, secret=SECRET)
    effects = bench.say(1, Records(BAN, (record,), b""))
    assert recorded(effects) == [OUT]
    assert sent_records(bench, 2, BAN) == [record]
    assert not sent_records(bench, 1, BAN)
    assert bench.said(VICTIM) == [Bye(CloseReason.FAULT, BANNED_TEXT)]
    for number in (1, 2):
        assert not bench.say(number, Records(BAN, (record,), b""))


def test_banned_peer_is_not_accepted_dialed_or_advertised() -> None:
    bench = bench_with(1, VICTIM)
    bench.do(ev.BanPeer(OUT, SECRET))
    bench.down(VICTIM)
    bench.up(VICTIM)
    assert bench.said(VICTIM) == [Bye(CloseReason.FAULT, BANNED_TEXT)]
    bench.down(VICTIM)
    bench.do(ev.Join((address(VICTIM),)))
    for hops in (0, 6):
        bench.say(1, ForwardJoin(contact(VICTIM), hops))
    bench.say(1, Shuffle((contact(VICTIM), contact(2)), reply=False))
    bench.wait(120)
    assert OUT not in {dial.peer for dial in Bench.of(fx.Dial, bench.all)}
    named = [c for m in bench.said(1, bench.all) if isinstance(m, Shuffle) for c in m.contacts]
    assert named
    assert OUT not in {c.peer for c in (*named, *bench.status.known)}
    assert not bench.sent(ForwardJoin, 1, bench.all)


def test_nothing_of_a_banned_author_is_merged() -> None:
    bench = bench_with(1, VICTIM, limits=replace(LAPTOP, fetches_max=1))
    bench.say(VICTIM, offer_of(VICTIM, 1))
    bench.chunk(VICTIM, (VICTIM, 1))
    bench.say(VICTIM, offer_of(VICTIM, 2))
    assert bench.gossip.models_ready == 1
    bench.do(ev.BanPeer(OUT, SECRET))
    bench.say(VICTIM, offer_of(VICTIM, 3))
    seen = bench.core.status(0)
    assert (bench.gossip.models_ready, bench.gossip.offers_known, seen.fetches) == (0, 0, 0)
    assert fx.Discard(digest_of((VICTIM, 1))) in bench.all
    assert not Bench.of(fx.Merge, bench.round("a"))


def test_the_secret_is_in_no_repr_and_no_report() -> None:
    bench = bench_with(1, VICTIM)
    event = ev.BanPeer(OUT, SECRET)
    bench.do(event)
    good = ban(2, secret=SECRET)
    bench.say(1, Records(BAN, (good, replace(good, body=good.body + b"\x00")), b""))
    kept = Bench.of(fx.StoreRecord, bench.all)
    reports = Bench.of(fx.Report, bench.all)
    assert len(kept) == 2
    assert any(report.kind is fx.ReportKind.PEER_FAULT for report in reports)
    shown = [event, good, Records(BAN, (good,), b""), *kept, *reports, bench.core.status(0)]
    assert not any(
        text in repr(item)
        for item in shown
        for text in (SECRET.decode(), SECRET.hex(), repr(SECRET))
    )


def test_ban_disconnects_a_member_that_the_creator_did_not_know() -> None:
    bench = Bench()
    bench.core = make_core(1, roster=roster_of(1, 2, VICTIM, 20))
    bench.tick()
    bench.befriend(2, 20)
    record = roster_of(1, 2, VICTIM).ban(identity(0), OUT, SECRET)
    bench.say(2, Records(BAN, (record,), b""))
    assert bench.said(20) == [Bye(CloseReason.FAULT, REMOVED_TEXT)], "it does not get the new key"
    assert bench.active == {identity(2).peer}


def test_node_survives_its_own_ban() -> None:
    """Only an attacker would send a node its own ban."""
    bench = Bench(roster=roster_of(1, 2))
    core = make_core(1, roster=roster_of(1, 2))
    bench.core = core
    bench.tick()
    bench.befriend(2)
    bench.say(2, Records(BAN, (ban(1),), b""))
    bench.train("mine")
    assert identity(2).peer in bench.active


# --- newcomers ------------------------------------------------------------------------------------


def test_admission_reaches_all_members() -> None:
    bench = bench_with(1, 2)
    newcomer = identity(20).peer
    event = arrival(20)
    effects = bench.do(event)
    assert recorded(effects) == [newcomer]
    (record,) = sent_records(bench, 1, ADMISSION)
    assert sent_records(bench, 2, ADMISSION) == [record]
    assert not bench.do(event), "once"
    other = bench_with(5, members=(1, 5))
    assert recorded(other.say(5, Records(ADMISSION, (record,), b""))) == [newcomer]
    assert newcomer in members_of(other)


def test_link_with_an_uninvited_peer_is_closed() -> None:
    bench = bench_with(1)
    for number in (20, 21):
        bench.open(number)
        bench.say(number, Neighbor(urgent=True, newcomer=True))
        assert {type(message) for message in bench.said(number, bench.all)} == {
            Hello,
            RecordVersionVector,
        }, "the peer receives nothing else"
    assert bench.active == {identity(1).peer}
    bench.say(1, Records(ADMISSION, (admission(21, at=50),), b""))
    assert identity(21).peer in bench.active, "the peer receives what it requested"
    bench.wait(HELLO_S_MAX + 1)
    assert bench.said(20, bench.all)[-1] == Bye(CloseReason.FAULT, UNINVITED_TEXT)


def test_uninvited_peer_receives_no_secret_before_its_admission() -> None:
    """The peer may be a banned member with a new identity."""
    bench = bench_with(1)
    bench.open(20)
    bench.do(ev.BanPeer(OUT, SECRET))
    bench.say(20, RecordVersionVector(BAN, b""))
    assert not sent_records(bench, 20, BAN, bench.all)
    bench.say(1, Records(ADMISSION, (admission(20, at=50, epoch=1),), b""))
    assert len(sent_records(bench, 20, BAN)) == 1


# --- returning members ----------------------------------------------------------------------------


def exchanged(its: Roster, others: Roster) -> list[Records]:
    """Connect nodes 0 and 1, each with its own roster, and return the messages that they sent."""
    swarm = Swarm.started(FakeNode(roster=roster, train_s=None) for roster in (its, others))
    swarm.run(5)
    assert not swarm.faults
    messages = [decode(effect.data, LAPTOP) for effect in swarm.effects(fx.Send)]
    return [message for message in messages if isinstance(message, Records)]


def test_connecting_peers_reconcile_their_records() -> None:
    first = roster_of(1, 2, 3)
    other = roster_of(1, 2)
    first.add(BAN, [ban(2)])
    other.add(ADMISSION, [admission(number, at=number) for number in range(30, 33)])
    messages = exchanged(first, other)
    assert first.members == other.members
    assert first.banned == other.banned
    assert set(first.members) == {identity(number).peer for number in (0, 1, 3, 30, 31, 32)}
    assert sum(len(message.records) for message in messages) == 6, (
        "each once, with the banned admission"
    )


@pytest.mark.long
@pytest.mark.parametrize("count", [3 * RECORDS_MAX, LAPTOP.roster_max - 1])
def test_new_member_learns_the_whole_roster_without_penalties(count: int) -> None:
    every = roster_of(*range(1, count + 1))
    newcomer = Roster(SWARM_ID)
    messages = exchanged(every, newcomer)
    assert newcomer.members == every.members
    assert len(every.members) == count + 1
    assert sum(len(message.records) for message in messages) == count + 1
    assert len(messages) > count / RECORDS_MAX


def test_records_are_sent_once_per_link() -> None:
    bench = bench_with()
    bench.open(1)
    bench.say(1, RecordVersionVector(ADMISSION, b""))
    assert len(sent_records(bench, 1, ADMISSION)) == 5
    keys = b"".join(bench.core._roster.roster.records_for(ADMISSION, identity(1).peer))
    for message in (RecordVersionVector(ADMISSION, b""), Records(ADMISSION, (), keys)):
        assert not bench.say(1, message)


# --- attackers ------------------------------------------------------------------------------------


def test_forged_record_is_penalized_and_earlier_records_are_kept() -> None:
    bench = bench_with(1, 2)
    good = ban(VICTIM)
    forged = ban(3)
    late = ban(2)
    bench.say(1, Records(BAN, (good, replace(forged, signature=good.signature), late), b""))
    assert bench.score(1) == PENALTY_SIGNATURE
    assert bench.core.status(0).banned == (OUT,)
    assert sent_records(bench, 2, BAN) == [good]


def test_flood_of_records_is_penalized() -> None:
    bench = bench_with(1, limits=replace(LAPTOP, frames_per_s_max=1.0, frames_burst_max=6.0))
    bench.tick(10.0)
    full = Records(
        ADMISSION,
        tuple(admission(number, at=number) for number in range(100, 100 + RECORDS_MAX)),
        b"",
    )
    bench.say(1, full)
    assert bench.score(1) == 0
    bench.say(1, full)
    assert bench.score(1) == PENALTY_FLOOD


# --- a whole swarm --------------------------------------------------------------------------------

AWAY = 12
BANNED = 7


@pytest.mark.long
def test_ban_reaches_absent_members_and_isolates_its_target() -> None:
    scenario = build(
        {
            "name": "ban",
            "nodes": 16,
            "seconds": 150.0,
            "evaluate_s": 150.0,
            "hidden": [8],
            "step_s": 2.0,
            "cycle_s": 20.0,
            "grace_s": 30.0,
            "invited": True,
        }
    )
    simulation = CheckedSimulation(scenario)
    world = simulation.world
    nodes = simulation.nodes
    world.run(20.0)
    back = simulation.rules.add(
        lambda packet: DROP if AWAY in (packet.source, packet.target) else PASS
    )
    world.run(40.0)
    assert nodes[BANNED].core.status(40.0).active_count > 0
    victim = nodes[BANNED].peer
    nodes[0].handle(ev.BanPeer(victim, SECRET))
    world.run(42.0)
    knows = [
        number
        for number, node in sorted(nodes.items())
        if node.core.status(42.0).banned == (victim,)
    ]
    assert knows == [number for number in sorted(nodes) if number not in (AWAY, BANNED)], (
        "the ban reaches all online members within seconds"
    )
    world.run(60.0)
    back()
    result = simulation.run()
    assert result.isolated == [BANNED]
    assert all(
        (violation.kind.invariant, violation.time, violation.node) == ("L1", 150.0, BANNED)
        for violation in simulation.checks.violations
    ), result.failures
    assert result.faults == {}
    for number, node in nodes.items():
        seen = node.core.status(150.0)
        assert number == BANNED or victim not in {known_peer.peer for known_peer in seen.known}
        assert seen.banned == (() if number == BANNED else (victim,))
