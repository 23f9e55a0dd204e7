"""Frequent restarts lose no entries, and fill no table because old logs are forgotten."""

import random
from collections import Counter

import pytest

from p2pnode.protocols.api.effects import Apply
from p2pnode.protocols.wire.identity import START_BITS
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from tests.support.core import ledger_mode
from tests.support.fake_ledgers import Disk, count_sent_entries, ledger_swarm, small
from tests.support.swarm import Swarm

FEW_LOGS = small(ledger_logs_max=24, ledger_bytes_max=600_000)
FLAPPING = 2  # the node that starts most often


def run_with_restarts(seed: int, starts: int, limits: Limits, *, disasters: bool) -> Swarm:
    """Restart one of three nodes repeatedly.

    With `disasters`, disks are lost or restored from backups, clocks jump to 1970 or 2038, and
    nodes are sometimes disconnected.
    """
    draw = random.Random(seed)
    newest = Counter[int]()
    swarm = ledger_swarm(3, seed=seed, limits=limits, batch_entries=8, batch_wait_s=0.5)
    swarm.run(3)
    backups = {i: (Disk(), 0) for i in range(3)}
    for turn in range(starts):
        number = FLAPPING if draw.random() < 0.8 else draw.randrange(3)
        swarm[turn % 3].save()
        swarm.run(draw.uniform(0.3, 3))
        swarm.stop(number)
        disk = swarm[number].disk
        clock = 1 << 30
        if disasters:
            clock = draw.choices((0, clock, 1 << 31), (1, 8, 1))[0]
            if draw.random() < 0.1:
                swarm[number].disk = Disk()
                newest[number] = 0
            elif draw.random() < 0.1:
                swarm[number].disk, newest[number] = backups[number]
            if draw.random() < 0.2:
                backups[number] = (disk.copy(), newest[number])
        second = max(clock + turn, (newest[number] >> START_BITS) + 1)
        newest[number] = second << START_BITS | draw.getrandbits(START_BITS - 1)
        swarm.start(number, sequence=newest[number])
        if disasters and draw.random() < 0.1:
            away = draw.randrange(3)
            swarm.partition({0, 1, 2} - {away}, {away})
            swarm.run(draw.uniform(0, 30))
            swarm.heal(dials=False)
    swarm.run(10)
    swarm.settle(60)
    return swarm


@pytest.mark.long
def test_frequent_restarts_lose_nothing() -> None:
    swarm = run_with_restarts(1, 15, LAPTOP, disasters=False)
    assert swarm[0].status.entries == count_sent_entries(swarm)


@pytest.mark.long
def test_frequent_restarts_fill_no_table() -> None:
    """The fake trainer checks that no entry of a forgotten log is applied again."""
    swarm = run_with_restarts(1, 30, FEW_LOGS, disasters=False)
    assert any(job.forget for job in swarm.effects(Apply))
    assert swarm[0].status.entries > 0.99 * count_sent_entries(swarm)
    for core in swarm.cores.values():
        assert len(ledger_mode(core).ledger.logs) < FEW_LOGS.ledger_logs_max


@pytest.mark.quality
@pytest.mark.parametrize(
    "limits",
    [LAPTOP, FEW_LOGS],
    ids=["laptop", "few logs"],
)
def test_converges_despite_lost_disks_backups_and_wrong_clocks(limits: Limits) -> None:
    swarm = run_with_restarts(0, 40, limits, disasters=True)
    if limits is LAPTOP:
        lost = count_sent_entries(swarm) - swarm[0].status.entries
        assert lost <= 300, "a lost disk loses only entries in transit"
