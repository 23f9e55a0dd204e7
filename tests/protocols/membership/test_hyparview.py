"""HyParView's views, dials, pings and refusals, for a single core and for small swarms."""

import random
from dataclasses import replace
from itertools import pairwise

import networkx as nx
import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.links import PENALTY_DUPLICATE
from p2pnode.protocols.core.core import HELLO_S_MAX
from p2pnode.protocols.encoding import with_encoding
from p2pnode.protocols.membership.dial_backoff import DialBackoff
from p2pnode.protocols.membership.failure_detector import (
    LATE_TICK_S,
    MEASURE_S,
    PING_RETRIES_MAX,
    PING_TIMEOUT_S,
    SUSPECT_S,
)
from p2pnode.protocols.membership.handshake import REFUSALS
from p2pnode.protocols.membership.hyparview import ASK_S, REACH_S, SHUFFLE_GAP_S
from p2pnode.protocols.wire.limits import EDGE, LAPTOP
from p2pnode.protocols.wire.messages import (
    Bye,
    CloseReason,
    Contact,
    ForwardJoin,
    Neighbor,
    NeighborReply,
    Ping,
    Pong,
    Shuffle,
)
from tests.support.core import SCHEMA, SWARM, Bench, address, contact, identity
from tests.support.core_tables import check_tables
from tests.support.fake_nodes import FakeNode, fake_swarm
from tests.support.swarm import Swarm


def dials(effects: list[fx.Effect]) -> list[fx.Dial]:
    return Bench.of(fx.Dial, effects)


def hung_up(effects: list[fx.Effect]) -> set[bytes]:
    return {effect.peer for effect in Bench.of(fx.Hangup, effects)}


def overlay(swarm: Swarm) -> nx.DiGraph:
    """Return the graph of active views among the nodes that are not frozen."""
    graph = nx.DiGraph()
    for i, core in swarm.cores.items():
        if i not in swarm.frozen:
            graph.add_node(i)
            active = (p.peer for p in core.status(swarm.now).peers if p.active)
            graph.add_edges_from((i, swarm.numbers[peer]) for peer in active)
    graph.remove_nodes_from(swarm.frozen)
    return graph


# --- one core -------------------------------------------------------------------------------------


def test_dialed_peer_without_hello_frees_its_dial_slot() -> None:
    bench = Bench(limits=replace(LAPTOP, dials_max=1))
    bench.do(ev.Join((address(1),)))
    bench.up(1, dialed=True)
    assert identity(1).peer in hung_up(bench.wait(HELLO_S_MAX + 0.1))
    assert not dials(bench.down(1)), "the peer is in backoff"
    assert dials(bench.wait(LAPTOP.redial_s_max)), "the peer is dialed again"


def test_a_graylisted_seed_is_redialed_with_backoff_and_does_not_keep_a_dial() -> None:
    bench = Bench(limits=replace(LAPTOP, dials_max=1))
    bench.do(ev.Join((address(1),)))
    bench.core._scores.penalize(identity(1).peer, 1e6, 0.0)
    for _ in range(6):
        asked = dials(bench.last) or dials(bench.wait(LAPTOP.redial_s_max))
        assert asked, "seeds are redialed indefinitely"
        assert identity(1).peer in hung_up(bench.up(1, dialed=True))
        assert not dials(bench.down(1)), "no busy loop"


def test_join_keeps_all_seed_addresses_and_ignores_those_without_a_peer_id() -> None:
    bench = Bench()
    bench.do(ev.DialFailed(None, ("/ip4/1.2.3.4/tcp/1",), "the core never asked for this"))
    other = address(1).replace("/sim/1", "/sim/99")
    bench.do(
        ev.Join(
            (
                "/ip4/1.2.3.4/tcp/1",
                "/p2p/",
                "junk",
                "",
                address(0),
                address(0) + "x",
                address(1),
                other,
            )
        )
    )
    assert dials(bench.all) == [fx.Dial(identity(1).peer, (other, address(1)))]


def test_links_over_the_limit_are_refused_without_state_and_dialed_ones_still_get_in() -> None:
    bench = Bench(limits=EDGE)
    for number in range(1, 60):
        effects = bench.up(number)
        assert effects, "greeted or refused"
        check_tables(bench.core)
    bench.do(ev.Join((address(100),)))
    assert identity(100).peer not in hung_up(bench.up(100, dialed=True)), (
        "strangers cannot block outgoing dials"
    )
    bench.down(59)
    check_tables(bench.core)


def test_concurrent_shuffles_are_accepted_and_unsolicited_replies_are_limited() -> None:
    bench = Bench()
    bench.befriend(1)
    asked = 0
    while asked < 2:
        bench.tick(max(0.0, bench.core.deadline - bench.now))
        asked += sum(isinstance(m, Shuffle) and not m.reply for m in bench.said(1))
        bench.say(1, Ping(1))
    bench.wait(SHUFFLE_GAP_S)
    for number in range(7, 11):
        bench.say(1, Shuffle((contact(number),), reply=True))
    assert bench.score(1) == 0
    known = {known_peer.peer for known_peer in bench.status.known}
    assert [identity(number).peer in known for number in range(7, 11)] == [
        True,
        True,
        True,
        False,
    ], "two replies were requested"


def test_shuffles_that_come_too_often_are_not_answered() -> None:
    bench = Bench()
    bench.befriend(1, 2, 3)
    answers = 0
    for _ in range(100):
        bench.say(1, Shuffle((), reply=False), after=0.05)
        answers += sum(isinstance(m, Shuffle) for m in bench.said(1))
    assert 1 <= answers <= 5, "a 6-byte request must not trigger 8 KiB a hundred times per second"


def test_repeated_neighbor_requests_get_contacts_at_a_limited_rate() -> None:
    bench = Bench()
    bench.befriend(1, 2, 3, 4, 5)
    bench.open(6)
    replies = 0
    for _ in range(100):
        bench.say(6, Neighbor(urgent=False, newcomer=False), after=0.05)
        replies += sum(isinstance(m, Shuffle) for m in bench.said(6))
    assert 1 <= replies <= 3


@pytest.mark.parametrize("up", [True, False])
def test_dials_match_the_missing_peers_and_overlap_slow_ones(
    up: bool,
) -> None:
    """Surplus peers would be evicted again, but a dial to a dead address takes 20 s."""
    bench = Bench(contacts=range(1, 9))
    first = [dial.peer for dial in dials(bench.tick())]
    assert len(first) == LAPTOP.active_view_min
    assert not dials(
        [effect for peer in first if up for effect in bench.do(ev.PeerUp(peer, "", dialed=True))]
    )
    assert len(dials(bench.wait(ASK_S))) == LAPTOP.active_view_min


@pytest.mark.parametrize(("trip_s", "asked"), [(0.0, 2), (2.0, 1)])
def test_shuffles_with_new_peers_are_limited_on_slow_links(trip_s: float, asked: int) -> None:
    bench = Bench()
    bench.befriend(1)
    bench.tick(LAPTOP.ping_interval_s)
    (ping,) = bench.sent(Ping, 1)
    bench.wait(trip_s)
    bench.say(1, Pong(ping.token))
    before = len(bench.all)
    for number in (2, 3):
        bench.open(number, dialed=True)
        bench.say(number, NeighborReply(accepted=True), after=0.1)
    assert (
        len(
            [
                message
                for number in (2, 3)
                for message in bench.sent(Shuffle, number, bench.all[before:])
            ]
        )
        == asked
    )


def test_address_change_reaches_active_peers() -> None:
    bench = Bench()
    bench.befriend(1, 2)
    through_a_relay = (
        f"/ip4/192.0.2.7/tcp/4001/p2p/{address(9).rpartition('/')[2]}/p2p-circuit/p2p/x",
    )
    bench.do(ev.Reachable(through_a_relay))
    for number in (1, 2):
        (message,) = bench.said(number)
        assert isinstance(message, Shuffle)
        assert Contact(identity(0).peer, through_a_relay) in message.contacts
    assert not bench.do(ev.Reachable(through_a_relay)), "an unchanged address is not announced"
    moved = Contact(identity(1).peer, ("/ip4/192.0.2.1/tcp/1",))
    bench.say(1, Shuffle((moved,), reply=True))
    assert bench.score(1) == 0
    assert moved in bench.status.known


def test_reported_address_does_not_replace_a_working_one() -> None:
    bench = Bench(contacts=[5])
    bench.befriend(1)
    lie = Contact(identity(5).peer, ("/ip4/6.6.6.6/tcp/6",))
    bench.say(1, Shuffle((lie,), reply=False))
    bench.say(1, ForwardJoin(lie, 3))
    assert contact(5) in bench.status.known


def test_forwarded_joins_stay_within_peers_rate_limits() -> None:
    """Many attackers together must not push a node over its peers' rate limits."""
    bench = Bench()
    bench.befriend(1)
    attackers = range(10, 30)
    for number in attackers:
        bench.open(number)
    relayed = 0
    for step in range(2000):
        newcomer = Contact(identity(1000 + step).peer, ("/sim/1",))
        bench.say(attackers[step % len(attackers)], ForwardJoin(newcomer, 6), after=0.0005)
        relayed += len(bench.said(1))
    assert relayed < bench.limits.frames_burst_max / 2
    assert bench.score(1) == 0


def test_health_recovers_without_pings_on_busy_links() -> None:
    bench = Bench()
    bench.befriend(1)
    for _ in range(20):
        bench.tick(max(0.0, bench.core.deadline - bench.now) + 2 * LATE_TICK_S)
        bench.say(1, Pong(1))
    slow = bench.core._membership.failure_detector.health
    assert slow > 3, "late timers indicate a slow node"
    for _ in range(800):
        bench.say(1, Pong(1), after=0.5)
        if bench.core.deadline <= bench.now:
            bench.tick()
    assert bench.core._membership.failure_detector.health == 0


def test_silent_peer_is_pinged_evicted_and_replaced() -> None:
    bench = Bench()
    bench.befriend(1, 2, 3, 4, 5)
    bench.say(2, Shuffle((contact(6),), reply=False))
    assert not dials(bench.all), "there is no room"
    effects = []
    while identity(1).peer in bench.active:
        effects += bench.tick(max(0.0, bench.core.deadline - bench.now))
        for number in (2, 3, 4, 5):
            bench.say(number, Ping(1))
    bound = MEASURE_S + PING_TIMEOUT_S * PING_RETRIES_MAX + SUSPECT_S
    assert bench.now <= bound + 0.01, "other peers answered, so this node is healthy"
    assert len(bench.sent(Ping, 1, effects)) == PING_RETRIES_MAX + 1
    assert dials(bench.all) == [fx.Dial(identity(6).peer, (address(6),))]


def test_slow_node_waits_longer_for_a_silent_peer() -> None:
    took = []
    for late in (0, 6):
        bench = Bench()
        bench.befriend(1, 2)
        for _ in range(late):
            bench.tick(max(0.0, bench.core.deadline - bench.now) + 2 * LATE_TICK_S)
            bench.say(1, Pong(1))
        began = bench.now
        while identity(1).peer in bench.active:
            bench.tick(max(0.0, bench.core.deadline - bench.now))
            bench.say(2, Ping(1))
        took.append(bench.now - began)
    assert took[1] > 4 * took[0]


def test_any_frame_is_a_sign_of_life_and_a_pong_gives_a_round_trip_time() -> None:
    bench = Bench()
    bench.befriend(1)
    bench.tick(LAPTOP.ping_interval_s)
    (ping,) = bench.sent(Ping, 1)
    bench.say(1, Pong(ping.token + 1), after=1.0)
    bench.say(1, Pong(ping.token), after=1.0)
    (peer,) = bench.status.peers
    assert peer.round_trip_s == pytest.approx(2.0)
    bench.tick(LAPTOP.ping_interval_s)
    bench.say(1, Ping(5), after=1.0)
    assert bench.said(1) == [Pong(5)]
    bench.tick(PING_TIMEOUT_S)
    assert identity(1).peer in bench.active


@pytest.mark.parametrize("reason", list(CloseReason))
def test_bye_closes_the_link_and_sets_the_backoff(reason: CloseReason) -> None:
    bench = Bench()
    bench.befriend(1)
    effects = bench.say(1, Bye(reason, "so long"))
    assert identity(1).peer in hung_up(effects)
    assert identity(1).peer not in bench.active
    reports = [r.kind for r in Bench.of(fx.Report, effects)]
    assert (fx.ReportKind.REFUSED in reports) == (reason in (*REFUSALS, CloseReason.FAULT))
    known = contact(1) in bench.status.known
    assert known == (reason not in (*REFUSALS, CloseReason.LEAVING))
    assert not bench.say(1, Ping(1)), "a closing link is ignored"
    assert not dials(bench.down(1)), "other contacts are dialed first"


@pytest.mark.parametrize(("swarm", "schema"), [("another", SCHEMA), (SWARM, b"another schema!!")])
def test_nodes_of_different_swarms_refuse_each_other_once(swarm: str, schema: bytes) -> None:
    world = Swarm.started([FakeNode(), FakeNode(swarm=swarm, schema=schema)])
    world.run(LAPTOP.refused_s - 1)
    for number in (0, 1):
        reports = world.reports(fx.ReportKind.REFUSED, number)
        assert len(reports) == 1, "each side reports the refusal once"
    assert len(world.effects(fx.Dial)) == 1
    world.run(LAPTOP.redial_s_max)
    assert len(world.effects(fx.Dial)) == 2, "the backoff expires, since users fix their configs"


def test_encoding_mismatch_is_reported_on_both_sides() -> None:
    """The digests in the hello suffice to identify the cause."""
    world = Swarm.started([FakeNode(), FakeNode(schema=with_encoding(SCHEMA, "int8"))])
    world.run(10)
    reported = [world.reports(fx.ReportKind.REFUSED, number)[-1].text for number in (0, 1)]
    assert "'int8', ours is 'plain'" in reported[0]
    assert "'plain', ours is 'int8'" in reported[1]


def test_backoff_grows_unless_the_node_is_alone() -> None:
    dialer = DialBackoff(LAPTOP, random.Random(1))
    peer = identity(1).peer
    now = 100.0
    for failures in range(1, 40):
        dialer.failed(peer, now)
        patient = dialer.next_at(peer, alone=False) - now
        alone = dialer.next_at(peer, alone=True) - now
        assert patient <= LAPTOP.redial_s_max
        assert alone <= min(patient, LAPTOP.redial_alone_s_max)
        if failures > 6:
            assert patient >= LAPTOP.redial_s_max / 2
    dialer.refused(peer, now)
    assert dialer.next_at(peer, alone=True) == now + LAPTOP.refused_s, "no use even then"


def test_a_seed_that_has_left_is_redialed_although_enough_peers_remain() -> None:
    """It may come back without its contacts, and the swarm would stay split."""
    bench = Bench()
    bench.befriend(1, 2, 3, 4, 5)
    bench.do(ev.Join((address(1),)))
    for number in (1, 2):
        bench.say(number, Bye(CloseReason.LEAVING, "so long"))
        bench.down(number)
    for _ in range(int(2 * REACH_S)):
        for number in (3, 4, 5):
            bench.say(number, Ping(1))
        bench.wait(1)
    assert len(bench.active) == 3
    assert {dial.peer for dial in dials(bench.all)} == {identity(1).peer}


def test_seeds_are_redialed_indefinitely() -> None:
    bench = Bench()
    assert dials(bench.do(ev.Join((address(1), address(0)))))
    asked: list[float] = []
    for _ in range(200):
        bench.do(ev.DialFailed(identity(1).peer, (address(1),), "no"))
        while identity(1).peer not in {
            d.peer for d in dials(bench.tick(max(0.0, bench.core.deadline - bench.now)))
        }:
            pass
        asked.append(bench.now)
        check_tables(bench.core)
    gaps = [b - a for a, b in pairwise(asked)]
    assert max(gaps) <= LAPTOP.redial_alone_s_max + 0.001
    assert min(gaps[20:]) >= LAPTOP.redial_alone_s_max / 2
    assert not any(d.peer == identity(0).peer for d in dials(bench.all)), (
        "a node never dials itself"
    )


def test_fixed_neighbors_are_the_whole_active_view() -> None:
    bench = Bench(neighbors=[1, 2, 3])
    for number in (1, 2, 3, 9):
        bench.open(number)
    assert bench.active == {identity(n).peer for n in (1, 2, 3)}
    assert identity(9).peer in hung_up(bench.last)
    bench.say(1, Neighbor(urgent=True, newcomer=True))
    bench.say(1, ForwardJoin(contact(8), 0))
    bench.say(1, Shuffle((contact(8),), reply=False))
    assert not dials(bench.all + bench.wait(30.0)) or {d.peer for d in dials(bench.all)} <= {
        identity(n).peer for n in (1, 2, 3)
    }


@pytest.mark.long
def test_floods_of_contacts_stay_bounded() -> None:
    bench = Bench()
    bench.befriend(1)
    draw = random.Random(1)
    for step in range(3_000):
        stranger = Contact(identity(10_000 + step).peer, (f"/ip4/1.1.1.1/tcp/{step % 65536}",))
        message = draw.choice(
            [ForwardJoin(stranger, draw.randrange(17)), Shuffle((stranger,) * 8, reply=False)]
        )
        bench.say(1, message, after=0.02)
        for dial in dials(bench.last):
            bench.do(ev.DialFailed(dial.peer, dial.addresses, "no"))
        if step % 100 == 0:
            check_tables(bench.core)
    bench.do(ev.Join(tuple(map(address, range(1000)))))
    check_tables(bench.core)


def test_full_view_declines_all_but_urgent_requests() -> None:
    bench = Bench()
    bench.befriend(1, 2, 3, 4, 5)
    bench.open(6)
    bench.say(6, Neighbor(urgent=False, newcomer=False))
    assert [m for m in bench.said(6) if not isinstance(m, Shuffle)] == [NeighborReply(False)]
    assert bench.sent(Shuffle, 6), "the refusal includes other contacts"
    effects = bench.say(6, Neighbor(urgent=True, newcomer=False))
    assert NeighborReply(True) in bench.said(6)
    assert len(bench.active) == 5
    assert len(hung_up(effects)) == 1
    bench.say(6, NeighborReply(True))
    assert bench.score(6) == PENALTY_DUPLICATE, "the reply was not requested"


def test_urgent_strangers_cannot_eclipse_a_node() -> None:
    bench = Bench()
    friends = (1, 2, 3, 4, 5)
    bench.befriend(*friends)
    for number in range(100, 120):
        bench.open(number)
        bench.say(number, Neighbor(urgent=True, newcomer=True))
        assert identity(number).peer in bench.active, "isolated nodes are accepted"
    assert len(bench.active & {identity(n).peer for n in friends}) == LAPTOP.active_view_min


def test_idle_links_are_closed() -> None:
    bench = Bench()
    bench.up(1)
    bench.open(2)
    assert hung_up(bench.wait(HELLO_S_MAX)) == {identity(1).peer, identity(2).peer}


# --- many cores -----------------------------------------------------------------------------------


def test_one_contact_suffices_to_join_and_dead_peers_are_replaced() -> None:
    swarm = fake_swarm(14, train_s=None)
    swarm.run(60)
    graph = overlay(swarm)
    assert min(degree for _, degree in graph.out_degree()) >= 1
    assert nx.is_weakly_connected(graph)
    assert all(graph.has_edge(b, a) for a, b in graph.edges), "views are symmetric"
    assert min(core.status(swarm.now).passive_count for core in swarm.cores.values()) > 0
    swarm.frozen = {0, 3, 7, 11}
    swarm.run(60)
    graph = overlay(swarm)
    frozen = {identity(i).peer for i in swarm.frozen}
    for i in graph:
        assert not frozen & {p.peer for p in swarm[i].core.status(swarm.now).peers if p.active}, (
            "frozen nodes are detected"
        )
    assert nx.is_weakly_connected(graph)
    assert min(degree for _, degree in graph.out_degree()) >= 1


def test_node_reconnects_after_losing_all_peers() -> None:
    swarm = fake_swarm(8, train_s=None)
    swarm.run(30)
    for other in range(1, 8):
        swarm.cut(0, other)
    swarm.run(LAPTOP.redial_s_max)
    assert nx.is_strongly_connected(overlay(swarm))


def test_simultaneous_dials_yield_one_link() -> None:
    swarm = fake_swarm(4, contacts=range(4), train_s=None)
    swarm.run(10)
    assert all(
        len([p for p in core.status(swarm.now).peers if p.active]) == 3
        for core in swarm.cores.values()
    )
    assert not swarm.faults


def test_leaving_sends_bye_and_nothing_after_it() -> None:
    bench = Bench()
    bench.befriend(1, 2)
    bench.do(ev.Leave())
    assert {type(m) for n in (1, 2) for m in bench.said(n)} == {Bye}
    assert bench.core.deadline == float("inf")
    assert not bench.train("x")
    assert {m.reason for m in (bench.up(3), bench.said(3))[1] if isinstance(m, Bye)} == {
        CloseReason.LEAVING
    }
    assert not bench.raw(3, b"\x01\x01"), "not even a penalty is reported"
    assert not bench.hello(3)
