"""Virtual time, randomness, packet rules, links and topologies."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.errors import ErrorCode
from p2pnode.protocols.api.events import DialFailed, Event, Frame, PeerDown, PeerUp
from p2pnode.protocols.wire.identity import SIGNATURE_BYTES, Identity, PeerId
from p2pnode.simulations.environment.network import FLUSH_S_MAX, SimulatedNetwork, address_of
from p2pnode.simulations.environment.rules import (
    DROP,
    PASS,
    Packet,
    PacketFate,
    PacketKind,
    PacketRule,
    PacketRules,
)
from p2pnode.simulations.environment.signatures import Signatures, SimulatedIdentity
from p2pnode.simulations.environment.topology import components, neighbors
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.groups import TOPOLOGIES
from tests.support.errors import raises

LATENCY_S = 0.1
BYTES_PER_S = 1e6


class Recorder:
    """A machine that records its events and their times, and checks the network's contract."""

    def __init__(self, index: int, world: World) -> None:
        self.index = index
        self.alive = True
        self.world = world
        self.peer = Identity(bytes([index + 1]) * 32).peer
        self.heard: list[tuple[float, Event]] = []
        self.up: dict[PeerId, str] = {}

    def handle(self, event: Event) -> None:
        match event:
            case PeerUp(peer, address, _):
                assert peer not in self.up, "PeerUp twice"
                self.up[peer] = address
            case PeerDown(peer, _):
                del self.up[peer]
            case Frame(peer, _):
                assert peer in self.up, "a frame without a link"
        self.heard.append((round(self.world.now, 6), event))

    def frames(self) -> list[tuple[float, bytes]]:
        return [(at, event.data) for at, event in self.heard if isinstance(event, Frame)]

    def last(self) -> tuple[float, Event]:
        return self.heard[-1]


class Bench:
    """A network of recorders with one latency and one bandwidth."""

    def __init__(self, machines: int = 2) -> None:
        self.world = World(7)
        self.rules = PacketRules()
        self.network = SimulatedNetwork(
            self.world,
            self.rules,
            (LATENCY_S, LATENCY_S),
            BYTES_PER_S * 8 / 1e6,
        )
        self.machines = [Recorder(index, self.world) for index in range(machines)]
        for machine in self.machines:
            self.network.attach(machine)

    def dial(self, source: int, target: int) -> None:
        there = self.machines[target]
        self.network.dial(self.machines[source], there.peer, (address_of(there.index, there.peer),))

    def send(self, source: int, target: int, data: bytes, *, bulk: bool = False) -> None:
        self.network.send(self.machines[source], self.machines[target].peer, data, bulk=bulk)

    def hang_up(self, source: int, target: int) -> None:
        self.network.hang_up(self.machines[source], self.machines[target].peer, "enough")

    def stop(self, index: int, *, silent: bool) -> None:
        self.machines[index].alive = False
        self.machines[index].up.clear()
        self.network.stop(self.machines[index], silent=silent)

    def connected(self) -> Bench:
        self.dial(0, 1)
        self.world.run(1.0)
        return self


# --- time and randomness --------------------------------------------------------------------------


def test_simultaneous_actions_run_in_scheduling_order() -> None:
    world = World(1)
    seen = []

    def note(name: str) -> Callable[[], None]:
        return lambda: seen.append((world.now, name))

    world.at(2.0, note("later"))
    for name in "abc":
        world.at(1.0, note(name))
    world.at(-5.0, note("past"))
    world.run(1.5)
    assert seen == [(0.0, "past"), (1.0, "a"), (1.0, "b"), (1.0, "c")]
    assert world.now == 1.5
    world.run(3.0)
    assert seen[-1] == (2.0, "later")


def test_actions_scheduled_during_a_run_are_ordered_by_time() -> None:
    world = World(1)
    seen = []
    draw = Random(1)

    def act() -> None:
        seen.append(world.now)
        if len(seen) < 500:
            world.at(world.now + draw.choice([-1.0, 0.0, 0.01, 0.3, 7.0]), act)
            world.at(draw.uniform(0.0, 20.0), act)

    world.at(0.0, act)
    for until in (0.013, 0.05, 3.3, 100.0):
        world.run(until)
        assert world.now == until >= seen[-1]
    assert seen == sorted(seen)
    assert len(seen) == 2 * 499 + 1, "nothing is forgotten"


def test_new_random_consumer_does_not_affect_others() -> None:
    first = World(5)
    other = World(5)
    other.randomness("newcomer").random()
    assert [first.randomness("core", i).random() for i in range(3)] == [
        other.randomness("core", i).random() for i in range(3)
    ]
    assert first.randomness("core", 1).random() != first.randomness("core", 11).random()
    assert World(5).seed("core", 1) != World(6).seed("core", 1)
    assert World(5).seed("a", "bc") != World(5).seed("ab", "c")


def test_trace_depends_on_time_node_and_content() -> None:
    def trace(now: float, node: int, data: bytes) -> str:
        world = World(1)
        world.run(now)
        world.record(node, Frame(PeerId(b"p" * 32), data))
        return world.trace_hash

    hashes = [
        trace(1.0, 1, b"a"),
        trace(1.5, 1, b"a"),
        trace(1.0, 2, b"a"),
        trace(1.0, 1, b"b"),
        trace(1.0, 1, b"a"),
    ]
    assert len(set(hashes)) == 4
    assert hashes[0] == hashes[-1]


# --- rules ----------------------------------------------------------------------------------------


@contextmanager
def active(rules: PacketRules, rule: PacketRule) -> Iterator[None]:
    """Activate `rule` for the duration of the block."""
    lift = rules.add(rule)
    yield
    lift()


def _packet(kind: PacketKind = PacketKind.FRAME) -> Packet:
    return Packet(kind, 0, 1, 0.0)


def test_drop_wins_and_delays_add_up() -> None:
    rules = PacketRules()
    assert rules.apply(_packet()) == PacketFate()
    rules.add(lambda packet: PASS)
    lift = rules.add(lambda packet: PacketFate(delay_s=0.5))
    with (
        active(rules, lambda packet: PacketFate(delay_s=0.25, overtaken=True)),
        active(rules, lambda packet: PacketFate(duplicate_after_s=2.0)),
    ):
        assert rules.apply(_packet()) == PacketFate(
            delay_s=0.75, overtaken=True, duplicate_after_s=2.0
        )
        with active(rules, lambda packet: DROP):
            assert rules.apply(_packet()) == PacketFate(dropped=True)
    assert rules.apply(_packet()) == PacketFate(delay_s=0.5)
    lift()
    assert rules.apply(_packet()) == PacketFate()


# --- links ----------------------------------------------------------------------------------------


def test_frames_wait_for_latency_and_uplink() -> None:
    bench = Bench().connected()
    for data in (b"x" * 500_000, b"y" * 500_000):
        bench.send(0, 1, data, bulk=True)
    bench.send(0, 1, b"c")  # control, behind a megabyte of chunks
    bench.send(1, 0, b"z")
    bench.world.run(5.0)
    assert [(at, data[:1]) for at, data in bench.machines[1].frames()] == [
        (1.100001, b"c"),
        (1.6, b"x"),
        (2.1, b"y"),
    ]
    assert bench.machines[0].frames() == [(1.100001, b"z")]
    assert (bench.network.messages, bench.network.bytes) == (4, 1_000_002)


def test_delayed_frame_blocks_later_frames() -> None:
    bench = Bench().connected()
    lift = bench.rules.add(lambda packet: PacketFate(delay_s=2.0))
    bench.send(0, 1, b"first")
    lift()
    bench.send(0, 1, b"second")
    bench.world.run(10.0)
    assert [data for _, data in bench.machines[1].frames()] == [b"first", b"second"]
    assert bench.machines[1].frames()[1][0] == pytest.approx(3.1, abs=1e-3)


def test_full_queue_drops_frames() -> None:
    bench = Bench().connected()
    chunk = bytes(1 << 20)
    for _ in range(80):
        bench.send(0, 1, chunk, bulk=True)
    assert bench.network.dropped == 80 - 64


def test_hang_up_flushes_queued_frames() -> None:
    bench = Bench().connected()
    bench.send(0, 1, b"x" * 1_000_000, bulk=True)
    bench.hang_up(0, 1)
    bench.send(0, 1, b"too late")
    bench.world.run(10.0)
    near, far = bench.machines
    assert near.last() == (2.0, PeerDown(far.peer, "enough"))
    assert [type(event) for _, event in far.heard] == [PeerUp, Frame, PeerDown]
    assert far.last()[0] == pytest.approx(2.1)


def test_flush_has_a_time_limit() -> None:
    bench = Bench().connected()
    bench.send(0, 1, b"x" * 20_000_000, bulk=True)
    bench.hang_up(0, 1)
    bench.world.run(60.0)
    assert bench.machines[0].last()[0] == pytest.approx(1.0 + FLUSH_S_MAX)
    assert not bench.machines[1].up


def test_broken_link_loses_frames_and_notifies_both_ends() -> None:
    bench = Bench().connected()
    assert bench.network.up == [(0, 1)]
    bench.send(0, 1, b"x" * 1000)
    bench.network.break_link(0, 1)
    assert bench.network.up == []
    bench.world.run(2.0)
    assert [bench.machines[n].last() for n in (0, 1)] == [
        (1.0, PeerDown(bench.machines[1 - n].peer, "link cut")) for n in (0, 1)
    ]
    bench.dial(1, 0)
    bench.world.run(3.0)
    assert bench.network.up == [(0, 1)]
    assert not bench.machines[1].frames()


def test_simultaneous_dials_open_one_link() -> None:
    bench = Bench()
    bench.dial(0, 1)
    bench.world.run(0.05)
    bench.dial(1, 0)
    bench.world.run(3.0)
    assert [[type(event) for _, event in machine.heard] for machine in bench.machines] == [
        [PeerUp],
        [PeerUp],
    ]


def test_dial_fails_for_unknown_or_stopped_peer() -> None:
    bench = Bench(4)
    near, far = bench.machines[:2]
    bench.network.dial(near, None, ("/sim/99/p2p/nobody",))
    bench.network.dial(near, far.peer, (address_of(2, bench.machines[2].peer),))
    bench.stop(2, silent=False)
    bench.stop(3, silent=True)
    bench.dial(0, 2)
    bench.dial(0, 3)
    bench.world.run(20.0)
    failures = [(at, event.reason) for at, event in near.heard if isinstance(event, DialFailed)]
    assert failures[:2] == [(0.0, "nobody has this address")] * 2
    assert failures[2:] == [(pytest.approx(0.4), "refused"), (pytest.approx(5.3), "timed out")]


def test_exit_closes_links_but_power_loss_does_not() -> None:
    ended = Bench().connected()
    dark = Bench().connected()
    ended.stop(0, silent=False)
    dark.stop(0, silent=True)
    for bench in (ended, dark):
        bench.send(1, 0, b"hello?")
        bench.world.run(9.0)
    assert ended.machines[1].last()[1] == PeerDown(ended.machines[0].peer, "closed by the peer")
    assert dark.machines[1].up
    dark.hang_up(1, 0)
    dark.world.run(10.0)
    assert dark.machines[1].last()[1] == PeerDown(dark.machines[0].peer, "enough")


def test_a_half_open_link_is_replaced_when_its_peer_dials_again() -> None:
    bench = Bench().connected()
    with active(bench.rules, lambda packet: DROP if packet.kind is PacketKind.CLOSE else PASS):
        bench.hang_up(0, 1)
        bench.world.run(2.0)
    assert bench.machines[1].up
    bench.dial(0, 1)
    bench.world.run(4.0)
    assert [type(event) for _, event in bench.machines[1].heard] == [PeerUp, PeerDown, PeerUp]
    assert bench.machines[0].up


ACTS = st.one_of(
    st.tuples(st.just("dial"), st.integers(0, 2), st.integers(0, 2)),
    st.tuples(st.just("send"), st.integers(0, 2), st.integers(0, 2)),
    st.tuples(st.just("hang_up"), st.integers(0, 2), st.integers(0, 2)),
    st.tuples(st.just("stop"), st.integers(0, 2), st.booleans()),
)


@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(st.floats(0, 0.5), ACTS), max_size=40))
def test_links_keep_their_contract_under_random_faults(
    faults: list[tuple[float, tuple[str, int, int]]],
) -> None:
    bench = Bench(3)
    sent = 0
    for wait, (act, first, other) in faults:
        bench.world.run(bench.world.now + wait)
        machine = bench.machines[first]
        if not machine.alive or (act != "stop" and first == other):
            continue
        if act == "stop":
            bench.stop(first, silent=bool(other))
        elif act == "send":
            sent += 1
            bench.send(first, other, sent.to_bytes(4, "big"))
        elif act == "hang_up":
            bench.hang_up(first, other)
        elif bench.machines[other].peer not in machine.up:
            bench.dial(first, other)
    bench.world.run(bench.world.now + 60)
    # In addition to Recorder's assertions: frames stay in order, and both ends know each link.
    for machine in bench.machines:
        for sender in bench.machines:
            numbers = [
                int.from_bytes(e.data, "big")
                for _, e in machine.heard
                if isinstance(e, Frame) and e.peer == sender.peer
            ]
            assert numbers == sorted(numbers)
            if machine.alive and sender.alive:
                assert (sender.peer in machine.up) == (machine.peer in sender.up)


# --- topologies -----------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [kind for kind in TOPOLOGIES if kind != "overlay"])
def test_topologies_are_connected_symmetric_and_deterministic(kind: str) -> None:
    graph = neighbors(kind, 20, 4, seed=3)
    assert graph == neighbors(kind, 20, 4, seed=3)
    assert graph is not None
    assert all(
        node in graph[other] and other != node
        for node, others in enumerate(graph)
        for other in others
    )
    links = [(node, other) for node, others in enumerate(graph) for other in others]
    assert components(links, range(20)) == 1
    degrees = {len(others) for others in graph}
    expected = {"fully_connected": {19}, "ring": {2}, "star": {1, 19}, "k_regular": {4}}
    assert degrees == expected.get(kind, degrees)


def test_rejects_impossible_topologies() -> None:
    with raises(ErrorCode.CONFLICTING_SETTINGS, "degree"):
        neighbors("k_regular", 5, 5, seed=1)
    with raises(ErrorCode.CONFLICTING_SETTINGS, "degree"):
        neighbors("erdos_renyi", 200, 1, seed=1)
    assert neighbors("overlay", 5, 5, seed=1) is None
    assert components([(1, 2), (4, 5)], [1, 2, 3, 4]) == 3
    assert components([(1, 2), (4, 5)], [1, 2, 3]) == 2


# --- signatures -----------------------------------------------------------------------------------


def test_simulated_signature_binds_key_context_and_body() -> None:
    run = Signatures()
    first, other = (SimulatedIdentity(bytes([number]) * 32, run) for number in (1, 2))
    signature = first.sign(b"for ", b"this")
    assert len(signature) == SIGNATURE_BYTES
    assert other.verify(first.peer, b"for ", b"this", signature)
    assert not other.verify(first.peer, b"for ", b"that", signature)
    assert not other.verify(first.peer, b"not ", b"this", signature)
    assert not first.verify(other.peer, b"for ", b"this", signature)
    stranger = Identity(bytes([3]) * 32)
    assert first.verify(stranger.peer, b"for ", b"this", stranger.sign(b"for ", b"this")), (
        "its key isn't of this run"
    )
