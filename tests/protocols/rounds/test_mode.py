"""A swarm converges to one ledger despite loss, partitions, crashes and forks."""

import itertools
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.replication.messages import BatchesKind, SignedBatches
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.core import log_of
from tests.support.fake_ledgers import (
    TINY,
    Disk,
    count_sent_entries,
    ledger_swarm,
    paused_swarm,
    signed,
    some_codes,
)
from tests.support.swarm import Swarm

# Under these limits, a node requests any number of entries rather than a checkpoint.
BY_ENTRIES = replace(LAPTOP, catch_up_entries_max=1 << 20)


def test_swarm_converges_to_one_ledger_and_sum() -> None:
    swarm = ledger_swarm(6)
    swarm.run(20)
    swarm.settle(20)
    assert all(status.entries > 2000 and not status.diverged for status in swarm.statuses())
    assert all(not core.status(swarm.now).faults for core in swarm.cores.values())


@pytest.mark.long
def test_converges_with_20_percent_frame_loss() -> None:
    swarm = ledger_swarm(6, loss=0.2, batch_entries=32)
    swarm.run(30)
    swarm.settle(60)
    assert all(status.entries > 2000 for status in swarm.statuses())
    assert not swarm.reports(fx.ReportKind.DIVERGED)


@pytest.mark.long
def test_partitions_merge_without_losing_entries() -> None:
    swarm = ledger_swarm(8, loss=0.05)
    swarm.run(10)
    swarm.partition(range(4), range(4, 8))
    swarm.run(30)
    before = [status.entries for status in swarm.statuses()]
    swarm.heal(dials=False)
    swarm.run(10)
    swarm.settle(90)
    assert swarm[0].status.entries == count_sent_entries(swarm) > max(before) + 1000
    assert len(swarm[0].sent_entries) == swarm[0].status.own_steps


def test_pause_stops_training_and_publishes_everything() -> None:
    swarm = ledger_swarm(3, batch_wait_s=1000.0, batch_entries=100_000)
    while not all(status.unpublished > 100 for status in swarm.statuses()):
        swarm.run(1)  # The batches of a young log wait less.
    swarm.settle(20)
    rounds = len(swarm.effects(fx.TakeSteps))
    jobs = len(swarm.effects(fx.Send))
    swarm.run(120)
    assert len(swarm.effects(fx.TakeSteps)) == rounds
    assert len(swarm.effects(fx.Send)) - jobs < 3 * 120, (
        "an idle swarm sends little more than pings"
    )
    swarm.pause_all(False)
    swarm.run(5)
    assert len(swarm.effects(fx.TakeSteps)) > rounds


def test_publishes_before_leaving() -> None:
    swarm = ledger_swarm(3, batch_wait_s=1000.0, batch_entries=100_000)
    swarm.run(10)
    local_steps = swarm[2].status.own_steps
    swarm.post(2, ev.Leave())
    swarm.run(2)
    ledger = swarm[0].ledger
    assert local_steps - 20 <= ledger.counts()[log_of(2)]


def test_restart_restores_the_ledger_without_peers() -> None:
    swarm = ledger_swarm(3)
    swarm.run(20)
    swarm.settle(20)
    before = swarm[1].status
    swarm.stop(1)
    swarm.stop(0, 2)
    swarm.start(1)
    swarm.post(1, ev.Pause(True))
    swarm.run(5)
    after = swarm[1].status
    assert (after.ledger, after.state_digest, after.pending) == (
        before.ledger,
        before.state_digest,
        0,
    )


def test_crash_looping_node_stops_nobody() -> None:
    swarm = ledger_swarm(3, batch_entries=16, batch_wait_s=0.5)
    for _ in range(4):
        swarm.run(3)
        swarm.stop(2)
        swarm.start(2)
    before = swarm.statuses()
    swarm.run(5)
    for then, now in zip(before, swarm.statuses(), strict=True):
        assert now.own_steps > then.own_steps + 100
    swarm.settle(30)
    assert swarm[0].status.entries == count_sent_entries(swarm)


def restore_old_disk(swarm: Swarm) -> None:
    """Stop node 2, and restore its disk from ten seconds earlier."""
    swarm.run(10)
    old = list(swarm[2].disk.batches)
    swarm.run(10)
    swarm.stop(2)
    swarm[2].disk.batches = old


@pytest.mark.slow
def test_rolled_back_disk_causes_no_fork() -> None:
    """Each start begins a new log. The harness checks that no step is signed twice."""
    swarm = ledger_swarm(4, batch_entries=16, batch_wait_s=0.5)
    restore_old_disk(swarm)
    swarm.run(1)
    swarm.start(2)
    swarm.run(15)
    swarm.settle(30)


def test_training_alone_without_the_stored_ledger_causes_no_fork() -> None:
    """Nothing on the disk shows that the node has had a log before."""
    swarm = ledger_swarm(2, batch_entries=16, batch_wait_s=0.5)
    swarm.run(3)
    swarm.stop(1)
    swarm[1].disk = Disk()
    swarm.partition((0,), (1,))
    swarm.start(1)
    swarm.run(3)
    swarm.meet(1, 0)
    swarm.converge()
    assert swarm[0].status.entries == count_sent_entries(swarm)


@pytest.mark.long
def test_training_alone_from_an_old_disk_causes_no_fork() -> None:
    """Absent peers hold entries that the node signed before its disk was restored."""
    swarm = ledger_swarm(3, batch_entries=16, batch_wait_s=0.5)
    restore_old_disk(swarm)
    swarm.partition((0, 1), (2,))
    swarm.start(2)
    swarm.run(5)
    swarm.post(2, ev.Pause(True))
    swarm.run(2)
    swarm.stop(2)
    swarm.heal(dials=False)
    swarm.start(2)
    swarm.run(15)
    swarm.settle(30)


def test_training_respects_the_peers_rate_limit() -> None:
    """Otherwise peers would fall ever further behind, because of a limit meant for attackers."""
    swarm = ledger_swarm(2, limits=replace(LAPTOP, entries_per_s_max=20.0, entries_burst_max=500))
    swarm.run(60)
    swarm.settle(10)
    assert swarm[0].status.entries > 2000


def disk_with(*, authors: int, entries: int, batch: int) -> Disk:
    """Return a disk with this many entries of each author."""
    positions = itertools.product(range(10, 10 + authors), range(0, entries, batch))
    return Disk([signed(*position, some_codes(batch, position)) for position in positions])


def test_catching_up_is_fast(record_property: Callable[[str, object], None]) -> None:
    """100,000 entries of eight authors, in batches of 256, from one peer over a link of 10 ms."""
    disk = disk_with(authors=8, entries=12_544, batch=256)
    swarm = paused_swarm(disk, Disk(), limits=BY_ENTRIES)
    while swarm[1].status.entries < 100_352 and swarm.now < 10:
        swarm.run(0.1)
    record_property("catch_up_s", swarm.now)
    assert swarm.now <= 2, swarm[1].status
    swarm.settle(10)
    assert not swarm[0].core.status(swarm.now).faults
    assert not swarm[1].core.status(swarm.now).faults
    assert not swarm[1].status.adoptions


@pytest.mark.long
def test_catching_up_on_a_lossy_link_is_not_a_flood() -> None:
    swarm = paused_swarm(disk_with(authors=4, entries=4096, batch=16), Disk(), Disk())
    swarm.loss = 0.2
    swarm.settle(60)
    assert (
        swarm[2].status.entries == 4 * 4096 + swarm[1].status.own_steps + swarm[2].status.own_steps
    )
    assert all(
        core.status(swarm.now).faults.keys() <= {"message before hello"}
        for core in swarm.cores.values()
    ), "a hello was lost"


def test_returning_node_spreads_requests_over_authors() -> None:
    """Regression test: it fetched everything from the first peer that it met."""
    swarm = ledger_swarm(4, batch_entries=16, batch_wait_s=0.5)
    swarm.run(5)
    swarm.stop(3)
    swarm.run(20)
    before = dict(swarm.sent)
    swarm.start(3)
    swarm.settle(30)
    sent = [swarm.sent[number, 3] - before.get((number, 3), 0) for number in range(3)]
    assert max(sent) < sum(sent) / 2, sent


@pytest.mark.long
def test_catching_up_on_a_slow_link_avoids_duplicates() -> None:
    disk = disk_with(authors=4, entries=30_720, batch=256)
    swarm = paused_swarm(disk, Disk(), limits=BY_ENTRIES)
    swarm.bytes_per_s = 8000
    swarm.latency_s = 0.8
    while swarm[1].status.entries < 122_880 and swarm.now < 60:
        swarm.run(1.0)
    assert swarm.now < 55, "the whole transfer takes 22 s"
    assert swarm.received.total() < 3 * 175_000


# --- attackers ------------------------------------------------------------------------------------


@pytest.mark.long
def test_converges_after_forks() -> None:
    swarm = ledger_swarm(6, batch_entries=16, batch_wait_s=0.5)
    swarm[5].is_attacker = True
    swarm.run(8)
    left, other = (signed(9, 0, some_codes(700, name)) for name in "ab")
    for number, batch in ((0, left), (1, other)):  # Node 5 forwards the entries of node 9.
        swarm.inject(5, number, SignedBatches((batch,), BatchesKind.PUSH))
    for number, codes in ((2, "c"), (3, "d")):
        first = swarm[number].ledger.counts()[log_of(5)]
        batch = signed(5, first, some_codes(300, codes))
        swarm.inject(5, number, SignedBatches((batch,), BatchesKind.PUSH))
    swarm.run(10)
    swarm.pause_all()
    honest = range(5)
    swarm.settle(60, honest)
    assert not any(status.diverged for status in swarm.statuses(honest))


@pytest.mark.long
@pytest.mark.parametrize(
    ("snapshot_at", "alone_s"),
    [(10.0, 0.0), (10.05, 3.0), pytest.param(10.0, 20.0, marks=pytest.mark.quality)],
)
@pytest.mark.parametrize(
    "options",
    [
        {"batch_entries": 16, "batch_wait_s": 0.5},
        {"batch_entries": 1000, "batch_wait_s": 0.7},
        {"sparse": TINY, "cycle_s": 0.5},
    ],
    ids=["equal batches", "unequal batches", "sparse"],
)
def test_reverted_virtual_machine_rejoins(
    options: dict[str, Any], snapshot_at: float, alone_s: float
) -> None:
    """The process resumes from a snapshot, and may train for a while before it reconnects."""
    swarm = ledger_swarm(3, **options)
    swarm[2].is_attacker = True  # It does sign some positions twice.
    swarm.run(snapshot_at)
    snapshot = swarm[2].snapshot()
    swarm.run(6)
    swarm.partition([0, 1], [2])
    swarm.run(0.1)
    swarm[2].revert(snapshot)
    swarm.run(alone_s)
    swarm.meet(2, 0, 1)
    swarm.run(2 * LAPTOP.vector_s)  # A routine comparison finds the fork.

    before = swarm.entries(2, at=0)
    adoptions = sum(status.adoptions for status in swarm.statuses())
    swarm.run(10)
    assert swarm.entries(2, at=0) > before
    swarm.settle(30)
    assert sum(status.adoptions for status in swarm.statuses()) == adoptions


def test_reports_a_diverged_sum() -> None:
    swarm = ledger_swarm(3)
    swarm.run(10)
    swarm[1].trainer.sum[log_of(1), 0] ^= 1  # Simulate a bit flip in one node's memory.
    swarm.history.clear()
    swarm.pause_all()
    swarm.run(20)
    assert sum(status.diverged for status in swarm.statuses()) >= 2
    assert swarm.reports(fx.ReportKind.DIVERGED)
