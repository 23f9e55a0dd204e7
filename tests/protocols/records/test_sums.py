"""Records of sums: how they spread, what they cost, and how attackers are limited."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.records.sums import NamedSum, Sums
from p2pnode.protocols.records.sums_mode import (
    KIND,
    PARTS_MAX,
    PARTS_PER_ANSWER,
    TABLE_PARTS_MAX,
    TOPICS_MAX,
    SumsPart,
    SumsSettings,
    SumsStatus,
)
from p2pnode.protocols.wire.fields import PENALTY_MALFORMED, pack
from p2pnode.protocols.wire.messages import Records, RecordVersionVector
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE, sign_record
from tests.support.core import SCOPE, Bench, Swarm, address, identity, make_core, roster_of


def encoded(count: int, size: int = 1, value: float = 0.1) -> bytes:
    return Sums(count, "", (NamedSum.of("x", (size,), [value] * size),)).encode()


def status_of(core: Core) -> SumsStatus:
    status = core.status(0.0).of(SumsStatus)
    assert status is not None
    return status


def counts(core: Core) -> list[int]:
    return sorted(record.sums.count for record in status_of(core).records)


def part(author: int, data: bytes, *, signer: int | None = None, **fields: Any) -> Records:
    record = replace(SumsPart(identity(author).peer, "topic", 1, "name", 0, 1, data), **fields)
    signed = sign_record(identity(author if signer is None else signer), KIND, SCOPE, record)
    return Records(KIND, (signed,), b"")


def bench_with(*friends: int, **options: Any) -> Bench:
    bench = Bench(modes=(SumsSettings("me"),), **options)
    bench.tick()
    bench.befriend(*friends)
    return bench


def swarm_of(size: int, *, runs_sums: bool = True) -> Swarm:
    modes = (SumsSettings(),) if runs_sums else ()
    swarm = Swarm({number: make_core(number, modes=modes) for number in range(size)}, trace=[])
    for number in range(1, size):
        swarm.at(0.0, number, ev.Join((address(0),)))
    return swarm


@pytest.mark.long
def test_the_largest_records_reach_all_members_without_a_penalty() -> None:
    swarm = swarm_of(10)
    for number in range(10):
        swarm.at(0.0, number, ev.PublishSums("topic", encoded(number, size=12_000), at=0))
    swarm.run(60)
    for step in range(200):  # A loop that publishes at every step.
        event = ev.PublishSums("topic", encoded(100 + step, size=12_000), at=0)
        swarm.at(swarm.now + step / 100, 0, event)
    swarm.run(60)
    for core in swarm.cores.values():
        assert counts(core) == [*range(1, 10), 299]
        assert not core.status(swarm.now).faults


def test_a_record_is_undelivered_until_a_peer_has_its_latest_version() -> None:
    bench = bench_with(1)
    bench.do(ev.PublishSums("topic", encoded(5, size=2000), at=1))
    bench.do(ev.PublishSums("topic", encoded(6, size=2000), at=2))
    keys = [SumsPart(identity(0).peer, "topic", 0, "", index, 2, b"").key for index in range(2)]

    def listing(keys: list[bytes], *, number: int) -> RecordVersionVector:
        return RecordVersionVector(KIND, b"".join(key + number.to_bytes(4) for key in keys))

    outdated = listing(keys, number=1)
    incomplete = listing(keys[:1], number=2)
    for vector in (outdated, incomplete):
        bench.say(1, vector)
        assert status_of(bench.core).undelivered == ("topic",)
    bench.say(1, listing(keys, number=2))
    assert status_of(bench.core).undelivered == ()


def test_a_leaving_node_confirms_what_it_has_just_received() -> None:
    bench = bench_with(1)
    bench.say(1, part(1, encoded(5)))
    bench.tick()
    bench.say(1, part(1, encoded(6), number=2))
    sent = bench.said(1, bench.do(ev.Leave()))
    assert any(isinstance(message, RecordVersionVector) for message in sent)


def test_nothing_is_sent_while_nobody_publishes() -> None:
    with_sums = swarm_of(4)
    without_sums = swarm_of(4, runs_sums=False)
    with_sums.run(120)
    without_sums.run(120)
    assert with_sums.trace == without_sums.trace


@pytest.mark.parametrize(
    "data",
    [
        b"\xff garbage",
        encoded(5, value=math.nan),
        encoded(5, value=-math.inf),
        encoded(5, value=1e308),
        encoded(-5),
        pack((5, "", [("x", [3], bytes(8))])),
        pack((5, "", [("x", [0], b"")])),
        pack((5, "", [("x", [], bytes(4))] * 2)),
        pack((5, "", [("\x1b[2J", [], bytes(4))])),
    ],
)
def test_invalid_sums_are_left_out_and_only_their_author_is_penalized(data: bytes) -> None:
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
        (part(1, encoded(5), topic=""), PENALTY_MALFORMED),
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


def test_a_ban_drops_a_record_and_an_absence_does_not() -> None:
    bench = bench_with(1, 2, roster=roster_of(1, 2))
    bench.say(1, part(1, encoded(5)))
    bench.say(1, part(9, encoded(9)))  # Not a member.
    bench.down(1)
    assert counts(bench.core) == [5]
    bench.do(ev.BanPeers((identity(1).peer,), b""))
    bench.say(2, part(1, encoded(5), number=2))
    assert counts(bench.core) == []


def test_a_new_record_replaces_one_from_before_a_restart_with_a_wrong_clock() -> None:
    bench = bench_with(1)
    other = bench_with(1)
    earlier = part(0, encoded(5), number=1000)
    other.say(1, earlier)
    bench.do(ev.PublishSums("topic", encoded(6), at=7))
    for message in bench.said(1, bench.say(1, earlier) + bench.wait(2)):
        if isinstance(message, Records):
            other.say(1, message)
    assert counts(bench.core) == counts(other.core) == [6]


def test_topics_and_the_table_are_bounded() -> None:
    bench = bench_with(1)
    for number in range(TOPICS_MAX + 1):
        bench.say(1, part(1, encoded(5), topic=f"topic {number}"))
    assert len(counts(bench.core)) == TOPICS_MAX
    for author in range(2, 102):
        bench.say(1, part(author, b"", num_parts=PARTS_MAX))
    room = (TABLE_PARTS_MAX - TOPICS_MAX) // PARTS_MAX
    assert status_of(bench.core).dropped == 1 + 100 - room
    bench.do(ev.PublishSums("topic", encoded(6, size=12_000), at=0))
    assert 6 in counts(bench.core)


def test_a_flood_of_requests_gets_one_answer() -> None:
    bench = bench_with(1)
    for topic in "abc":
        bench.do(ev.PublishSums(topic, encoded(6, size=12_000), at=0))
    effects = [effect for _ in range(50) for effect in bench.say(1, RecordVersionVector(KIND, b""))]
    assert len(bench.of(fx.Send, effects)) == PARTS_PER_ANSWER
