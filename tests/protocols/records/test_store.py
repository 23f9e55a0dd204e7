"""What the record store guarantees for every kind of record."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.errors import Violation
from p2pnode.protocols.records.presence import PRESENCE, Presence, PresenceMode, PresenceSettings
from p2pnode.protocols.records.statistics import NamedSum, Statistics
from p2pnode.protocols.records.statistics_mode import (
    STATISTICS,
    StatisticsMode,
    StatisticsPart,
    StatisticsSettings,
)
from p2pnode.protocols.records.store import (
    FLOOD_S,
    UNANSWERED_MAX,
    Record,
    RecordStore,
    RecordType,
    record_key,
)
from p2pnode.protocols.rounds.planned.mode import (
    FIRST_NUMBER_MAX,
    PROGRESS,
    ProgressMode,
    ProgressSettings,
)
from p2pnode.protocols.rounds.planned.progress import MEAN_VALUES_MAX, ProgressRecord
from p2pnode.protocols.wire.fields import PENALTY_MALFORMED
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import (
    RECORDS_MAX,
    RecordKind,
    Records,
    RecordVersionVector,
    SignedRecord,
)
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE, sign_record
from tests.support.core import SCOPE, Bench, bench_with, identity, make_core, roster_of
from tests.support.core_tables import check_tables
from tests.support.fake_nodes import FakeNode, adjacent
from tests.support.swarm import Swarm

SMALL = replace(LAPTOP, members_max=8)


@dataclass(frozen=True, kw_only=True)
class Kind:
    """One kind of record.

    Attributes:
        record: Returns a valid record of an author, with a number.
        change: Returns an event that makes a node publish. Consecutive events differ. Presence is
            never pushed, and waits for an exchange.
    """

    record_type: RecordType[Any]
    mode: type[RecordStore[Any]]
    settings: object
    record: Callable[[PeerId, int], Record]
    change: Callable[[int], ev.Event]

    def signed(self, author: int, number: int = 1, *, scope: bytes = b"") -> SignedRecord:
        record = self.record(identity(author).peer, number)
        return sign_record(identity(author), self.record_type.kind, scope or SCOPE, record)

    def key(self, author: int) -> bytes:
        return record_key(self.record(identity(author).peer, 1))

    def message(self, *records: SignedRecord, wanted: bytes = b"") -> Records:
        return Records(self.record_type.kind, records, wanted)

    def vector(self, versions: bytes = b"") -> RecordVersionVector:
        return RecordVersionVector(self.record_type.kind, versions)

    def store(self, core: Core) -> RecordStore[Any]:
        store = core.mode(self.mode)
        assert store is not None
        return store

    def numbers(self, core: Core, author: int) -> list[int]:
        return [record.number for record in self.store(core).records_of(identity(author).peer)]

    def bench(self, *friends: int, **options: Any) -> Bench:
        return bench_with(*friends, modes=(self.settings,), **options)

    def fill(self, bench: Bench, authors: range) -> None:
        """Node 1 relays a record of each author, within its rate limit."""
        for start in range(0, len(authors), RECORDS_MAX):
            records = map(self.signed, authors[start : start + RECORDS_MAX])
            bench.say(1, self.message(*records), after=RECORDS_MAX / LAPTOP.frames_per_s_max)


KINDS = {
    "presence": Kind(
        record_type=PRESENCE,
        mode=PresenceMode,
        settings=PresenceSettings(),
        record=lambda author, number: Presence(author, number, 600, "old", 1, "", b"", "", b""),
        change=lambda number: ev.ModelEvaluated(number, None),
    ),
    "progress": Kind(
        record_type=PROGRESS,
        mode=ProgressMode,
        settings=ProgressSettings(),
        record=lambda author, number: ProgressRecord(author, number, "old"),
        change=lambda number: ev.ActivityChanged(
            ev.Activity.SATISFIED if number % 2 else ev.Activity.TRAINING
        ),
    ),
    "statistics": Kind(
        record_type=STATISTICS,
        mode=StatisticsMode,
        settings=StatisticsSettings(),
        record=lambda author, number: StatisticsPart(
            author, number, "old", 0, 1, Statistics(5).encode()
        ),
        change=lambda number: ev.PublishStatistics(Statistics(number).encode(), at=1),
    ),
}

LARGE_PROGRESS = replace(
    KINDS["progress"],
    settings=ProgressSettings(plan=1000, min_members=2, is_loop=True),
    change=lambda number: ev.MeanCalled("", 1.0, (float(number),) * MEAN_VALUES_MAX),
)


def for_kinds(*, but: str = "") -> pytest.MarkDecorator:
    kinds = [pytest.param(kind, id=name) for name, kind in KINDS.items() if name != but]
    return pytest.mark.parametrize("kind", kinds)


def sent_records(bench: Bench, peer: int, effects: list[fx.Effect]) -> list[SignedRecord]:
    messages = bench.sent(Records, peer, effects)
    return [signed for message in messages for signed in message.records]


def chain(size: int, kinds: Iterable[Kind]) -> Swarm:
    """Return a connected swarm in which each node has links only to the adjacent numbers."""
    modes = tuple(kind.settings for kind in kinds)
    nodes = [FakeNode(modes=modes, neighbors=adjacent(number, size)) for number in range(size)]
    swarm = Swarm.started(nodes)
    swarm.run(10)
    return swarm


# Which records are kept


@for_kinds()
def test_only_a_higher_number_replaces_a_record(kind: Kind) -> None:
    bench = kind.bench(1)
    for number, kept in ((2, 2), (1, 2), (3, 3)):
        bench.say(1, kind.message(kind.signed(5, number)))
        assert kind.numbers(bench.core, 5) == [kept]
    assert bench.score(1) == 0


@for_kinds()
def test_the_sender_of_a_forged_record_is_penalized(kind: Kind) -> None:
    record = kind.record(identity(5).peer, 1)
    for forged in (
        replace(kind.signed(5), body=kind.signed(5, 2).body),
        sign_record(identity(1), kind.record_type.kind, SCOPE, record),
        sign_record(identity(5), RecordKind.BAN, SCOPE, record),
        kind.signed(5, scope=bytes(32)),
    ):
        bench = kind.bench(1)
        bench.say(1, kind.message(forged))
        assert (bench.score(1), bench.score(5)) == (PENALTY_SIGNATURE, 0)
        assert not kind.numbers(bench.core, 5)


@for_kinds()
def test_no_record_is_valid_in_another_run(kind: Kind) -> None:
    author = make_core(5, modes=(kind.settings,), run=b"first")
    kind.store(author).sign(kind.record(identity(5).peer, 1), 0.0)
    [stored] = kind.store(author).table[identity(5).peer].values()
    for run, is_valid in ((b"first", True), (b"second", False)):
        bench = kind.bench(1, run=run)
        bench.say(1, kind.message(stored.wire.signed))
        assert bool(kind.numbers(bench.core, 5)) == is_valid
        assert bench.score(1) == (0 if is_valid else PENALTY_SIGNATURE)


@for_kinds()
def test_the_sender_of_a_malformed_record_is_penalized(kind: Kind) -> None:
    good = kind.signed(5)
    for body in (b"\xff garbage", good.body[:-1], good.body + b"\x00", kind.signed(5, -1).body):
        bench = kind.bench(1)
        bench.say(1, kind.message(replace(good, body=body)))
        assert bench.score(1) == PENALTY_MALFORMED
        assert not kind.numbers(bench.core, 5)


@for_kinds()
def test_records_of_non_members_are_ignored_without_a_penalty(kind: Kind) -> None:
    bench = kind.bench(1, roster=roster_of(1, 5))
    bench.say(1, kind.message(kind.signed(6), kind.signed(5)))
    assert [kind.numbers(bench.core, author) for author in (5, 6)] == [[1], []]
    assert bench.score(1) == 0


@for_kinds()
def test_a_ban_drops_a_record_and_a_lost_link_does_not(kind: Kind) -> None:
    bench = kind.bench(1, 2, roster=roster_of(1, 2))
    bench.say(1, kind.message(kind.signed(1)))
    bench.down(1)
    assert kind.numbers(bench.core, 1) == [1]
    bench.do(ev.BanPeer(identity(1).peer, b""))
    bench.say(2, kind.message(kind.signed(1, 2)))
    assert not kind.numbers(bench.core, 1)


# Bounds and eviction


@for_kinds()
def test_a_full_table_makes_room_only_for_connected_members(kind: Kind) -> None:
    bench = kind.bench(1, 2, 3, limits=SMALL)
    store = kind.store(bench.core)
    end = 100 + kind.record_type.capacity(SMALL)
    kind.fill(bench, range(100, end + 5))

    def authors() -> list[int]:
        check_tables(bench.core)
        return [author for author in range(1, end + 5) if kind.numbers(bench.core, author)]

    assert (authors(), store.dropped) == ([*range(100, end)], 5)
    bench.say(3, kind.message(kind.signed(3, scope=bytes(32))))
    assert authors() == [*range(100, end)], "a forged record evicts nothing"
    bench.say(2, kind.message(kind.signed(2)))
    for sybil in (10, 11, 12):  # Each evicts its predecessor.
        bench.befriend(sybil)
        bench.say(sybil, kind.message(kind.signed(sybil)))
        bench.down(sybil)
    assert authors() == [2, 12, *range(100, end - 2)]

    bench.say(2, kind.message(kind.signed(100, 2)))
    assert kind.numbers(bench.core, 100) == [2]
    if kind.record_type is not PRESENCE:
        assert sent_records(bench, 2, bench.do(kind.change(1), after=FLOOD_S))


# Rate limits


@for_kinds()
def test_a_flood_of_version_vectors_gets_one_bounded_answer(kind: Kind) -> None:
    bench = kind.bench(1, 2)
    per_answer = kind.record_type.per_answer
    kind.fill(bench, range(100, 105 + per_answer))
    effects = [effect for _ in range(50) for effect in bench.say(2, kind.vector())]
    assert len(sent_records(bench, 2, effects)) == per_answer


@for_kinds()
def test_a_peer_may_request_records_once_per_version_vector(kind: Kind) -> None:
    bench = kind.bench(1)
    bench.say(1, kind.message(kind.signed(5)))
    bench.wait(1.0)
    request = kind.message(wanted=kind.key(5))
    assert [len(sent_records(bench, 1, bench.say(1, request))) for _ in range(3)] == [1, 0, 0]


@for_kinds()
def test_signature_checks_count_against_the_rate_limit(kind: Kind) -> None:
    bench = kind.bench(1, limits=replace(LAPTOP, frames_burst_max=30.0))
    for first in range(1, 80, 4):
        bench.say(1, kind.message(*(kind.signed(5, first + each) for each in range(4))))
    assert Violation.FLOOD in {report.violation for report in bench.of(fx.Report, bench.all)}


def test_bytes_of_known_records_count_against_the_rate_limit() -> None:
    kind = LARGE_PROGRESS
    partner = ProgressRecord(identity(1).peer, plan=1000)  # The call waits for it.
    bench = kind.bench(1, limits=replace(LAPTOP, frames_burst_max=30.0))
    bench.say(1, kind.message(sign_record(identity(1), RecordKind.PROGRESS, SCOPE, partner)))
    *_, large = sent_records(bench, 1, bench.do(kind.change(1), after=1.0))
    for _ in range(20):
        bench.say(1, kind.message(large, large))
    assert Violation.FLOOD in {report.violation for report in bench.of(fx.Report, bench.all)}


@for_kinds()
def test_a_truncated_version_vector_is_answered(kind: Kind) -> None:
    bench = kind.bench(1)
    answer = bench.said(1, bench.say(1, kind.vector(b"abcd\x00\x00\x00\x07ab")))
    assert b"".join(each.wanted for each in answer if isinstance(each, Records)) == b"abcd"


@for_kinds()
def test_a_peer_without_the_store_is_no_longer_asked(kind: Kind) -> None:
    swarm = Swarm.started([FakeNode(modes=(kind.settings,)), FakeNode(modes=())])
    swarm.post(0, kind.change(1))
    swarm.run(400)
    sent = [effect.data for effect in swarm.effects(fx.Send)]
    assert sum(data[1] == RecordVersionVector.TYPE for data in sent) == UNANSWERED_MAX
    assert not swarm[1].core.status(swarm.now).faults


# Honest members


@for_kinds(but="presence")
def test_nothing_is_sent_while_nobody_publishes(kind: Kind) -> None:
    with_store = chain(3, [kind])
    without_store = chain(3, [])
    with_store.run(120)
    without_store.run(120)
    assert with_store.history == without_store.history


@for_kinds(but="presence")
def test_the_last_of_many_changes_reaches_distant_members_without_a_penalty(kind: Kind) -> None:
    swarm = chain(4, [kind])
    for step in range(1, 200):
        swarm.post(0, kind.change(step), delay_s=step / 50)
    swarm.run(8)
    author = identity(0).peer
    [latest] = kind.store(swarm[0].core).records_of(author)
    assert latest.number >= 199
    for core in swarm.cores.values():
        assert kind.store(core).records_of(author) == [latest]
        assert not core.status(swarm.now).faults


@pytest.mark.long
def test_all_kinds_at_their_largest_share_a_link_without_a_penalty() -> None:
    swarm = chain(2, (KINDS | {"progress": LARGE_PROGRESS}).values())
    array = NamedSum.of("x", (12_000,), [0.1] * 12_000)
    for step in range(1, 400):
        swarm.post(0, LARGE_PROGRESS.change(step), delay_s=step / 10)
        if step % 10 == 1:
            data = Statistics(step, "", (array,)).encode()
            swarm.post(0, ev.PublishStatistics(data, at=0), delay_s=step / 10)
    swarm.run(60)
    assert not swarm[1].core.status(swarm.now).faults
    for kind in KINDS.values():
        assert kind.numbers(swarm[1].core, 0) == kind.numbers(swarm[0].core, 0)


@for_kinds(but="presence")
def test_a_leaving_node_sends_the_record_that_was_waiting(kind: Kind) -> None:
    bench = kind.bench(1)
    bench.do(kind.change(1))
    effects = bench.do(kind.change(2)) + bench.do(ev.Leave())
    [stored] = kind.store(bench.core).table[identity(0).peer].values()
    assert stored.wire.signed in sent_records(bench, 1, effects)


# Restarts


@for_kinds()
def test_a_new_record_supersedes_a_higher_one_from_before_a_restart(kind: Kind) -> None:
    bench = kind.bench(1)
    if kind.record_type is PRESENCE:
        bench.say(1, kind.message(kind.signed(0, 2)))  # It signs again, with its current links.
    else:
        bench.do(kind.change(1))
    [current] = kind.store(bench.core).records_of(identity(0).peer)
    earlier = 2 * FIRST_NUMBER_MAX
    bench.say(1, kind.message(kind.signed(0, earlier)))
    [signed] = sent_records(bench, 1, bench.say(1, kind.vector()))
    record = kind.record_type.decoder.unpack(signed.body, LAPTOP)
    assert record.number > earlier
    assert record == replace(current, number=record.number)


@for_kinds()
def test_a_restarted_node_gets_the_records_back(kind: Kind) -> None:
    swarm = chain(2, [kind])
    swarm.post(0, kind.change(1))
    swarm.run(5)
    swarm.start(1)
    swarm.run(4)
    assert kind.numbers(swarm[1].core, 0) == kind.numbers(swarm[0].core, 0) != []
