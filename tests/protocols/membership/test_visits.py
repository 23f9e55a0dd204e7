"""Links between members of different runs carry the roster and notices, and nothing else."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.links import Link, LinkState
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.saved_state import EMPTY_SAVED_STATE
from p2pnode.protocols.api.settings import CoreSettings, swarm_digest
from p2pnode.protocols.core.core import HELLO_S_MAX
from p2pnode.protocols.errors import Violation
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.ledger.settings import ScalarsSettings
from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.membership.visits import REMEMBERED_S, SILENCE_S_MAX, Visitor
from p2pnode.protocols.records.statistics import Statistics
from p2pnode.protocols.records.statistics_mode import (
    StatisticsPart,
    StatisticsSettings,
    StatisticsStatus,
)
from p2pnode.protocols.replication.messages import BatchesKind, SignedBatches
from p2pnode.protocols.spsa.codes import code_named
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.members import MEMBERSHIP_DECODERS
from p2pnode.protocols.wire.messages import (
    Bye,
    Hello,
    Message,
    Neighbor,
    RecordKind,
    Records,
    RecordVersionVector,
    RunNotice,
    RunStage,
    Shuffle,
    Want,
)
from p2pnode.protocols.wire.signatures import sign_offer, sign_record
from tests.support.core import (
    SCHEMA,
    SCOPE,
    SWARM,
    Bench,
    address,
    admission,
    bench_with,
    contact,
    digest_of,
    identity,
    offer_of,
    roster_of,
)
from tests.support.core_tables import check_tables
from tests.support.fake_ledgers import CODE, some_codes
from tests.support.fake_nodes import FakeNode
from tests.support.swarm import Swarm

OURS = b"our run!"
THEIRS = b"another!"
CHOOSING = RunNotice(RunStage.CHOOSING)
ENTERED = ModelState(digest_of("entered"), 1)


def host(**options: Any) -> Bench:
    return bench_with(**{"run": OURS, "roster": roster_of(1, 2)} | options)


def visit(
    bench: Bench, number: int, notice: RunNotice | None = CHOOSING, schema: bytes = SCHEMA
) -> None:
    bench.up(number)
    bench.say(number, Hello(swarm_digest(SWARM), schema, (address(number),), run=THEIRS))
    if notice is not None:
        bench.say(number, notice)


def visitors(bench: Bench) -> tuple[Visitor, ...]:
    return bench.status.visitors


def swarm_of(*runs: bytes, **options: Any) -> Swarm:
    """Return one member per run id. Each knows only the address of member 0."""
    guests = range(1, len(runs))
    nodes = [FakeNode(run=run, roster=roster_of(*guests), **options) for run in runs]
    swarm = Swarm.started(nodes, joins=False)
    for number in guests:
        swarm.join(number, 0, delay_s=number)
    return swarm


# Entering a run


def run_settings(schema: bytes = SCHEMA) -> CoreSettings:
    return CoreSettings(
        swarm=SWARM,
        schema=schema,
        samples=100,
        limits=LAPTOP,
        modes=(StatisticsSettings(),),
        model_bytes_max=1,
        run=OURS,
        run_notice=RunNotice(RunStage.TRAINING, OURS),
    )


def enter(swarm: Swarm, number: int, *, schema: bytes = SCHEMA) -> None:
    swarm[number].core.enter_run(run_settings(schema), ENTERED, EMPTY_SAVED_STATE, swarm.now)
    swarm.post(number, ev.Tick())


def choosing_pair() -> tuple[Swarm, list[Link]]:
    swarm = swarm_of(b"chooser0", b"chooser1", stage=RunStage.CHOOSING, modes=(), is_choosing=True)
    swarm.run(3 * HELLO_S_MAX)
    return swarm, [link for core in swarm.cores.values() for link in core._links.values()]


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize("delay_s", [0.0, 3 * HELLO_S_MAX])
def test_visitors_that_enter_one_run_keep_their_link(
    order: tuple[int, int], delay_s: float
) -> None:
    swarm, links = choosing_pair()
    enter(swarm, order[0])
    swarm.run(delay_s)
    enter(swarm, order[1])
    swarm.run(3 * HELLO_S_MAX)

    assert [link.state for link in links] == [LinkState.OPEN] * 2
    for core in swarm.cores.values():
        status = core.status(swarm.now)
        assert (status.active_count, status.visitors, status.faults) == (1, (), {})


def test_a_visitor_that_enters_with_another_model_is_refused() -> None:
    swarm, _ = choosing_pair()
    enter(swarm, 0)
    enter(swarm, 1, schema=bytes(len(SCHEMA)))
    swarm.run(HELLO_S_MAX)

    for core in swarm.cores.values():
        status = core.status(swarm.now)
        assert (status.active_count, status.peers, status.faults) == (0, (), {})


def test_a_visitor_enters_a_run_only_once() -> None:
    bench = host()
    visit(bench, 1)
    for run in (b"a second", OURS):
        bench.say(1, Hello(swarm_digest(SWARM), SCHEMA, (address(1),), run=run))

    assert bench.status.faults == {"a third hello": 1}
    assert len(visitors(bench)) == 1


def chooser(*members: int, run: bytes = OURS) -> Bench:
    """Return a core that is choosing, and has dialed `members`, who claim to be in `run`."""
    bench = host(run=THEIRS, roster=roster_of(*members), modes=(), is_choosing=True)
    for number in members:
        bench.up(number, dialed=True)
        bench.say(number, Hello(swarm_digest(SWARM), SCHEMA, (address(number),), run=run))
    return bench


def test_echoing_the_hello_of_a_member_that_is_choosing_gains_no_slot() -> None:
    bench = chooser(1, run=THEIRS)
    bench.say(1, Neighbor(urgent=True, newcomer=True))
    bench.core.enter_run(run_settings(), ENTERED, EMPTY_SAVED_STATE, bench.now)
    bench.tick()
    bench.say(1, Neighbor(urgent=True, newcomer=True))

    assert not bench.active


def test_a_member_that_enters_asks_only_a_few_of_its_links_for_a_slot() -> None:
    members = range(1, 13)
    bench = chooser(*members)
    bench.core.enter_run(run_settings(), ENTERED, EMPTY_SAVED_STATE, bench.now)
    bench.tick()

    requests = [said for each in members for said in bench.sent(Neighbor, each)]
    assert len(requests) == LAPTOP.active_view_min
    assert bench.status.blobs_held == 1


def test_a_peer_that_was_graylisted_before_a_restart_does_not_enter_the_run() -> None:
    bench = chooser(1)
    saved = replace(EMPTY_SAVED_STATE, scores=((identity(1).peer, 1000.0),))
    bench.core.enter_run(run_settings(), ENTERED, saved, bench.now)

    assert [hangup.peer for hangup in bench.of(fx.Hangup, bench.tick())] == [identity(1).peer]


# What crosses runs


def entries(scope: bytes) -> Message:
    payload = code_named(CODE).pack(some_codes(4, seed=1))
    return SignedBatches((sign_batch(identity(1), scope, 0, 4, payload, 0),), BatchesKind.PUSH)


def offer(scope: bytes) -> Message:
    return sign_offer(identity(1), scope, offer_of(1, 1).offer, pull=False)


def record(scope: bytes) -> Message:
    part = StatisticsPart(identity(1).peer, 1, "", 0, 1, Statistics(5).encode())
    kind = RecordKind.STATISTICS
    return Records(kind, (sign_record(identity(1), kind, scope, part),), b"")


@pytest.mark.parametrize("is_visitor", [False, True])
@pytest.mark.parametrize("signed_for", [OURS, THEIRS])
@pytest.mark.parametrize(
    ("mode", "sign", "accepted"),
    [
        (ScalarsSettings(CODE), entries, lambda bench: bench.ledger.status().entries),
        (GossipSettings(), offer, lambda bench: bench.status.fetching),
        (
            StatisticsSettings(),
            record,
            lambda bench: bench.status.of(StatisticsStatus).records,
        ),
    ],
    ids=["entries", "offer", "record"],
)
def test_accepts_only_what_a_peer_of_the_run_has_signed_for_it(
    mode: object,
    sign: Callable[[bytes], Message],
    accepted: Callable[[Bench], object],
    signed_for: bytes,
    is_visitor: bool,
) -> None:
    bench = host(modes=(mode,))
    if is_visitor:
        visit(bench, 1)
    else:
        bench.befriend(1)
    bench.say(1, sign(SCOPE + signed_for))
    is_valid = signed_for == OURS and not is_visitor
    assert bool(accepted(bench)) == is_valid
    assert (bench.score(1) == 0) == is_valid


@pytest.mark.parametrize(
    "request_",
    [
        Neighbor(urgent=True, newcomer=True),
        Want(digest_of("trained"), 0, 1),
        RecordVersionVector(RecordKind.STATISTICS, b""),
    ],
    ids=lambda message: type(message).__name__,
)
def test_a_visitor_gets_no_slot_model_or_record(request_: Message) -> None:
    bench = host(modes=(GossipSettings(), StatisticsSettings()))
    bench.befriend(2)
    bench.do(ev.PublishStatistics(Statistics(5).encode(), at=1))
    bench.train("trained")
    visit(bench, 1)
    [report] = bench.say(1, request_)
    assert isinstance(report, fx.Report)
    assert report.violation is Violation.UNEXPECTED
    assert bench.active == {identity(2).peer}


def test_two_runs_learn_apart_and_find_their_members_through_each_other() -> None:
    runs = (OURS, THEIRS, OURS, THEIRS)
    swarm = swarm_of(*runs, modes=(GossipSettings(), StatisticsSettings()))
    for number in swarm.cores:
        swarm.post(number, ev.PublishStatistics(Statistics(5).encode(), at=1))
    swarm.run(30)
    for number, partner in enumerate((2, 3, 0, 1)):
        status = swarm[number].core.status(swarm.now)
        assert [link.peer for link in status.peers if link.active] == [identity(partner).peer]
        assert status.faults == {}

    run_of = {identity(number).peer: run for number, run in enumerate(runs)}
    crossed = set()
    merged = set()
    for _, number, effect in swarm.history:
        if isinstance(effect, fx.Merge):
            merged.add(number)
        elif isinstance(effect, fx.Send) and run_of[effect.peer] != runs[number]:
            message = decode(effect.data, LAPTOP)
            is_record = isinstance(message, Records | RecordVersionVector)
            crossed.add(message.kind if is_record else type(message))
    assert merged == set(swarm.cores)
    assert crossed - set(MEMBERSHIP_DECODERS) == {Hello, RunNotice, Shuffle, Bye}


@pytest.mark.parametrize("banned_at", [5.0, 100.0])
def test_a_ban_reaches_another_run(banned_at: float) -> None:
    swarm = swarm_of(OURS, THEIRS, THEIRS, modes=())
    swarm.post(0, ev.BanPeer(identity(2).peer, bytes(32)), delay_s=banned_at)
    swarm.run(banned_at + 2 * LAPTOP.redial_s_max)
    status = swarm[1].core.status(swarm.now)
    assert status.banned == (identity(2).peer,)
    assert status.active_count == 0


# Notices


def test_members_with_other_models_exchange_notices() -> None:
    bench = host()
    schema = b"a changed schema"
    visit(bench, 1, None, schema)
    assert RunNotice(run=OURS) in bench.said(1)
    assert bench.status.greeting_count == 1
    bench.say(1, CHOOSING)
    assert visitors(bench) == (Visitor(peer=identity(1).peer, notice=CHOOSING, schema=schema),)
    assert bench.status.greeting_count == 0
    changed = RunNotice(RunStage.STARTING, OURS, "fold-2")
    assert bench.said(1, bench.do(ev.RunChanged(changed))) == [changed]


def test_a_non_member_neither_learns_nor_supplies_notices_and_contacts() -> None:
    bench = host(stage=RunStage.CHOOSING)
    visit(bench, 7)
    bench.say(7, Shuffle((contact(8),), reply=False))
    bench.do(ev.RunChanged(CHOOSING))
    assert visitors(bench) == ()
    assert bench.status.passive_count == 0
    assert bench.of(fx.Hangup, bench.wait(HELLO_S_MAX))
    assert not {RunNotice, Shuffle} & set(map(type, bench.said(7, bench.all)))


def test_a_guest_gets_the_notice_once_its_admission_arrives() -> None:
    bench = host()
    visit(bench, 7)
    bench.say(7, Records(RecordKind.ADMISSION, (admission(7, at=3),), b""))
    assert RunNotice(run=OURS) in bench.said(7)
    assert [visitor.notice for visitor in visitors(bench)] == [CHOOSING]


def test_a_banned_visitor_is_disconnected_and_gets_no_further_notice() -> None:
    bench = host()
    visit(bench, 1)
    assert bench.of(fx.Hangup, bench.do(ev.BanPeer(identity(1).peer, bytes(32))))
    assert not bench.said(1, bench.do(ev.RunChanged(CHOOSING)))


# Lifetimes and bounds


@pytest.mark.parametrize(
    ("stage", "notice", "kept_s"),
    [
        (RunStage.TRAINING, CHOOSING, SILENCE_S_MAX),
        (RunStage.CHOOSING, RunNotice(run=THEIRS), SILENCE_S_MAX),
        (RunStage.TRAINING, RunNotice(run=THEIRS), HELLO_S_MAX),
        (RunStage.CHOOSING, None, HELLO_S_MAX),
    ],
)
def test_a_silent_visitor_expires(stage: RunStage, notice: RunNotice | None, kept_s: float) -> None:
    bench = host(stage=stage)
    visit(bench, 1, notice)
    assert not bench.of(fx.Hangup, bench.wait(kept_s - 1))
    assert bench.of(fx.Hangup, bench.wait(2))


def test_members_that_wait_keep_their_link() -> None:
    swarm = swarm_of(OURS, THEIRS, modes=(), stage=RunStage.CHOOSING)
    swarm.run(3 * SILENCE_S_MAX)
    assert (len(swarm.effects(fx.Dial)), len(swarm.effects(fx.Hangup))) == (1, 0)


def test_an_absent_visitor_is_remembered_for_a_limited_time() -> None:
    bench = host()
    visit(bench, 1)
    bench.down(1)
    bench.wait(REMEMBERED_S - 1)
    assert [visitor.absent_s for visitor in visitors(bench)] == [pytest.approx(REMEMBERED_S - 1)]
    bench.wait(2)
    assert visitors(bench) == ()


def test_a_member_that_enters_the_run_is_no_visitor_anymore() -> None:
    bench = host()
    visit(bench, 1)
    bench.down(1)
    bench.befriend(1)
    assert visitors(bench) == ()
    bench.down(1)
    assert visitors(bench) == ()


@pytest.mark.parametrize("stays", [False, True])
def test_many_visitors_overfill_no_table_and_leave_room_for_a_dial(stays: bool) -> None:
    bench = host(roster=None)
    for number in range(2, 3 * LAPTOP.links_max):
        visit(bench, number)
        if not stays:
            bench.down(number)
    check_tables(bench.core)
    assert 0 < len(visitors(bench)) <= LAPTOP.links_max
    bench.open(1, dialed=True)
    assert Neighbor in map(type, bench.said(1))


def test_visitors_that_stay_do_not_lock_out_a_member_of_the_run() -> None:
    bench = host(roster=None)
    visit(bench, 2, RunNotice(RunStage.STARTING, OURS))
    numbers = range(3, 3 + LAPTOP.links_max)
    for number in numbers:
        visit(bench, number)
    closed = {hangup.peer for hangup in bench.of(fx.Hangup, bench.wait(HELLO_S_MAX))}
    assert identity(2).peer not in closed, "it may be downloading the initial weights"
    for number in numbers:
        if identity(number).peer in closed:
            bench.down(number)
    bench.befriend(1)
