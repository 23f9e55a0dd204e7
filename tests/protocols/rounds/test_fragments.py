"""The parts of a round may carry fragments, which are published at once and count as one update."""

from itertools import pairwise
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.replication.messages import BatchesKind, SignedBatches
from p2pnode.protocols.sparse.code import SLICE, SparseCode
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.core import SCOPE, identity
from tests.support.fake_ledgers import SPARSE_ROUND_S, ledger_swarm, sparse_entry
from tests.support.swarm import Swarm

PARTS = 5
SLICES = 10
ROUND_S = 1.0
CODE = SparseCode(SLICES * SLICE)


def streaming(count: int, **options: Any) -> Swarm:
    swarm = ledger_swarm(count, sparse=CODE, **options)
    for node in swarm.members:
        node.trainer.fragments = PARTS
        node.trainer.slowness = ROUND_S / SPARSE_ROUND_S
    return swarm


def parts_made(swarm: Swarm) -> int:
    log = swarm[0].ledger.own_log
    return swarm[0].trainer.counts.get(log, 0) % SLICES * PARTS // SLICES


def run_to_third_part(swarm: Swarm) -> None:
    """Stop while node 0 runs the third part of a round."""
    swarm.run(12)
    swarm.run_until(lambda: parts_made(swarm) == 1, 5, step_s=0.01)
    swarm.run_until(lambda: parts_made(swarm) == 2, 5, step_s=0.01)


def test_fragments_reach_peers_before_the_round_ends_and_add_up_to_one_update() -> None:
    swarm = streaming(2)
    run_to_third_part(swarm)
    swarm.run(0.15)
    own_log = swarm[0].ledger.own_log
    assert swarm[1].ledger.count(own_log) % SLICES == 4

    before = swarm[0].status
    swarm.run(3 * ROUND_S + 0.2)
    assert swarm[0].status.rounds == before.rounds + 3
    swarm.converge()


def test_an_abandoned_log_ends_the_update() -> None:
    swarm = streaming(2)
    run_to_third_part(swarm)
    running = swarm.effects(fx.TakeSteps, 0)[-1]
    abandoned = running.log
    # A peer knows a later entry of the log, as it does after a virtual machine was rolled back.
    later = sign_batch(identity(0), SCOPE, running.first, 1, CODE.pack(sparse_entry(CODE)))
    swarm.inject(1, 0, SignedBatches((later,), BatchesKind.PUSH))
    swarm.run(ROUND_S)

    first = next(job for job in swarm.effects(fx.TakeSteps, 0) if job.log != abandoned)
    assert (first.first, first.count) == (0, SLICES)
    swarm.converge()


def test_parts_follow_each_other_at_once_and_rounds_keep_the_cycle() -> None:
    swarm = streaming(1, cycle_s=4.0)
    swarm.run(19)
    swarm.history.clear()
    rounds = swarm[0].status.rounds
    swarm.run(19)
    starts = [time for time, _, job in swarm.history if isinstance(job, fx.TakeSteps)]
    gaps = [later - earlier for earlier, later in pairwise(starts)]
    assert gaps == pytest.approx((5 * [0.2, 0.2, 0.2, 0.2, 3.2])[:-1])
    assert swarm[0].status.rounds == rounds + 5


def test_updates_are_applied_within_a_part_of_their_arrival() -> None:
    swarm = streaming(3)
    swarm[0].trainer.slowness *= 2.3  # So that the others' updates arrive at any phase.
    swarm.run(20)
    applies = [time for time, node, job in swarm.history if node == 0 and isinstance(job, fx.Apply)]
    delays = [
        min(time for time in applies if time >= arrival) - arrival
        for arrival, node, effect in swarm.history
        if node == 0 and isinstance(effect, fx.AppendLedger) and arrival < 15
        if effect.batches[0].log != swarm[0].ledger.own_log
    ]
    assert len(delays) > 20
    assert max(delays) < 1.1 * 2.3 * ROUND_S / PARTS
    last_job = swarm.effects(fx.TakeSteps, 0)[-1]
    assert set(last_job.peers) == {identity(1).peer, identity(2).peer}
    assert last_job.authors == 3


def test_pause_and_save_between_parts_keep_the_round() -> None:
    swarm = streaming(2)
    swarm.run(5)
    swarm.run_until(lambda: parts_made(swarm) == 2, 5, step_s=0.05)
    rounds = swarm[0].status.rounds
    swarm.pause_all()
    swarm[0].save()
    swarm.settle(20)
    assert swarm.effects(fx.TrimLedger, 0)
    assert (parts_made(swarm), swarm[0].status.rounds) == (2, rounds)
    swarm.post(0, ev.Pause(False))
    swarm.run(0.7)
    assert swarm[0].status.rounds == rounds + 1


def test_nodes_adopt_checkpoints_between_parts() -> None:
    swarm = streaming(3)
    swarm.run(5)
    swarm.partition([0, 1], [2])
    swarm.run(LAPTOP.outage_s_max + 10)
    swarm.meet(2, 0)
    swarm.converge()
    assert swarm[2].status.adoptions == 1
