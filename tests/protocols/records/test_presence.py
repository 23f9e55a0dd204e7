"""Presence records: how they spread, what they cost, and their reports of harm."""

from __future__ import annotations

import math
import struct
from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import Figures, Ignored, Measure
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.records.presence import (
    IGNORED_MAX,
    LINKS_MAX,
    TAG_BYTES,
    Claim,
    HarmReport,
    Member,
    Presence,
    PresenceMode,
    PresenceSettings,
    PresenceStatus,
)
from p2pnode.protocols.records.store import NAME_BYTES_MAX
from p2pnode.protocols.wire.fields import PENALTY_MALFORMED
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import (
    RecordKind,
    Records,
    RecordVersionVector,
    SignedRecord,
)
from p2pnode.protocols.wire.signatures import sign_record
from p2pnode.simulations.environment.rules import DROP, PASS
from p2pnode.simulations.scenarios.loading import build
from tests.fuzzer.checked import CheckedSimulation
from tests.support.core import SCOPE, Bench, Swarm, address, identity, make_core, roster_of


def known_members(core: Core, now: float) -> dict[str, Member]:
    """The other members, by name."""
    status = core.status(now).of(PresenceStatus)
    assert status is not None
    return {member.name: member for member in status.members}


def swarm_of(count: int) -> Swarm:
    """Return a swarm whose members exchange only presence records."""
    swarm = Swarm(
        {
            number: make_core(
                number, modes=(PresenceSettings(f"node {number}", "accuracy", "1.2"),)
            )
            for number in range(count)
        }
    )
    for number in range(1, count):
        swarm.at(0.0, number, ev.Join((address(0),)))
    return swarm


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
    swarm.at(swarm.now, 3, ev.ModelEvaluated(1234, 0.875))
    swarm.run(100)
    for number, core in swarm.cores.items():
        seen = known_members(core, swarm.now)
        assert set(seen) == {f"node {other}" for other in range(count)} - {f"node {number}"}
        for other in seen.values():
            assert set(other.links) <= {identity(index).peer for index in range(count)}
            assert 0 < len(other.links) <= LINKS_MAX
            assert swarm.now - other.since < 250
        if number != 3:
            assert (seen["node 3"].age, seen["node 3"].value, seen["node 3"].version) == (
                1234,
                0.875,
                "1.2",
            )
    swarm.trace = []
    swarm.run(200)
    sent = [effect.data for _, _, effect in swarm.trace if isinstance(effect, fx.Send)]
    cost = (
        sum(len(data) for data in sent if data[1] in (RecordVersionVector.TYPE, Records.TYPE))
        / count
        / 200
    )
    print(f"{cost:.1f} bytes a second")
    assert cost < 30, "bytes per second sent by an idle node"


def test_absent_member_expires() -> None:
    swarm = swarm_of(4)
    swarm.run(60)
    swarm.frozen.add(3)
    swarm.run(400)
    assert set(known_members(swarm.cores[0], swarm.now)) == {"node 1", "node 2"}


def test_expired_record_is_ignored() -> None:
    bench = bench_with(1)
    bench.say(1, news(replace(record(5), age_s=599), replace(record(6), age_s=600)))
    assert list(known_members(bench.core, bench.now)) == ["node 5"]


def test_names_are_cut_between_characters() -> None:
    mode = make_core(0, modes=(PresenceSettings("ä" * 40),)).mode(PresenceMode)
    assert mode is not None
    [presence] = mode.records_of(identity(0).peer)
    assert presence.name == "ä" * (NAME_BYTES_MAX // 2)


@pytest.mark.parametrize("value", [b"", b"\x7f\xc0\x00\x00", b"abc"])
def test_non_finite_metric_value_is_unknown(value: bytes) -> None:
    bench = bench_with(1)
    bench.say(1, news(record(1, value=value)))
    assert known_members(bench.core, bench.now)["node 1"].value is None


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


# Reports of harm

FIGURES = Figures(Measure.ACCURACY, own=0.875, shared=0.125)
REPORT = HarmReport(
    is_isolated=False,
    ignored=identity(0).peer[:TAG_BYTES],
    measure="accuracy",
    own=struct.pack(">f", 0.875),
    shared=struct.pack(">f", 0.125),
)


def round_that_ignores(
    *numbers: int, is_isolated: bool = False, figures: Figures = FIGURES
) -> ev.TrainedLocally:
    members = tuple(identity(number).peer for number in numbers)
    ignored = Ignored(members, is_isolated, figures) if members else None
    return ev.TrainedLocally(0, b"", loss=1.0, ignored=ignored)


def claims(core: Core, now: float) -> tuple[tuple[Claim, ...], tuple[Claim, ...]]:
    status = core.status(now).of(PresenceStatus)
    assert status is not None
    return status.ignored_by, status.isolated


def test_each_change_of_a_report_reaches_connected_peers_at_once() -> None:
    swarm = swarm_of(3)
    swarm.run(20)
    claim = Claim(identity(0).peer, FIGURES)
    nothing = ((), ())
    skipped_round = ev.TrainedLocally(0, b"", loss=math.nan)
    for event, expected in (
        (round_that_ignores(1), [((claim,), ()), nothing]),
        (skipped_round, [((claim,), ()), nothing]),
        (round_that_ignores(1, 2, is_isolated=True), [((), (claim,))] * 2),
        (round_that_ignores(), [nothing] * 2),
    ):
        swarm.at(swarm.now, 0, event)
        swarm.run(LAPTOP.presence_s_min / 10)
        assert [claims(swarm.cores[number], swarm.now) for number in (1, 2)] == expected


def test_new_figures_alone_send_nothing() -> None:
    bench = bench_with(1)
    bench.do(round_that_ignores(1))
    assert bench.said(1)
    bench.do(round_that_ignores(1, figures=replace(FIGURES, shared=0.25)))
    assert not bench.said(1)


def test_report_of_many_members_and_a_huge_loss_is_valid() -> None:
    swarm = swarm_of(2)
    swarm.run(20)
    figures = Figures(Measure.VALIDATION_LOSS, own=-2.0, shared=1e300)
    swarm.at(swarm.now, 0, round_that_ignores(*range(1, 3 * IGNORED_MAX), figures=figures))
    swarm.run(1)
    claim = Claim(identity(0).peer, replace(figures, shared=math.inf))
    assert claims(swarm.cores[1], swarm.now) == ((claim,), ())


@pytest.mark.parametrize(
    "fields",
    [
        {"measure": "see evil.org"},
        {"own": b"abc"},
        {"shared": b""},
        {"shared": struct.pack(">f", 1e30)},
        {"measure": "update_size"},
    ],
)
def test_impossible_figures_are_dropped_from_a_claim(fields: dict[str, Any]) -> None:
    bench = bench_with(1)
    bench.say(1, news(record(1, harm=(replace(REPORT, **fields),))))
    assert claims(bench.core, bench.now) == ((Claim(identity(1).peer, None),), ())


@pytest.mark.parametrize(
    "harm", [(REPORT, REPORT), (replace(REPORT, ignored=REPORT.ignored * (IGNORED_MAX + 1)),)]
)
def test_oversized_report_is_penalized(harm: tuple[HarmReport, ...]) -> None:
    bench = bench_with(1)
    bench.say(1, news(record(1, harm=harm)))
    assert bench.score(1) == PENALTY_MALFORMED
    assert claims(bench.core, bench.now) == ((), ())


def test_claim_has_no_effect_and_ends_with_a_ban() -> None:
    bench = bench_with(1, roster=roster_of(1, 5))
    assert bench.say(1, news(record(5, harm=(REPORT,)))) == []
    assert claims(bench.core, bench.now) == ((Claim(identity(5).peer, FIGURES),), ())
    bench.do(ev.BanPeer(identity(5).peer, b""))
    assert claims(bench.core, bench.now) == ((), ())
