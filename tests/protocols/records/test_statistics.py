"""Records of statistics: how they spread, what they cost, and how attackers are limited."""

import math
from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.records.statistics import NamedSum, Statistics
from p2pnode.protocols.records.statistics_mode import (
    PARTS_MAX,
    STATISTICS,
    StatisticsMode,
    StatisticsPart,
    StatisticsSettings,
    StatisticsStatus,
)
from p2pnode.protocols.wire.fields import PENALTY_MALFORMED, pack
from p2pnode.protocols.wire.messages import Records
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE, sign_record
from tests.support.core import SCOPE, Bench, identity, roster_of
from tests.support.fake_nodes import fake_swarm
from tests.support.swarm import Swarm

KIND = STATISTICS.kind


def encoded(count: int, size: int = 1, value: float = 0.1) -> bytes:
    return Statistics(count, "", (NamedSum.of("x", (size,), [value] * size),)).encode()


def status_of(core: Core) -> StatisticsStatus:
    status = core.status(0.0).of(StatisticsStatus)
    assert status is not None
    return status


def counts(core: Core) -> list[int]:
    return sorted(record.statistics.count for record in status_of(core).records)


def part(author: int, data: bytes, *, signer: int | None = None, **fields: Any) -> Records:
    record = replace(StatisticsPart(identity(author).peer, 1, "name", 0, 1, data), **fields)
    signed = sign_record(identity(author if signer is None else signer), KIND, SCOPE, record)
    return Records(KIND, (signed,), b"")


def bench_with(*friends: int, **options: Any) -> Bench:
    bench = Bench(modes=(StatisticsSettings("me"),), **options)
    bench.tick()
    bench.befriend(*friends)
    return bench


def swarm_of(size: int) -> Swarm:
    return fake_swarm(size, modes=(StatisticsSettings(),))


@pytest.mark.quality
def test_the_largest_records_reach_all_members_without_a_penalty() -> None:
    swarm = swarm_of(10)
    for number in range(10):
        swarm.post(number, ev.PublishStatistics(encoded(number, size=12_000), at=0))
    swarm.run(60)
    for step in range(200):  # A loop that publishes at every step.
        event = ev.PublishStatistics(encoded(100 + step, size=12_000), at=0)
        swarm.post(0, event, delay_s=step / 100)
    swarm.run(60)
    for core in swarm.cores.values():
        assert counts(core) == [*range(1, 10), 299]
        assert not core.status(swarm.now).faults


@pytest.mark.parametrize(
    "data",
    [
        b"\xff garbage",
        encoded(5, value=math.nan),
        encoded(5, value=-math.inf),
        encoded(5, value=1e308),
        encoded(-5),
        pack((5, "", [("x", [3], bytes(8))], 0)),
        pack((5, "", [("x", [0], b"")], 0)),
        pack((5, "", [("x", [], bytes(4))] * 2, 0)),
        pack((5, "", [("\x1b[2J", [], bytes(4))], 0)),
    ],
)
def test_invalid_statistics_are_left_out_and_only_their_author_is_penalized(data: bytes) -> None:
    bench = bench_with(1, 2)
    bench.say(1, part(2, data))
    assert counts(bench.core) == []
    assert (bench.score(1), bench.score(2)) == (0, PENALTY_MALFORMED)


@pytest.mark.parametrize(
    ("message", "penalty"),
    [
        (part(2, encoded(5), signer=1), PENALTY_SIGNATURE),
        (part(1, encoded(5), index=1), PENALTY_MALFORMED),
        (part(1, encoded(5), num_parts=PARTS_MAX + 1), PENALTY_MALFORMED),
    ],
)
def test_the_sender_of_an_invalid_part_is_penalized(message: Records, penalty: float) -> None:
    bench = bench_with(1)
    bench.say(1, message)
    assert counts(bench.core) == []
    assert bench.score(1) == penalty


def test_a_record_holds_until_a_newer_one_is_complete() -> None:
    bench = bench_with(1)
    data = encoded(6)
    bench.say(1, part(1, encoded(5)))
    bench.say(1, part(1, data[4:], number=2, index=1, num_parts=2))
    assert counts(bench.core) == [5]
    bench.say(1, part(1, data[:4], number=2, index=0, num_parts=2))
    bench.say(1, part(1, encoded(5)))
    assert counts(bench.core) == [6]


def test_a_ban_drops_the_decoded_statistics() -> None:
    bench = bench_with(1, roster=roster_of(1))
    bench.say(1, part(1, encoded(5)))
    assert counts(bench.core) == [5]
    bench.do(ev.BanPeer(identity(1).peer, b""))
    assert counts(bench.core) == []


def test_shorter_statistics_replace_all_parts_of_longer_statistics() -> None:
    swarm = swarm_of(2)
    for count, size in ((5, 3000), (6, 1)):
        swarm.post(0, ev.PublishStatistics(encoded(count, size), at=0))
        swarm.run(5)
        assert counts(swarm[1].core) == [count]
    for core in swarm.cores.values():
        mode = core.mode(StatisticsMode)
        assert mode is not None
        assert len(mode.records_of(identity(0).peer)) == 1


def test_parts_that_a_peer_refuses_do_not_starve_other_records() -> None:
    """Authors give the nodes conflicting parts, enough to fill every answer between the two."""
    swarm = swarm_of(2)
    for number, core in swarm.cores.items():
        messages = [
            part(10 + author, b"x", index=number, num_parts=2 + number)
            for author in range(STATISTICS.per_answer)
        ]
        if number == 0:
            messages.append(part(3, encoded(5)))
        mode = core.mode(StatisticsMode)
        assert mode is not None
        for message in messages:
            mode.add(message.records[0], Turn(0.0))
    swarm.run(60)
    assert counts(swarm[1].core) == [5]
