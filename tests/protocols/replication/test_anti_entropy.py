"""Histories that conflict become one, and histories that can be merged are never replaced."""

import random
from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.ledger.settings import MERGE_ROUNDS_MAX, ScalarsSettings
from p2pnode.protocols.replication.messages import (
    ROWS_MAX,
    LedgerCheckpointRequest,
    VectorKind,
    VectorTotals,
    VersionVector,
)
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.core import Bench, ledger_mode, log_of
from tests.support.fake_ledgers import (
    OFTEN_COMPACTING,
    TINY,
    Disk,
    LedgerNode,
    ledger_swarm,
    paused_swarm,
    signed,
    small,
    some_codes,
)
from tests.support.fake_nodes import adjacent
from tests.support.swarm import Swarm

SPARSE = OFTEN_COMPACTING["sparse"]
in_both_modes = pytest.mark.parametrize("mode", OFTEN_COMPACTING)


def adoptions(swarm: Swarm) -> list[int]:
    return [status.adoptions for status in swarm.statuses()]


@pytest.mark.long
@in_both_modes
def test_smaller_half_adopts_and_keeps_its_share_as_local_progress(mode: str) -> None:
    swarm = ledger_swarm(5, **OFTEN_COMPACTING[mode])
    swarm.run(3)
    swarm.partition((0, 1, 2), (3, 4))
    swarm.run(30)
    assert all(status.compactions for status in swarm.statuses())
    swarm.meet(3, 0)
    swarm.converge()
    assert adoptions(swarm) == [0, 0, 0, 1, 1]
    for job in swarm.effects(fx.Adopt):
        assert job.keep == pytest.approx(2 / 5, abs=0.05)
    assert len(swarm.reports(ReportKind.CHECKPOINT_ADOPTED)) == 2
    for number in range(3):
        own = swarm[number].ledger.own_log
        assert own == log_of(number), "the larger half loses nothing"


@in_both_modes
@pytest.mark.parametrize("latency_s", [0.01, 1.0])
@pytest.mark.parametrize("half", [1, pytest.param(2, marks=pytest.mark.quality)])
def test_equally_fast_halves_converge(mode: str, half: int, latency_s: float) -> None:
    """Over a slow link, each half sees itself ahead of the other's outdated version vector."""
    options = OFTEN_COMPACTING[mode] | {"limits": small(ledger_bytes_max=200_000)}
    swarm = ledger_swarm(2 * half, **options)
    swarm.partition(range(half), range(half, 2 * half))
    for number in range(1, half):
        swarm.join(half + number, half)
    swarm.run_until(lambda: all(status.compactions for status in swarm.statuses()), 200)
    assert swarm[0].status.rounds == swarm[half].status.rounds
    swarm.latency_s = latency_s
    swarm.bytes_per_s = 50_000
    swarm.meet(half, 0)
    swarm.converge(90)
    # In about four seeds of ten, a tie between larger halves costs a member a second adoption.
    assert min(adoptions(swarm)) == 0
    assert 1 <= max(adoptions(swarm)) <= half


@pytest.mark.quality
def test_winning_history_spreads_along_a_line() -> None:
    """Each node adopts once, although its other neighbor still has the losing history."""
    count = 7
    nodes = [LedgerNode(neighbors=adjacent(number, count), **SPARSE) for number in range(count)]
    swarm = Swarm.started(nodes)
    swarm.partition(range(4), range(4, count))
    swarm.run(25)
    assert all(status.compactions for status in swarm.statuses())
    swarm.heal(dials=False)
    swarm.converge(120)
    assert adoptions(swarm) == [0, 0, 0, 0, 1, 1, 1]


@pytest.mark.parametrize(
    ("rounds", "is_added"), [(MERGE_ROUNDS_MAX, True), (MERGE_ROUNDS_MAX + 2, False)]
)
def test_sparse_progress_made_apart_is_added_up_only_if_it_is_small(
    rounds: int, is_added: bool
) -> None:
    swarm = ledger_swarm(3, sparse=TINY, cycle_s=10.0, limits=small(outage_s_max=1e-3))
    swarm.run(25)
    swarm.partition((0, 1), (2,))
    swarm.run(10.0 * rounds)
    own_steps = swarm[2].status.own_steps
    swarm.meet(2, 0)
    swarm.converge()
    assert not swarm[0].status.compactions
    assert adoptions(swarm) == [0, 0, 0 if is_added else 1]
    merged = swarm[0].ledger.count(log_of(2))
    assert merged >= own_steps if is_added else merged <= own_steps - rounds


@in_both_modes
@pytest.mark.quality
def test_steady_swarm_adopts_nothing_despite_link_swaps_and_loss(mode: str) -> None:
    """Only the newcomer needs a checkpoint."""
    options = OFTEN_COMPACTING[mode] | {"cycle_s": 1.0, "limits": small(ledger_bytes_max=300_000)}
    swarm = ledger_swarm(7, seed=0, **options)
    draw = random.Random(0)
    swarm.stop(6)
    swarm.run(5)
    swarm.loss = 0.1
    for turn in range(45):
        swarm.cut(*draw.sample(range(6), 2))
        swarm.run(2)
        if turn == 35:  # Lost pongs look like congestion, which makes updates smaller.
            swarm.run_until(lambda: all(each.compactions for each in swarm.statuses(range(6))), 120)
            swarm.start(6)
    swarm.loss = 0.0
    swarm.converge()
    assert all(status.compactions for status in swarm.statuses(range(6)))
    *steady, newcomer = adoptions(swarm)
    assert steady == [0] * 6
    assert newcomer in (1, 2), "it adopts again if its first entries are lost for several rounds"
    assert not swarm.reports(ReportKind.DIVERGED)


@pytest.mark.parametrize(("catch_up_max", "adopted"), [(2000, 0), (1999, 1)])
def test_node_that_is_far_behind_fetches_a_checkpoint(catch_up_max: int, adopted: int) -> None:
    disk = Disk([signed(9, first, some_codes(500, first)) for first in range(0, 2000, 500)])
    limits = replace(LAPTOP, catch_up_entries_max=catch_up_max)
    swarm = paused_swarm(disk, Disk(), limits=limits)
    for node in swarm.members:
        node.trainer.slowness = 100  # The first rounds end after the comparison.
    swarm.settle(60)
    assert adoptions(swarm) == [0, adopted]


@pytest.mark.parametrize("parts", [1, 4])
def test_lost_parts_of_a_long_vector_cause_no_conflict(parts: int) -> None:
    batches = [signed(9, 0, some_codes(4, start), start) for start in range(ROWS_MAX + 50)]
    swarm = paused_swarm(Disk(list(batches)), Disk(batches[1:]))
    modes = [ledger_mode(core) for core in swarm.cores.values()]

    def loses_first_part(sender: int, data: bytes) -> bool:
        nonlocal parts
        is_first = data[1] == VersionVector.TYPE and len(decode(data, LAPTOP).rows) == ROWS_MAX
        is_lost = is_first and parts > 0
        parts -= is_lost
        return is_lost

    swarm.drops = loses_first_part

    def has_caught_up() -> bool:
        assert not any(
            state.conflict for mode in modes for state in mode.replicator.peer_states.values()
        )
        return modes[0].ledger.digest == modes[1].ledger.digest

    swarm.run_until(has_caught_up, 60, step_s=0.01)
    assert not parts
    assert not swarm.effects(fx.SaveSum)


def test_incomplete_vector_is_not_compared() -> None:
    bench = Bench(scalars=ScalarsSettings(), models=False)
    bench.befriend(1)
    for rows, conflicts in ((1, 0), (0, 1)):
        bench.say(1, VersionVector((), VectorKind.REPLY, VectorTotals(rows, 99, b"d" * 16)))
        assert len(bench.ledger.status().conflicts) == conflicts


def test_transient_conflict_causes_no_adoption() -> None:
    """Other peers may deliver the missing entries, so a running node waits for a confirmation."""
    bench = Bench(scalars=ScalarsSettings(), models=False)
    bench.befriend(1, 2)
    bench.say(2, VersionVector((), VectorKind.AGREE))
    conflict = VersionVector((), VectorKind.FINAL, VectorTotals(0, 99, b"d" * 16))
    for _ in range(2):
        assert LedgerCheckpointRequest(99) not in bench.said(1, bench.say(1, conflict, after=3.0))
        bench.say(1, VersionVector((), VectorKind.AGREE), after=1.0)
    bench.say(1, conflict)
    assert LedgerCheckpointRequest(99) in bench.said(
        1, bench.say(1, conflict, after=LAPTOP.checkpoint_wait_s)
    )
