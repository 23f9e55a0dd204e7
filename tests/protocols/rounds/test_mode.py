"""A swarm converges to one ledger despite loss, partitions, crashes and forks."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.replication.messages import BatchesKind, SignedBatches
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from tests.project.house_rules import ROOT
from tests.support.core import identity, ledger_mode, log_of
from tests.support.ledger_swarm import TINY, Disk, LedgerSwarm, ledger_core, signed, some_codes

# Under these limits, a node requests any number of entries rather than a checkpoint.
BY_ENTRIES = replace(LAPTOP, catch_up_entries_max=1 << 20)


def test_swarm_converges_to_one_ledger_and_sum() -> None:
    swarm = LedgerSwarm.of(6)
    swarm.run(20)
    swarm.pause()
    swarm.settle(20)
    assert all(status.entries > 2000 and not status.diverged for status in swarm.statuses())
    assert all(not core.status(swarm.now).faults for core in swarm.cores.values())


@pytest.mark.long
def test_converges_with_20_percent_frame_loss() -> None:
    swarm = LedgerSwarm.of(6, loss=0.2, batch_entries=32)
    swarm.run(30)
    swarm.pause()
    swarm.settle(60)
    assert all(status.entries > 2000 for status in swarm.statuses())
    assert not any("DIVERGED" in key for key in swarm.counts), swarm.counts


@pytest.mark.long
def test_partitions_merge_without_losing_entries() -> None:
    swarm = LedgerSwarm.of(8, loss=0.05)
    swarm.run(10)
    swarm.part(range(4), range(4, 8))
    swarm.run(30)
    before = [status.entries for status in swarm.statuses()]
    swarm.heal()
    swarm.run(10)
    swarm.pause()
    swarm.settle(90)
    published = {key for key in swarm.said if key[0] == log_of(0)}
    assert swarm.status(0).entries == len(swarm.said) > max(before) + 1000
    assert len(published) == swarm.status(0).own_steps


TRACE = """
from tests.protocols.rounds.test_mode import trace_of_a_run
print(trace_of_a_run())
"""


def trace_of_a_run() -> str:
    """Hash every effect of a small swarm with frame loss, a partition and an attacker."""
    swarm = LedgerSwarm.of(5, loss=0.1, batch_entries=16, batch_wait_s=0.5)
    swarm.trace = []
    swarm.run(5)
    swarm.part((0, 1), (2, 3, 4))
    swarm.attackers.add(9)
    swarm._number[identity(9).peer] = 9
    for number, name in ((0, "a"), (2, "b")):
        batch = signed(9, 0, some_codes(16, name))
        swarm.at(
            swarm.now,
            number,
            ev.Frame(identity(number + 1).peer, encode(SignedBatches((batch,), BatchesKind.PUSH))),
        )
    swarm.run(5)
    swarm.heal()
    swarm.run(10)
    return sha256("\n".join(map(repr, swarm.trace)).encode()).hexdigest()


@pytest.mark.long
def test_effects_do_not_depend_on_the_hash_seed() -> None:
    def trace_with(hash_seed: str) -> str:
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(
            [sys.executable, "-c", TRACE],
            cwd=ROOT,
            env=environment,
            capture_output=True,
            text=True,
            check=True,
        )
        return done.stdout.strip()

    assert trace_with("4242") == trace_of_a_run()  # The subprocess has a different hash seed.


def test_pause_stops_training_and_publishes_everything() -> None:
    swarm = LedgerSwarm.of(3, batch_wait_s=1000.0, batch_entries=100_000)
    swarm.run(10)
    assert all(status.unpublished > 100 for status in swarm.statuses())
    swarm.pause()
    swarm.settle(20)
    rounds = swarm.counts["TakeSteps"]
    jobs = swarm.counts["Send"]
    swarm.run(120)
    assert swarm.counts["TakeSteps"] == rounds
    assert swarm.counts["Vector"] == 0
    assert swarm.counts["Send"] - jobs < 3 * 120, "an idle swarm sends little more than pings"
    swarm.pause(False)
    swarm.run(5)
    assert swarm.counts["TakeSteps"] > rounds


def test_publishes_before_leaving() -> None:
    swarm = LedgerSwarm.of(3, batch_wait_s=1000.0, batch_entries=100_000)
    swarm.run(10)
    local_steps = swarm.status(2).own_steps
    swarm.at(swarm.now, 2, ev.Leave())
    swarm.run(2)
    swarm.stopped.add(2)
    ledger = ledger_mode(swarm.cores[0]).ledger
    assert local_steps - 20 <= ledger.counts()[log_of(2)]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_crashes_never_cause_equivocation(seed: int) -> None:
    """The harness asserts it for every frame that is sent."""
    swarm = LedgerSwarm.of(4, seed=seed, batch_entries=16, batch_wait_s=0.5)
    draw = random.Random(seed)
    for _ in range(15):
        number = draw.randrange(4)
        swarm.run(draw.uniform(0.1, 2.0))
        swarm.crash(number)
        swarm.run(draw.uniform(0.0, 2.0))
        swarm.restart(number)
    swarm.run(5)
    swarm.pause()
    swarm.settle(60)


def test_restart_restores_the_ledger_without_peers() -> None:
    swarm = LedgerSwarm.of(3)
    swarm.run(20)
    swarm.pause()
    swarm.settle(20)
    before = swarm.status(1)
    swarm.crash(1)
    for other in (0, 2):
        swarm.crash(other)
    swarm.restart(1)
    swarm.at(swarm.now, 1, ev.Pause(True))
    swarm.run(5)
    after = swarm.status(1)
    assert (after.ledger, after.state_digest, after.pending) == (
        before.ledger,
        before.state_digest,
        0,
    )


def test_crash_looping_node_stops_nobody() -> None:
    swarm = LedgerSwarm.of(3, batch_entries=16, batch_wait_s=0.5)
    for _ in range(4):
        swarm.run(3)
        swarm.crash(2)
        swarm.restart(2)
    before = swarm.statuses()
    swarm.run(5)
    for then, now in zip(before, swarm.statuses(), strict=True):
        assert now.own_steps > then.own_steps + 100
    swarm.pause()
    swarm.settle(30)
    assert swarm.status(0).entries == len(swarm.said)


def restore_old_disk(swarm: LedgerSwarm) -> None:
    """Stop node 2, and restore its disk from ten seconds earlier."""
    swarm.run(10)
    old = list(swarm.disks[2].batches)
    swarm.run(10)
    swarm.crash(2)
    swarm.disks[2].batches = old


@pytest.mark.slow
def test_rolled_back_disk_causes_no_fork() -> None:
    """Each start begins a new log. The harness checks that no step is signed twice."""
    swarm = LedgerSwarm.of(4, batch_entries=16, batch_wait_s=0.5)
    restore_old_disk(swarm)
    swarm.run(1)
    swarm.restart(2)
    swarm.run(15)
    swarm.pause()
    swarm.settle(30)


def test_training_alone_without_the_stored_ledger_causes_no_fork() -> None:
    """Nothing on the disk shows that the node has had a log before."""
    swarm = LedgerSwarm.of(2, batch_entries=16, batch_wait_s=0.5)
    swarm.run(3)
    swarm.crash(1)
    swarm.disks[1] = Disk()
    swarm.part((0,), (1,))
    swarm.restart(1)
    swarm.run(3)
    swarm.meet(1, 0)
    swarm.converge()
    assert swarm.status(0).entries == len(swarm.said)


@pytest.mark.long
def test_training_alone_from_an_old_disk_causes_no_fork() -> None:
    """Absent peers hold entries that the node signed before its disk was restored."""
    swarm = LedgerSwarm.of(3, batch_entries=16, batch_wait_s=0.5)
    restore_old_disk(swarm)
    swarm.part((0, 1), (2,))
    swarm.restart(2)
    swarm.run(5)
    swarm.at(swarm.now, 2, ev.Pause(True))
    swarm.run(2)
    swarm.crash(2)
    swarm.heal()
    swarm.restart(2)
    swarm.run(15)
    swarm.pause()
    swarm.settle(30)


def test_training_respects_the_peers_rate_limit() -> None:
    """Otherwise peers would fall ever further behind, because of a limit meant for attackers."""
    swarm = LedgerSwarm.of(2, limits=replace(LAPTOP, entries_per_s_max=20.0, entries_burst_max=500))
    swarm.run(60)
    swarm.pause()
    swarm.settle(10)
    assert swarm.status(0).entries > 2000


def test_catching_up_is_fast(record_property: Callable[[str, object], None]) -> None:
    """100,000 entries of eight authors, in batches of 256, from one peer over a link of 10 ms."""
    disk = Disk()
    for author in range(10, 18):
        for first in range(0, 12_544, 256):
            disk.batches.append(signed(author, first, some_codes(256, (author, first))))
    cores = {
        0: ledger_core(0, limits=BY_ENTRIES, restored=disk.restored()),
        1: ledger_core(1, limits=BY_ENTRIES),
    }
    swarm = LedgerSwarm(cores, disks={0: disk, 1: Disk()})
    swarm.pause()
    swarm.join()
    while swarm.status(1).entries < 100_352 and swarm.now < 10:
        swarm.run(0.1)
    record_property("catch_up_s", swarm.now)
    assert swarm.now <= 2, swarm.status(1)
    swarm.settle(10)
    assert not cores[0].status(swarm.now).faults
    assert not cores[1].status(swarm.now).faults
    assert not swarm.status(1).adoptions


@pytest.mark.long
def test_catching_up_on_a_lossy_link_is_not_a_flood() -> None:
    disk = Disk()
    for author in range(10, 14):
        for first in range(0, 4096, 16):
            disk.batches.append(signed(author, first, some_codes(16, (author, first))))
    cores = {0: ledger_core(0, restored=disk.restored()), 1: ledger_core(1), 2: ledger_core(2)}
    swarm = LedgerSwarm(cores, disks={0: disk, 1: Disk(), 2: Disk()}, loss=0.2)
    swarm.pause()
    swarm.join()
    swarm.settle(60)
    assert (
        swarm.status(2).entries == 4 * 4096 + swarm.status(1).own_steps + swarm.status(2).own_steps
    )
    assert all(
        core.status(swarm.now).faults.keys() <= {"message before hello"} for core in cores.values()
    ), "a hello was lost"


def test_returning_node_spreads_requests_over_authors() -> None:
    """Regression test: it fetched everything from the first peer that it met."""
    swarm = LedgerSwarm.of(4, batch_entries=16, batch_wait_s=0.5)
    swarm.run(5)
    swarm.crash(3)
    swarm.run(20)
    before = dict(swarm.sent)
    swarm.restart(3)
    swarm.pause()
    swarm.settle(30)
    sent = [swarm.sent[number, 3] - before.get((number, 3), 0) for number in range(3)]
    assert max(sent) < sum(sent) / 2, sent


class SlowLinkSwarm(LedgerSwarm):
    """Links with 64 kbit/s in each direction and a latency of 0.8 s."""

    free = 0.0
    bytes = 0

    def _deliver(self, number: int, peer: PeerId, data: bytes) -> None:
        other = self._number[peer]
        self.bytes += len(data)
        if number:  # Requests are small.
            self.at(self.now + 0.8, other, ev.Frame(identity(number).peer, data))
            return
        self.free = max(self.free, self.now) + len(data) / 8000
        self.at(self.free + 0.8, other, ev.Frame(identity(number).peer, data))


@pytest.mark.long
def test_catching_up_on_a_slow_link_avoids_duplicates() -> None:
    disk = Disk()
    for author in range(10, 14):
        for first in range(0, 30_720, 256):
            disk.batches.append(signed(author, first, some_codes(256, author)))
    swarm = SlowLinkSwarm(
        {
            0: ledger_core(0, limits=BY_ENTRIES, restored=disk.restored()),
            1: ledger_core(1, limits=BY_ENTRIES),
        },
        disks={0: disk, 1: Disk()},
    )
    swarm.pause()
    swarm.join()
    while swarm.status(1).entries < 122_880 and swarm.now < 60:
        swarm.run(1.0)
    assert swarm.now < 55, "the whole transfer takes 22 s"
    assert swarm.bytes < 3 * 175_000


# --- attackers ------------------------------------------------------------------------------------


@pytest.mark.long
def test_converges_after_forks() -> None:
    swarm = LedgerSwarm.of(6, batch_entries=16, batch_wait_s=0.5)
    swarm.attackers.add(5)
    swarm.run(8)
    left, other = (signed(9, 0, some_codes(700, name)) for name in "ab")
    swarm.attackers.add(9)
    swarm._number[identity(9).peer] = 9
    for number, batch in ((0, left), (1, other)):  # Node 5 forwards the entries of node 9.
        swarm.at(
            swarm.now,
            number,
            ev.Frame(identity(5).peer, encode(SignedBatches((batch,), BatchesKind.PUSH))),
        )
    for number, codes in ((2, "c"), (3, "d")):
        first = ledger_mode(swarm.cores[number]).ledger.counts()[log_of(5)]
        batch = signed(5, first, some_codes(300, codes))
        swarm.at(
            swarm.now,
            number,
            ev.Frame(identity(5).peer, encode(SignedBatches((batch,), BatchesKind.PUSH))),
        )
    swarm.run(10)
    swarm.pause()
    honest = range(5)
    swarm.settle(60, honest)
    assert not any(status.diverged for status in swarm.statuses(honest))


@pytest.mark.long
@pytest.mark.parametrize("alone_s", [0.0, 3.0, 20.0])
@pytest.mark.parametrize("snapshot_at", [10.0, 10.05])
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
    swarm = LedgerSwarm.of(3, **options)
    swarm.attackers.add(2)  # It does sign some positions twice.
    swarm.run(snapshot_at)
    snapshot = swarm.snapshot(2)
    swarm.run(6)
    swarm.part([0, 1], [2])
    swarm.run(0.1)
    swarm.revert(2, snapshot)
    swarm.run(alone_s)
    swarm.meet(2, 0, 1)
    swarm.run(2 * LAPTOP.vector_s)  # A routine comparison finds the fork.

    def published() -> int:
        return sum(ledger_mode(swarm.cores[0]).ledger.author_counts(identity(2).peer).values())

    before = published()
    adoptions = sum(status.adoptions for status in swarm.statuses())
    swarm.run(10)
    assert published() > before
    swarm.pause()
    swarm.settle(30)
    assert sum(status.adoptions for status in swarm.statuses()) == adoptions


def test_reports_a_diverged_sum() -> None:
    swarm = LedgerSwarm.of(3)
    swarm.run(10)
    swarm.trainers[1].sum[log_of(1), 0] ^= 1  # Simulate a bit flip in one node's memory.
    swarm.trace = []
    swarm.pause()
    swarm.run(20)
    assert sum(status.diverged for status in swarm.statuses()) >= 2
    assert any(
        isinstance(effect, fx.Report) and effect.kind is fx.ReportKind.DIVERGED
        for _, _, effect in swarm.trace
    )
