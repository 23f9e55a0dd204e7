"""Old logs are joined, so that frequent restarts fill no table and lose no entries."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from functools import reduce

import pytest

from p2pnode.protocols.ledger.joined_logs import LOGS_KEPT, join, join_counts
from p2pnode.protocols.ledger.ledger import NO_CHANGE
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.identity import START_BITS, LogId, author_of, is_past
from tests.support.core import ledger_mode, log_of
from tests.support.ledger_swarm import Disk, LedgerSwarm, ledger_core, small
from tests.support.ledgers import batch, ledger_of

OPTIONS = {
    "limits": small(compaction_entries_min=512, compaction_s_min=3.0, away_s_max=20.0),
    "batch_entries": 8,
    "batch_wait_s": 0.5,
}
FLAPPING = 2  # the node that starts most often
BOARD = author_of(log_of(FLAPPING))


def prefixes(count: int) -> list[PrefixHash]:
    return [
        PrefixHash(log_of(1, start), start, bytes([start]) * 32) for start in range(1, count + 1)
    ]


def test_joining_incrementally_equals_joining_at_once() -> None:
    found = join(prefixes(5))
    assert found == reduce(lambda past, prefix: join([past, prefix]), prefixes(5))
    assert (found.count, is_past(found.log)) == (15, True)
    assert log_of(1, 5) < found.log < log_of(1, 6), "logs in their order"
    assert found != join(prefixes(5)[::-1])
    counts = {prefix.log: prefix.count for prefix in prefixes(6)} | {log_of(2): 7}
    assert join_counts(counts, [found.log]) == {found.log: 15, log_of(1, 6): 6, log_of(2): 7}


def test_joining_preserves_the_digest_and_retires_the_logs() -> None:
    starts = range(LOGS_KEPT + 5)
    batches = [batch(2, 0, 10 + start, start=start) for start in starts]
    joined = ledger_of(*batches, author=3)
    other = ledger_of(*batches, author=4)
    everything = joined.vector_at(joined.counts())
    pasts = joined.joinable_prefixes(joined.counts())
    assert pasts == other.joinable_prefixes(other.counts())
    change, vector = joined.join_old(everything, pasts.values(), joined.counts())
    assert (change, len(vector)) == (NO_CHANGE, LOGS_KEPT + 1)
    joined.compact(vector)
    assert (joined.checkpoint_vector, joined.digest, joined.entries) == (
        vector,
        other.digest,
        other.entries,
    )
    assert (len(joined.logs), joined.author_size(author_of(batches[0].log))) == (
        len(vector),
        other.author_size(author_of(batches[0].log)),
    )
    for ledger, rows in ((joined, other.rows()), (other, joined.rows())):
        assert {ledger.compare(row).kind.value for row in rows} <= {"same", "ahead"}, (
            "nothing is requested"
        )
    late = batch(2, 0, 50)
    assert other.add(late, 0.0).batches, "it isn't joined there yet"
    assert not joined.add(late, 0.0).batches
    assert [
        other.compare(row).kind.value
        for row in joined.rows()
        if is_past(other.find_log(row.tag) or late.log)
    ] == ["below"]
    assert other.refusal(vector) is None
    other.adopt(vector)
    assert (other.digest, other.entries) == (joined.digest, joined.entries)
    assert joined.joinable_prefixes(joined.counts()) == pasts, "nothing is left to join"


def run_with_restarts(seed: int, starts: int, *, disasters: bool) -> LedgerSwarm:
    """Restart one of three nodes repeatedly.

    With `disasters`, disks are lost or restored from backups, clocks jump to 1970 or 2038, and
    nodes are sometimes disconnected.
    """
    draw = random.Random(seed)
    newest = Counter[int]()
    swarm = LedgerSwarm({i: ledger_core(i, **OPTIONS) for i in range(3)}, seed=seed)
    swarm.join()
    swarm.run(3)
    backups = {i: (Disk(), 0) for i in range(3)}
    for turn in range(starts):
        number = FLAPPING if draw.random() < 0.8 else draw.randrange(3)
        swarm.run(draw.uniform(0.3, 3))
        swarm.crash(number)
        disk = swarm.disks[number]
        clock = 1 << 30
        if disasters:
            clock = draw.choices((0, clock, 1 << 31), (1, 8, 1))[0]
            if draw.random() < 0.1:
                swarm.disks[number] = Disk()
                newest[number] = 0
            elif draw.random() < 0.1:
                swarm.disks[number], newest[number] = backups[number]
            if draw.random() < 0.2:
                backups[number] = (
                    replace(disk, batches=list(disk.batches), proofs=list(disk.proofs)),
                    newest[number],
                )
        second = max(clock + turn, (newest[number] >> START_BITS) + 1)
        newest[number] = second << START_BITS | draw.getrandbits(START_BITS - 1)
        swarm.restart(number, start=newest[number], **OPTIONS)
        if disasters and draw.random() < 0.1:
            away = draw.randrange(3)
            swarm.part({0, 1, 2} - {away}, {away})
            swarm.run(draw.uniform(0, 30))
            swarm.heal()
    swarm.run(10)
    swarm.pause()
    swarm.settle(60)
    return swarm


def logs_of_the_board(swarm: LedgerSwarm) -> list[LogId]:
    return [log for log in ledger_mode(swarm.cores[0]).ledger.logs if author_of(log) == BOARD]


def test_frequent_restarts_fill_no_table_and_lose_nothing() -> None:
    swarm = run_with_restarts(1, 30, disasters=False)
    assert swarm.status(0).entries == len(swarm.said)
    assert len(logs_of_the_board(swarm)) <= LOGS_KEPT + 4, "plus the logs since the last checkpoint"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_converges_despite_lost_disks_backups_and_wrong_clocks(seed: int) -> None:
    swarm = run_with_restarts(seed, 60, disasters=True)
    assert len(swarm.said) - swarm.status(0).entries <= 300, (
        "a lost disk loses only entries in transit"
    )
    assert len(logs_of_the_board(swarm)) <= LOGS_KEPT + 4
