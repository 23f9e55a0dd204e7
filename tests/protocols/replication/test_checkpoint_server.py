"""A node writes checkpoints for its peers sparingly, and keeps them while they are fetched."""

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.ledger.settings import SUM_BYTES, adapt_limits
from p2pnode.protocols.replication.checkpoint_server import (
    OLD_CHECKPOINTS_MAX,
    WRITE_OVERHEAD_BYTES,
)
from p2pnode.protocols.replication.messages import LedgerCheckpointRequest
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES
from tests.support.fake_ledgers import OFTEN_COMPACTING, TINY, Disk, ledger_swarm, small
from tests.support.swarm import Swarm

SPARSE = OFTEN_COMPACTING["sparse"]


def ask(swarm: Swarm, *, missing: int) -> None:
    """Have node 1 ask node 0 for a checkpoint."""
    swarm.inject(1, 0, LedgerCheckpointRequest(missing))


def test_fresh_checkpoint_is_offered_without_another_write() -> None:
    swarm = ledger_swarm(4, **SPARSE)
    swarm.stop(1, 2, 3)
    swarm.run(70)
    for number in (1, 2, 3):
        swarm[number].disk = Disk()
        swarm.start(number)
        swarm.run(0.5)
    swarm.converge()
    assert [status.adoptions for status in swarm.statuses()] == [0, 1, 1, 1]
    assert len(swarm.effects(fx.SaveSum, 0)) == 1


@pytest.mark.slow
def test_writes_for_peers_are_rate_limited_but_the_drivers_are_not() -> None:
    swarm = ledger_swarm(2, **SPARSE)
    swarm.run(2)
    seconds = 120
    for _ in range(seconds):
        ask(swarm, missing=0)
        swarm.run(1)
    write_bytes = swarm[0].checkpoint_bytes + WRITE_OVERHEAD_BYTES
    allowed = (
        LAPTOP.checkpoints_burst_max + LAPTOP.checkpoint_bytes_per_s_max * seconds / write_bytes
    )
    writes = len(swarm.effects(fx.SaveSum, 0))
    assert allowed - 2 <= writes <= allowed
    for _ in range(3):
        swarm[0].save()
        swarm.run(1)
    assert len(swarm.effects(fx.SaveSum, 0)) == writes + 3
    assert len(swarm[0].blobs) <= 1 + OLD_CHECKPOINTS_MAX + 1, "with the initial model"


def test_late_joiners_of_a_large_model_wait_minutes_at_most_and_wear_stays_bounded() -> None:
    """Regression test: after two writes, the next took three hours."""
    code = SparseCode(82_000_000)
    limits = adapt_limits(code, LAPTOP)
    # The tiny model's checkpoints take the same share of the rate as those of the large one.
    scale = WRITE_OVERHEAD_BYTES / (SUM_BYTES * code.parameters)
    scaled = small(
        checkpoint_bytes_per_s_max=scale * limits.checkpoint_bytes_per_s_max,
        checkpoints_burst_max=limits.checkpoints_burst_max,
    )
    swarm = ledger_swarm(2, sparse=TINY, cycle_s=30.0, limits=scaled)
    swarm[0].checkpoint_bytes = 1000

    def count_writes(*, minutes: int) -> int:
        before = len(swarm.effects(fx.SaveSum, 0))
        for _ in range(minutes):
            swarm.run(60)
            ask(swarm, missing=0)
        swarm.run(1)
        return len(swarm.effects(fx.SaveSum, 0)) - before

    assert count_writes(minutes=6) == 6
    assert count_writes(minutes=16) == 1


def test_failed_first_writes_are_repeated_later() -> None:
    """Regression test: the rate limit allowed no more writes until one had succeeded."""
    swarm = ledger_swarm(2, **SPARSE)
    swarm[0].is_disk_full = True
    for _ in range(LAPTOP.checkpoints_burst_max + 1):
        swarm.run(1)
        ask(swarm, missing=1000)
    swarm.run(LAPTOP.checkpoint_retry_s)
    assert len(swarm.effects(fx.SaveSum, 0)) == LAPTOP.checkpoints_burst_max
    swarm[0].is_disk_full = False
    ask(swarm, missing=1000)
    swarm.run(1)
    assert swarm[0].disk.checkpoint.sum


def test_slow_fetch_survives_the_sources_next_saves() -> None:
    limits = small(ledger_bytes_max=200_000, window_chunks=2)
    swarm = ledger_swarm(2, sparse=TINY, cycle_s=1.0, limits=limits)
    swarm.stop(1)
    swarm.run_until(lambda: swarm[0].status.compactions, 400, step_s=5)
    swarm[0].checkpoint_bytes = 12 * CHUNK_BYTES
    swarm.bytes_per_s = CHUNK_BYTES / 4
    swarm.start(1)
    for _ in range(8):
        swarm.run(5)
        swarm[0].save()
    assert not swarm[1].status.adoptions
    swarm.converge()
    assert swarm[1].status.adoptions == 1
    assert swarm.sent[0, 1] < 1.2 * swarm[0].checkpoint_bytes

    swarm.run(LAPTOP.offer_age_s_max)
    swarm[0].save()
    swarm.run(1)
    assert len(swarm[0].blobs) == 2, "only the initial model and the current checkpoint remain"
