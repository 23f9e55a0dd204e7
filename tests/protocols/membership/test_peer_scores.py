"""Penalty points accumulate, decay slowly, outlive links, and take bounded memory."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api.links import PENALTY_DUPLICATE, PENALTY_FLOOD
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.core.core import PENALTY_EARLY
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.gossip.versions import PENALTY_EQUIVOCATED
from p2pnode.protocols.membership.peer_scores import PENALTY_GRAYLIST, PeerScores
from p2pnode.protocols.wire.fields import PENALTY_MALFORMED
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.messages import Bye, Hello, Ping
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE
from tests.support.core import Bench, identity
from tests.support.fake_nodes import FakeNode
from tests.support.swarm import Swarm

A = identity(1).peer
B = identity(2).peer


def test_points_halve_in_a_half_life() -> None:
    scores = PeerScores(LAPTOP)
    scores.penalize(A, 80.0, 10.0)
    assert scores.points(A, 10.0) == 80.0
    assert scores.points(A, 10.0 + LAPTOP.penalty_half_life_s) == pytest.approx(40.0)
    assert scores.points(A, 0.0) == 80.0, "a clock that went back forgives nothing"
    assert scores.points(B, 10.0) == 0.0


def test_peer_is_graylisted_at_the_threshold() -> None:
    scores = PeerScores(LAPTOP)
    for listed in (False, False, True, True):
        scores.penalize(A, 40.0, 0.0)
        assert scores.graylisted(A, 0.0) == listed
    assert scores.graylisted(A, 0.0)
    assert not scores.graylisted(A, 2 * LAPTOP.penalty_half_life_s)
    assert not scores.graylisted(B, 0.0)


def test_bounded_table_keeps_the_highest_scores() -> None:
    scores = PeerScores(replace(LAPTOP, scores_max=10))
    scores.penalize(A, 100.0, 0.0)
    for number in range(100, 1100):
        scores.penalize(identity(number).peer, 1.0 + number % 7, 0.0)
        assert len(scores._points) <= 10
    assert scores.graylisted(A, 0.0)
    for number in range(2000, 2011):
        scores.penalize(identity(number).peer, 5.0, 100 * LAPTOP.penalty_half_life_s)
    assert scores.points(A, 0.0) == 0.0, "fully decayed scores are evicted"


def test_points_outlive_the_link_and_graylisted_peers_are_refused() -> None:
    bench = Bench()
    for _ in range(2):
        bench.open(1)
        bench.raw(1, b"junk")
        bench.down(1)
    assert bench.score(1) == 2 * PENALTY_MALFORMED
    bench.open(1)
    effects = bench.raw(1, b"junk")
    assert A in {h.peer for h in Bench.of(fx.Hangup, effects)}
    faults = [r for r in Bench.of(fx.Report, effects) if r.kind is fx.ReportKind.PEER_FAULT]
    assert [(r.peer, r.penalty) for r in faults] == [(A, PENALTY_MALFORMED)]
    assert not bench.raw(1, b"junk"), "the peer's frames are ignored"
    bench.down(1)
    bench.up(1)
    assert A in {h.peer for h in Bench.of(fx.Hangup, bench.last)}
    bench.down(1)
    bench.now += 2 * LAPTOP.penalty_half_life_s
    bench.up(1)
    assert not Bench.of(fx.Hangup, bench.last), "an honest peer with a bad hour recovers"


@pytest.mark.parametrize("penalty", [PENALTY_SIGNATURE, PENALTY_EQUIVOCATED])
def test_forgery_and_equivocation_graylist_for_minutes(penalty: float) -> None:
    """Points decay at once, so a penalty that only reached the threshold would have no effect."""
    scores = PeerScores(LAPTOP)
    scores.penalize(A, penalty, 0.0)
    assert scores.graylisted(A, 0.9 * LAPTOP.penalty_half_life_s)


def test_long_fault_reason_is_truncated_to_a_valid_bye() -> None:
    """A reason may contain a long layer name, and the peer would penalize an oversized frame."""
    bench = Bench()
    bench.befriend(1)
    turn = Turn(bench.now)
    bench.core._penalize(
        identity(1).peer,
        RemoteError("model refused: " + "ö" * 300, 2 * PENALTY_GRAYLIST, code=Violation.BAD_MODEL),
        turn,
    )
    (bye,) = bench.said(1, turn.effects)
    assert isinstance(bye, Bye)
    assert bye.text.startswith("too many faults lately; the last: model refused: ö")


def test_early_message_and_second_hello_are_penalized() -> None:
    bench = Bench()
    bench.up(1)
    bench.say(1, Ping(1))
    assert bench.score(1) == PENALTY_EARLY
    bench.hello(1)
    bench.hello(1)
    assert bench.score(1) == PENALTY_EARLY + PENALTY_DUPLICATE
    reports = Bench.of(fx.Report, bench.all)
    assert [(report.violation, report.penalty) for report in reports] == [
        (Violation.UNEXPECTED, PENALTY_EARLY),
        (Violation.UNEXPECTED, PENALTY_DUPLICATE),
    ]
    assert list(bench.core.status(0).faults.values()) == [1, 1]


def test_flood_is_penalized_but_honest_burst_is_not() -> None:
    bench = Bench()
    bench.open(1)
    bench.befriend(2)
    for _ in range(int(LAPTOP.frames_burst_max) - 2):
        bench.say(1, Ping(1))
    assert bench.score(1) == 0
    for _ in range(50):
        bench.say(2, Ping(1), after=1 / LAPTOP.frames_per_s_max)
    for _ in range(1000):
        bench.say(1, Ping(1), after=0.0001)
    assert bench.score(1) >= PENALTY_GRAYLIST
    assert bench.score(1) < PENALTY_GRAYLIST + PENALTY_FLOOD
    assert bench.score(2) == 0


def test_requested_chunks_are_exempt_from_the_rate_limit() -> None:
    """A link stays busy with many chunks and few control frames."""
    bench = Bench()
    bench.befriend(1)
    link = bench.core._links[A]
    for step in range(20_000):
        bench.now += 0.02
        link.last_frame_at = bench.now - 0.0001  # as a chunk does
        if step % 5 == 0:
            link.charge(bench.now, LAPTOP)
    assert link.rate_limit.tokens > LAPTOP.frames_burst_max / 2


def test_reasons_are_counted_within_bounds() -> None:
    bench = Bench()
    draw = random.Random(3)
    for number in range(1, 400):
        bench.up(1)
        bench.raw(
            1, bytes((number % 256, draw.randrange(Hello.TYPE + 1, 256))) + draw.randbytes(20)
        )
        bench.core._scores = PeerScores(LAPTOP)
        bench.down(1)
    faults = bench.core.status(0).faults
    assert len(faults) <= 65
    assert sum(faults.values()) == 399


def test_inconsistent_limits_are_rejected() -> None:
    with pytest.raises(ValueError, match="limit frame_bytes_max"):
        Limits(frame_bytes_max=0)
    with pytest.raises(ValueError, match="active_view_min"):
        Limits(active_view_min=6)
    with pytest.raises(ValueError, match="window_chunks"):
        Limits(window_chunks=65)
    with pytest.raises(ValueError, match="links_max"):
        Limits(links_max=5)
    with pytest.raises(ValueError, match="frame_bytes_max"):
        Limits(shuffle_passive_max=40)


class Stuttering(FakeNode):
    """Duplicates two of five frames, with a delay of up to two seconds."""

    def send(self, receiver: int, data: bytes) -> None:
        super().send(receiver, data)
        if self.swarm.draw.random() < 0.4:
            self.swarm.transmit(self.number, receiver, data, self.swarm.draw.uniform(0, 2))


@pytest.mark.long
def test_duplicated_frames_disconnect_no_peer() -> None:
    """A minute of duplicated traffic earns less than a fifth of the graylist threshold."""
    swarm = Swarm.started(Stuttering(contacts=range(4)) for _ in range(4))
    swarm.run(60)
    worst = max(
        peer.score for core in swarm.cores.values() for peer in core.status(swarm.now).peers
    )
    faults = Counter[str]()
    for core in swarm.cores.values():
        faults.update(core.status(swarm.now).faults)
    assert {"neighbor reply without a request", "a second hello"} <= set(faults)
    assert "unrequested chunk" not in faults
    assert sum(core.status(swarm.now).chunks_late for core in swarm.cores.values()) > 50
    assert worst < PENALTY_GRAYLIST / 5
    assert all(len(core.status(swarm.now).peers) == 3 for core in swarm.cores.values())
