"""Every part of a swarm compacts on its own, and keeps publishing."""

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.fake_ledgers import (
    OFTEN_COMPACTING,
    count_sent_entries,
    ledger_swarm,
    sparse_entry,
)

SPARSE = OFTEN_COMPACTING["sparse"]
MEMORY_MAX = SPARSE["limits"].ledger_bytes_max
in_both_modes = pytest.mark.parametrize("mode", OFTEN_COMPACTING)


@in_both_modes
def test_lone_node_compacts_forever_without_a_job_or_a_checkpoint(mode: str) -> None:
    swarm = ledger_swarm(1, **OFTEN_COMPACTING[mode])
    swarm.run(LAPTOP.startup_grace_s)
    for _ in range(10):
        before = swarm[0].status
        swarm.run(25)
        status = swarm[0].status
        assert status.entries - before.entries >= 49 * swarm.effects(fx.TakeSteps)[-1].count > 0
        assert status.memory_bytes < 0.7 * MEMORY_MAX
        assert status.held_back is None
    assert status.compactions >= 10
    kinds = {type(effect) for _, _, effect in swarm.history}
    assert kinds == {fx.TakeSteps, fx.Fingerprint, fx.AppendLedger}


@pytest.mark.quality
@in_both_modes
def test_two_of_ten_members_keep_publishing_across_restarts(mode: str) -> None:
    swarm = ledger_swarm(10, **OFTEN_COMPACTING[mode])
    swarm.run(4)
    swarm.stop(*range(2, 10))
    for turn in range(4):
        swarm[turn % 2].save()
        swarm.run(1)
        swarm.stop(turn % 2)
        swarm.start(turn % 2)
        before = swarm.statuses()
        swarm.run(25)
        for then, now in zip(before, swarm.statuses(), strict=True):
            assert now.rounds >= then.rounds + 45
            assert now.own_steps >= then.own_steps + 45
            assert now.compactions > then.compactions
            assert now.participants == 2
    swarm.converge()
    assert not swarm.effects(fx.Adopt, since=5.0)


@in_both_modes
def test_newcomer_fetches_a_checkpoint_before_it_publishes(mode: str) -> None:
    swarm = ledger_swarm(4, **OFTEN_COMPACTING[mode])
    swarm.stop(3)
    swarm.run(20)
    assert swarm[0].status.compactions
    swarm.start(3)
    swarm.converge(5)
    assert [status.adoptions for status in swarm.statuses()] == [0, 0, 0, 1]
    assert swarm[0].status.entries == count_sent_entries(swarm), "nothing was lost"


def test_restarts_from_checkpoint_and_stored_entries() -> None:
    swarm = ledger_swarm(3, **SPARSE)
    swarm.run(20)
    swarm[1].save()
    swarm.run(2)
    swarm.converge()
    before = swarm[1].status
    assert 0 < len(swarm[1].disk.batches) < before.entries
    swarm.stop(*range(3))
    swarm.start(1)
    swarm.settle(20)
    after = swarm[1].status
    assert (after.ledger, after.state_digest) == (before.ledger, before.state_digest)


def test_disk_from_before_the_last_compaction_causes_no_fork() -> None:
    """Peers hold the node's later entries, some of them only in their sums."""
    swarm = ledger_swarm(3, **SPARSE)
    swarm.run(5)
    swarm[2].save()
    swarm.run(1)
    old = swarm[2].disk.copy()
    swarm.run(20)
    swarm.stop(2)
    swarm[2].disk = old
    swarm.start(2)
    swarm.converge()
    assert swarm[0].status.entries == count_sent_entries(swarm)


@pytest.mark.slow
def test_full_disk_stops_neither_training_nor_compaction_nor_adoption() -> None:
    swarm = ledger_swarm(3, **SPARSE)
    for node in swarm.members:
        node.is_disk_full = True
    swarm.stop(2)
    swarm.run(25)
    swarm.start(2)
    before = swarm[0].status
    swarm.run(20)
    assert swarm.effects(fx.SaveSum)
    assert not swarm.effects(fx.TrimLedger)
    assert swarm[0].status.own_steps >= before.own_steps + 15  # It slows down for the third.
    assert swarm[0].status.compactions > before.compactions
    swarm[1].is_disk_full = False
    swarm.converge()
    assert swarm[2].status.adoptions == 1
    assert not swarm.reports(ReportKind.CHECKPOINT_REJECTED)


@pytest.mark.long
def test_updates_in_large_batches_flow_without_penalties_or_lag() -> None:
    code = SparseCode(25_000_000)
    assert 30 < code.slices / code.batch_entries < 50
    swarm = ledger_swarm(2, sparse=code, cycle_s=5.0)
    for _ in range(6):
        swarm.run(5)
        first, second = swarm.statuses()
        assert (
            min(first.entries, second.entries)
            >= first.own_steps + second.own_steps - 2 * code.slices
        )
    assert min(first.own_steps, second.own_steps) >= 5 * code.slices
    swarm.converge()
    assert not any(core.status(swarm.now).faults for core in swarm.cores.values())
    assert not swarm.effects(fx.Adopt)
    payload_bytes = len(code.pack(sparse_entry(code))) * swarm[0].status.entries
    assert sum(swarm.sent.values()) < 1.25 * payload_bytes, "no chunk is sent twice"
