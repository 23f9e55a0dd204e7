"""Presence records: how they spread, what they cost, and their figures."""

import math
import struct
from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import Strides
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.records.presence import (
    MemberReport,
    Presence,
    PresenceMode,
    PresenceSettings,
    PresenceStatus,
    Suspicion,
)
from p2pnode.protocols.records.statistics import Statistics
from p2pnode.protocols.records.store import NAME_BYTES_MAX
from p2pnode.protocols.wire.fields import PENALTY_MALFORMED
from p2pnode.protocols.wire.limits import NEIGHBORS_MAX
from p2pnode.protocols.wire.messages import RecordKind, Records, RecordVersionVector, SignedRecord
from p2pnode.protocols.wire.signatures import sign_record
from p2pnode.simulations.environment.rules import DROP, PASS
from p2pnode.simulations.scenarios.loading import build
from tests.fuzzer.checked import CheckedSimulation
from tests.support.core import SCOPE, Bench, identity, make_core, roster_of
from tests.support.fake_nodes import FakeNode
from tests.support.swarm import Swarm

FIGURES = ("value", "test_loss", "train_loss", "stride")


def known_members(core: Core, now: float) -> dict[str, MemberReport]:
    """The other members, by name."""
    status = core.status(now).of(PresenceStatus)
    assert status is not None
    return {member.name: member for member in status.members}


def swarm_of(count: int) -> Swarm:
    """Return a swarm whose members exchange only presence records."""
    settings = [PresenceSettings(f"node {number}", "accuracy", "1.2") for number in range(count)]
    return Swarm.started(FakeNode(modes=(each,)) for each in settings)


def record(author: int, **fields: Any) -> SignedRecord:
    presence = Presence(
        identity(author).peer,
        1,
        600,
        f"node {author}",
        10,
        "accuracy",
        struct.pack(">f", 0.5),
        "1.2",
        b"",
    )
    return sign_record(identity(author), RecordKind.PRESENCE, SCOPE, replace(presence, **fields))


def news(*records: SignedRecord) -> Records:
    return Records(RecordKind.PRESENCE, records, b"")


def bench_with(*friends: int, **options: Any) -> Bench:
    bench = Bench(modes=(PresenceSettings("me"),), **options)
    bench.tick()
    bench.befriend(*friends)
    return bench


@pytest.mark.long
def test_any_node_can_describe_the_swarm_for_a_few_bytes_a_second() -> None:
    swarm = swarm_of(12)
    count = 12
    swarm.run(40)
    swarm.post(3, ev.ModelEvaluated(1234, 0.875))
    swarm.run(100)
    for number, core in swarm.cores.items():
        seen = known_members(core, swarm.now)
        assert set(seen) == {f"node {other}" for other in range(count)} - {f"node {number}"}
        for other in seen.values():
            assert set(other.links) <= {identity(index).peer for index in range(count)}
            assert 0 < len(other.links) <= NEIGHBORS_MAX
            assert swarm.now - other.since < 250
        if number != 3:
            assert (seen["node 3"].age, seen["node 3"].value, seen["node 3"].version) == (
                1234,
                0.875,
                "1.2",
            )
    swarm.history.clear()
    swarm.run(450)  # Each member renews its record once.
    sent = [effect.data for effect in swarm.effects(fx.Send)]
    cost = (
        sum(len(data) for data in sent if data[1] in (RecordVersionVector.TYPE, Records.TYPE))
        / count
        / 450
    )
    print(f"{cost:.1f} bytes a second")
    assert cost < 30, "bytes per second sent by an idle node"


def absent_from(swarm: Swarm, number: int) -> set[str]:
    members = known_members(swarm[number].core, swarm.now)
    return {name for name, member in members.items() if member.absent_at <= swarm.now}


@pytest.mark.parametrize("count", [2, 4, pytest.param(10, marks=pytest.mark.slow)])
def test_only_a_vanished_member_is_absent_within_half_a_minute(count: int) -> None:
    """Of ten members, most have no link to it, and all keep changing their links."""
    swarm = swarm_of(count)
    others = range(1, count)
    for _ in range(70):
        swarm.run(1)
        assert not any(absent_from(swarm, number) for number in others)
    swarm.frozen.add(0)
    swarm.run(30)
    assert all(absent_from(swarm, number) == {"node 0"} for number in others)


def test_member_that_leaves_sends_its_last_evaluation() -> None:
    swarm = swarm_of(3)
    swarm.run(20)
    swarm.post(0, ev.ModelEvaluated(10, 0.5, sums=Statistics(40).encode()))
    swarm.post(0, ev.Leave())
    swarm.run(1)
    member = known_members(swarm[1].core, swarm.now)["node 0"]
    assert (member.has_left, member.value, member.evaluation) == (True, 0.5, Statistics(40))
    assert absent_from(swarm, 1) == {"node 0"}


def test_suspicion_ends_with_the_next_report_and_cannot_name_a_later_one() -> None:
    bench = bench_with(1)
    suspicions = tuple(Suspicion(identity(5).peer[:4], number) for number in (1, 99))
    bench.say(1, news(record(5), record(1, suspicions=suspicions)))
    assert known_members(bench.core, bench.now)["node 5"].absent_at < math.inf
    bench.say(1, news(record(5, number=2)))
    assert known_members(bench.core, bench.now)["node 5"].absent_at == math.inf


def test_suspected_member_reports_again() -> None:
    bench = bench_with(1)
    bench.wait(2)
    mode = bench.core.mode(PresenceMode)
    [before] = mode.records_of(identity(0).peer)
    bench.say(1, news(record(1, suspicions=(Suspicion(before.author[:4], before.number),))))
    bench.wait(2)
    assert mode.records_of(before.author)[0].number == before.number + 1


def test_repeated_suspicions_cause_few_reports() -> None:
    bench = bench_with(1)
    bench.say(1, news(*map(record, range(2, 11))))
    mode = bench.core.mode(PresenceMode)
    for number in range(1, 26):
        [own] = mode.records_of(identity(0).peer)
        suspicions = (Suspicion(own.author[:4], own.number),)
        bench.say(1, news(record(1, number=number, suspicions=suspicions)))
        bench.wait(1)
    assert own.number == 1 + 3  # One in ten seconds.


def test_record_expires() -> None:
    bench = bench_with(1)
    bench.say(1, news(record(5, lasts_s=20), record(6)))
    for _ in range(35):
        bench.wait(1)
        bench.say(1, news())
    assert list(known_members(bench.core, bench.now)) == ["node 6"]


def test_expired_record_is_ignored() -> None:
    bench = bench_with(1)
    bench.say(1, news(replace(record(5), age_s=599), replace(record(6), age_s=600)))
    assert list(known_members(bench.core, bench.now)) == ["node 5"]


def test_names_are_cut_between_characters() -> None:
    mode = make_core(0, modes=(PresenceSettings("ä" * 40),)).mode(PresenceMode)
    assert mode is not None
    [presence] = mode.records_of(identity(0).peer)
    assert presence.name == "ä" * (NAME_BYTES_MAX // 2)


@pytest.mark.parametrize("figure", FIGURES)
@pytest.mark.parametrize("value", [b"", b"\x7f\xc0\x00\x00", b"abc"])
def test_non_finite_figure_is_unknown(figure: str, value: bytes) -> None:
    bench = bench_with(1)
    bench.say(1, news(record(1, **{figure: value})))
    assert getattr(known_members(bench.core, bench.now)["node 1"], figure) is None


@pytest.mark.long
def test_members_know_each_other_again_after_a_partition() -> None:
    """This runs in the simulator, while the nodes also train."""
    scenario = build(
        {
            "name": "presence",
            "nodes": 6,
            "seconds": 120.0,
            "evaluate_s": 120.0,
            "hidden": [8],
            "mode": "models",
            "same_init": False,
            "local_steps": 1,
            "cycle_s": 20.0,
            "share_status": True,
        }
    )
    simulation = CheckedSimulation(scenario)
    world = simulation.world
    nodes = simulation.nodes
    apart = simulation.rules.add(
        lambda packet: DROP if 5 in (packet.source, packet.target) else PASS
    )
    world.run(40.0)
    assert not known_members(nodes[5].core, world.now)  # type: ignore[arg-type]
    apart()
    simulation.run()
    names = {f"node {number}" for number in range(6)}
    for number, node in nodes.items():
        seen = known_members(node.core, world.now)  # type: ignore[arg-type]
        assert set(seen) == names - {f"node {number}"}
        assert all(other.age > 0 for other in seen.values())


# Figures

ROUND = ev.StepsTaken(0, b"", loss=1.5, strides=Strides(latest=0.125, dropped_rounds=3))


def seen_after(*events: ev.Event) -> MemberReport:
    """Return what a peer knows about the node that has had these events."""
    swarm = swarm_of(2)
    swarm.run(20)
    for event in events:
        swarm.post(0, event)
    swarm.run(20)
    assert not swarm[1].core.status(swarm.now).faults
    return known_members(swarm[1].core, swarm.now)["node 0"]


def test_figures_reach_a_peer_and_outlast_a_skipped_round() -> None:
    skipped_round = ev.StepsTaken(0, b"", loss=math.nan)
    member = seen_after(ROUND, ev.ModelEvaluated(10, 0.875, loss=0.25), skipped_round)
    assert [getattr(member, figure) for figure in FIGURES] == [0.875, 0.25, 1.5, 0.125]
    assert member.dropped_rounds == 3


def test_a_round_of_models_mode_has_a_loss_but_no_stride() -> None:
    member = seen_after(ev.ModelTrained(bytes(32), 4, 5, loss=1.5))
    assert (member.train_loss, member.stride) == (1.5, None)


def test_the_loss_of_a_private_round_is_unknown() -> None:
    member = seen_after(replace(ROUND, loss=0.0))
    assert (member.train_loss, member.stride) == (None, 0.125)


def test_a_negative_and_a_huge_loss_are_valid() -> None:
    member = seen_after(replace(ROUND, loss=-2.0), ev.ModelEvaluated(10, None, loss=1e300))
    assert (member.train_loss, member.test_loss) == (-2.0, None)


def test_new_figures_alone_send_nothing() -> None:
    bench = bench_with(1)
    bench.do(ROUND)
    assert not bench.said(1)


@pytest.mark.parametrize("figure", [*FIGURES, "evaluation"])
def test_malformed_figure_is_penalized(figure: str) -> None:
    bench = bench_with(1)
    bench.say(1, news(record(1, **{figure: bytes(5)})))
    assert bench.score(1) == PENALTY_MALFORMED
    assert not known_members(bench.core, bench.now)


def test_figures_have_no_effect_and_end_with_a_ban() -> None:
    bench = bench_with(1, roster=roster_of(1, 5))
    assert bench.say(1, news(record(5, stride=struct.pack(">f", 1e30), dropped_rounds=99))) == []
    assert known_members(bench.core, bench.now)["node 5"].dropped_rounds == 99
    bench.do(ev.BanPeer(identity(5).peer, b""))
    assert not known_members(bench.core, bench.now)
