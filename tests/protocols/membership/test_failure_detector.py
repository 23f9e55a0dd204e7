"""Failure detection: adaptive timeouts, suspicion, and allowance for a slow local node.

All times are virtual. `P2PNODE_GRAY_HOURS` sets the node-hours simulated in a swarm of twenty.
"""

import os
import random
from dataclasses import dataclass
from functools import partial
from random import Random

import pytest

from p2pnode.protocols.api.effects import Dial
from p2pnode.protocols.api.events import DialFailed
from p2pnode.protocols.api.links import Link, new_link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.membership.failure_detector import (
    MEASURE_S,
    PING_RETRIES_MAX,
    PING_TIMEOUT_S,
    PING_TIMEOUT_S_MAX,
    PING_TIMEOUT_S_MIN,
    SILENCE_HEALTH_MAX,
    SUSPECT_S,
    FailureDetector,
)
from p2pnode.protocols.membership.round_trip import RoundTrip
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import Ping, Pong
from p2pnode.simulations.environment.rules import PASS, Packet, PacketFate, PacketKind
from tests.fuzzer.partitions import partition_of_shape
from tests.support.core import Bench, identity
from tests.support.overlay import Overlay

# Simulated hours for each of twenty nodes.
GRAY_HOURS = float(os.environ.get("P2PNODE_GRAY_HOURS", "0.05"))
GRAY_SHARE = 0.1
STALL_S = (5.0, 20.0)  # How long a gray node stalls, as when it trains and swaps.
STALL_EACH_S = 60.0  # The typical interval between stalls.
# The detection time with the former fixed timeouts: 5 + 5 + 2 * 5.
DEAD_BEFORE_S = 20.0


# --- round-trip estimates -------------------------------------------------------------------------


def test_estimate_follows_rfc_6298() -> None:
    trips = FailureDetector(LAPTOP, random.Random(0), {})
    peer = identity(1).peer
    link = new_link(peer, "", dialed=True, now=0.0, limits=LAPTOP)

    def measured(seconds: float) -> RoundTrip:
        link.ping.pending[1] = 0.0
        trips.on_pong(link, 1, seconds)
        return trips.round_trips[peer]

    assert trips.timeout_s(peer) == PING_TIMEOUT_S, "nothing is known yet"
    assert measured(1.2) == RoundTrip(1.2, 0.6)
    assert trips.timeout_s(peer) == pytest.approx(1.2 + 4 * 0.6)
    trip = measured(2.0)
    assert trip.deviation_s == pytest.approx(0.75 * 0.6 + 0.25 * 0.8)
    assert trip.smoothed_s == pytest.approx(7 / 8 * 1.2 + 1 / 8 * 2.0)
    for _ in range(50):
        measured(0.01)
    assert trips.timeout_s(peer) == PING_TIMEOUT_S_MIN
    for _ in range(50):
        measured(300.0)
    assert trips.timeout_s(peer) == PING_TIMEOUT_S_MAX


def test_only_requested_pongs_are_measured_even_if_late() -> None:
    bench = Bench()
    bench.befriend(1)
    bench.tick(MEASURE_S)
    (first,) = bench.sent(Ping, 1)
    bench.say(1, Pong(first.token ^ 1), after=0.5)
    assert bench.status.peers[0].round_trip_s is None
    bench.wait(LAPTOP.ping_interval_s + PING_TIMEOUT_S)
    bench.say(1, Pong(first.token))
    assert bench.status.peers[0].round_trip_s == pytest.approx(bench.now - MEASURE_S)
    bench.say(1, Pong(first.token), after=9.0)
    assert (bench.status.peers[0].round_trip_s or 99.0) < 12, "nothing is measured twice"


def test_round_trip_estimate_survives_a_reconnect() -> None:
    bench = Bench()
    bench.befriend(1)
    bench.tick(MEASURE_S)
    (ping,) = bench.sent(Ping, 1)
    bench.say(1, Pong(ping.token), after=0.2)
    bench.down(1)
    bench.befriend(1)
    known = bench.core._membership.failure_detector.round_trips.get(identity(1).peer)
    assert known.smoothed_s == pytest.approx(0.2)
    assert bench.status.peers[0].round_trip_s == pytest.approx(0.2)
    assert not bench.sent(Ping, 1, bench.wait(LAPTOP.ping_interval_s - 0.1)), (
        "no immediate ping is needed"
    )


def test_suspended_time_does_not_count_as_silence() -> None:
    bench = Bench()
    bench.befriend(1, 2)
    bench.wait(LAPTOP.ping_interval_s + 0.1)
    bench.tick(3600.0)
    assert len(bench.active) == 2, "the ping went unanswered only while this node was suspended"
    health = bench.core._membership.failure_detector.health
    assert health > 0
    bench.wait(1000.0)
    assert bench.active == set(), "the peers have now had time to answer"


# --- suspicion ------------------------------------------------------------------------------------


@dataclass
class Watch:
    """Drives one failure detector. Peers in `silent` never answer; the others answer at once."""

    failure_detector: FailureDetector
    links: dict[PeerId, Link]
    silent: set[PeerId]
    now: float = 0.0

    def run(self, until: float, step_s: float = 0.1) -> PeerId | None:
        """Run the detector, and return the first peer that it declares dead, if any."""
        while self.now < until:
            self.now += step_s
            self.failure_detector.regain_health(self.now)
            for peer, link in self.links.items():
                turn = Turn(self.now)
                if not self.failure_detector.ping_if_due(link, turn):
                    return peer
                if turn.effects and peer not in self.silent:
                    link.last_frame_at = self.now + 0.01
                    self.failure_detector.on_pong(
                        link, next(reversed(link.ping.pending)), self.now + 0.01
                    )
        return None


def watch(count: int = 3) -> Watch:
    links = {
        identity(n).peer: new_link(identity(n).peer, "", dialed=True, now=0.0, limits=LAPTOP)
        for n in range(1, count + 1)
    }
    return Watch(FailureDetector(LAPTOP, Random(1), links), links, set())


def test_silence_of_the_only_peer_does_not_affect_health() -> None:
    """There is no other peer to compare with.

    Regression test: the node waited 50 s, as if it were slow itself (seed 974 of `swarm`).
    """
    alone = watch(1)
    dead = identity(1).peer
    alone.run(30.0)
    began = max(link.last_frame_at for link in alone.links.values())
    alone.silent.add(dead)
    assert alone.run(100.0) == dead
    assert alone.now - began < DEAD_BEFORE_S
    assert alone.failure_detector.health == 0


def test_nearby_dead_peer_is_detected_faster_than_with_fixed_timeouts() -> None:
    near = watch()
    dead = identity(1).peer
    near.run(30.0)
    began = max(link.last_frame_at for link in near.links.values())
    near.silent.add(dead)
    while not near.failure_detector.suspected(near.links[dead]):
        assert near.run(near.now + 0.1) is None
    suspected_s = near.now - began
    assert near.run(100.0) == dead
    dead_s = near.now - began
    assert suspected_s <= LAPTOP.ping_interval_s + PING_RETRIES_MAX * PING_TIMEOUT_S_MIN + 0.5
    assert dead_s < DEAD_BEFORE_S
    assert near.failure_detector.health == 0, "other peers answered, so this node is healthy"


def test_silence_of_all_peers_worsens_health() -> None:
    lonely = watch()
    lonely.run(30.0)
    lonely.silent.update(lonely.links)
    began = lonely.now
    assert lonely.run(1000.0) is not None
    assert lonely.failure_detector.health == SILENCE_HEALTH_MAX
    assert DEAD_BEFORE_S < lonely.now - began < 2 * DEAD_BEFORE_S, (
        "all peers may be dead instead (seed 1179 of `swarm`)"
    )


def test_suspected_peer_can_refute() -> None:
    near = watch()
    slow = identity(1).peer
    near.run(30.0)
    near.silent.add(slow)
    link = near.links[slow]
    while not near.failure_detector.suspected(link):
        assert near.run(near.now + 0.1) is None
    assert near.run(near.now + SUSPECT_S / 2) is None
    link.last_frame_at = near.now
    assert not near.failure_detector.suspected(link)
    assert near.run(near.now + LAPTOP.ping_interval_s) is None, "probing starts over"


def test_suspected_peer_is_replaced_only_when_needed() -> None:
    """With one of five peers silent, the node waits. With three, it dials a contact early."""
    for silent, sought in (((1,), False), ((1, 2, 3), True)):
        bench = Bench(contacts=[8])
        bench.do(DialFailed(identity(8).peer, (), "not yet"))
        bench.befriend(1, 2, 3, 4, 5)
        links = bench.core._links
        dialed: set[PeerId] = set()
        while not all(
            bench.core._membership.failure_detector.suspected(links[identity(n).peer])
            for n in silent
        ):
            bench.tick(max(0.0, bench.core.deadline - bench.now))
            dialed |= {dial.peer for dial in Bench.of(Dial, bench.last)}
            for number in {1, 2, 3, 4, 5}.difference(silent):
                bench.say(number, Ping(1))
        effects = bench.wait(SUSPECT_S / 2)
        assert len(bench.active) == 5, "no peer is dropped yet"
        assert (
            identity(8).peer in dialed | {dial.peer for dial in Bench.of(Dial, effects)}
        ) == sought


# --- swarms ---------------------------------------------------------------------------------------


@pytest.mark.long
def test_satellite_link_detects_real_deaths_but_no_false_ones() -> None:
    overlay = Overlay(4, seed=1, latency_s=(0.6, 0.6), start_s=1.0)
    jitter = overlay.world.randomness("jitter")

    def rule(packet: Packet) -> PacketFate:
        return (
            PacketFate(delay_s=jitter.expovariate(1 / 0.3))
            if packet.kind is PacketKind.FRAME
            else PASS
        )

    overlay.rules.add(rule)
    overlay.run(1800)
    assert overlay.deaths == []
    assert overlay.parts() == 1
    trips = [link.round_trip_s for link in overlay.nodes[0].core._membership.active.values()]
    assert all(trip is not None and 1.2 < trip < 3.0 for trip in trips), trips
    overlay.vanish(3)
    overlay.run(60)
    assert {death.peer for death in overlay.deaths} == {3}
    assert not any(identity(3).peer in overlay.nodes[n].core._membership.active for n in range(3))


def gray(seed: int, hours: float) -> tuple[Overlay, set[int]]:
    """Simulate a swarm of twenty in which two nodes stall repeatedly."""
    overlay = Overlay(20, seed)
    drawn = overlay.world.randomness("gray")
    stalled = set(drawn.sample(range(1, overlay.count), round(GRAY_SHARE * overlay.count)))

    def stall(index: int) -> None:
        overlay.nodes[index].pause(drawn.uniform(*STALL_S))
        overlay.world.at(
            overlay.world.now + STALL_S[1] + drawn.expovariate(1 / STALL_EACH_S),
            partial(stall, index),
        )

    for index in sorted(stalled):
        overlay.world.at(30.0 + drawn.uniform(0, STALL_EACH_S), partial(stall, index))
    overlay.run(3600 * hours)
    return overlay, stalled


@pytest.mark.long
def test_stalling_nodes_declare_no_peer_dead() -> None:
    overlay, stalled = gray(1, GRAY_HOURS)
    healthy = [death for death in overlay.deaths if death.peer not in stalled]
    assert healthy == [], "a stalling node must not blame its peers"
    assert overlay.alone() == []


@pytest.mark.parametrize("shape", ["one_way", "bridge"])
def test_indirect_pings_would_keep_useless_links(shape: str) -> None:
    """SWIM's ping-req is not used: a peer that only a third node can reach is still useless."""
    overlay = Overlay(10, seed=2)
    overlay.run(60)
    lift = overlay.rules.add(partition_of_shape(shape, list(range(10))))
    overlay.run(120)
    saved = [death for death in overlay.deaths if death.others_reach]
    assert overlay.deaths, "the failure is detected"
    assert all(death.is_healthy for death in overlay.deaths)
    assert not any(overlay.talk(death.by, death.peer) for death in overlay.deaths)
    assert bool(saved) == (shape == "bridge"), "no indirect answer arrives over a one-way link"
    lift()
