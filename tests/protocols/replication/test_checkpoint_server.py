"""A node writes checkpoints for its peers sparingly, and keeps them while they are fetched."""

from __future__ import annotations

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.ledger.settings import SUM_BYTES, adapt_limits
from p2pnode.protocols.replication.checkpoint_server import (
    OLD_CHECKPOINTS_MAX,
    WRITE_OVERHEAD_BYTES,
)
from p2pnode.protocols.replication.messages import LedgerCheckpointRequest
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES
from tests.support.core import identity
from tests.support.ledger_swarm import OFTEN_COMPACTING, TINY, Disk, LedgerSwarm, small

SPARSE = OFTEN_COMPACTING["sparse"]


def ask(swarm: LedgerSwarm, *, missing: int) -> None:
    """Have node 1 ask node 0 for a checkpoint."""
    request = encode(LedgerCheckpointRequest(missing))
    swarm.at(swarm.now, 0, ev.Frame(identity(1).peer, request))


def test_fresh_checkpoint_is_offered_without_another_write() -> None:
    swarm = LedgerSwarm.of(4, **SPARSE)
    for number in (1, 2, 3):
        swarm.crash(number)
    swarm.run(70)
    for number in (1, 2, 3):
        swarm.disks[number] = Disk()
        swarm.restart(number)
        swarm.run(0.5)
    swarm.converge()
    assert [status.adoptions for status in swarm.statuses()] == [0, 1, 1, 1]
    assert len(swarm.effects(fx.SaveSum, 0)) == 1


@pytest.mark.slow
def test_writes_for_peers_are_rate_limited_but_the_drivers_are_not() -> None:
    swarm = LedgerSwarm.of(2, **SPARSE)
    swarm.run(2)
    seconds = 120
    for _ in range(seconds):
        ask(swarm, missing=0)
        swarm.run(1)
    write_bytes = swarm.checkpoint_bytes + WRITE_OVERHEAD_BYTES
    allowed = (
        LAPTOP.checkpoints_burst_max + LAPTOP.checkpoint_bytes_per_s_max * seconds / write_bytes
    )
    writes = len(swarm.effects(fx.SaveSum, 0))
    assert allowed - 2 <= writes <= allowed
    for _ in range(3):
        swarm.save(0)
        swarm.run(1)
    assert len(swarm.effects(fx.SaveSum, 0)) == writes + 3
    assert len(swarm.blobs[0]) <= 1 + OLD_CHECKPOINTS_MAX + 1, "with the initial model"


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
    swarm = LedgerSwarm.of(2, sparse=TINY, cycle_s=30.0, limits=scaled)
    swarm.checkpoint_bytes = 1000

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
    swarm = LedgerSwarm.of(2, **SPARSE)
    swarm.full_disks.add(0)
    for _ in range(LAPTOP.checkpoints_burst_max + 1):
        swarm.run(1)
        ask(swarm, missing=1000)
    swarm.run(LAPTOP.checkpoint_retry_s)
    assert len(swarm.effects(fx.SaveSum, 0)) == LAPTOP.checkpoints_burst_max
    swarm.full_disks.clear()
    ask(swarm, missing=1000)
    swarm.run(1)
    assert swarm.disks[0].checkpoint.sum


def test_slow_fetch_survives_the_sources_next_saves() -> None:
    limits = small(ledger_bytes_max=200_000, window_chunks=2)
    swarm = LedgerSwarm.of(2, sparse=TINY, cycle_s=1.0, limits=limits)
    swarm.crash(1)
    swarm.run_until(lambda: swarm.status(0).compactions, 400, step_s=5)
    swarm.checkpoint_bytes = 12 * CHUNK_BYTES
    swarm.bytes_per_s = CHUNK_BYTES / 4
    swarm.restart(1)
    for _ in range(8):
        swarm.run(5)
        swarm.save(0)
    assert not swarm.status(1).adoptions
    swarm.converge()
    assert swarm.status(1).adoptions == 1
    assert swarm.sent[0, 1] < 1.2 * swarm.checkpoint_bytes

    swarm.run(LAPTOP.offer_age_s_max)
    swarm.save(0)
    swarm.run(1)
    assert len(swarm.blobs[0]) == 2, "only the initial model and the current checkpoint remain"
