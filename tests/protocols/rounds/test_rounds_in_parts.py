"""Entries are applied between the parts of a round, and only whole rounds count."""

from __future__ import annotations

from itertools import pairwise

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.core import identity, ledger_mode
from tests.support.ledger_swarm import OFTEN_COMPACTING, SPARSE_ROUND_S, TINY, LedgerSwarm

PARTS = 5
ROUND_S = 1.0


def in_parts(swarm: LedgerSwarm) -> LedgerSwarm:
    for trainer in swarm.trainers.values():
        trainer.parts = PARTS
        trainer.slowness = ROUND_S / SPARSE_ROUND_S
    return swarm


def test_parts_follow_each_other_at_once_and_rounds_keep_the_cycle() -> None:
    swarm = in_parts(LedgerSwarm.of(1, sparse=TINY, cycle_s=4.0))
    swarm.run(19)
    starts = [time for time, _, job in swarm.history if isinstance(job, fx.TrainLocally)]
    gaps = [later - earlier for earlier, later in pairwise(starts)]
    assert gaps == pytest.approx((5 * [0.2, 0.2, 0.2, 0.2, 3.2])[:-1])
    assert swarm.status(0).rounds == 5
    assert ledger_mode(swarm.cores[0]).rounds.recent.last_round_s == pytest.approx(ROUND_S)


def test_updates_are_applied_within_a_part_of_their_arrival() -> None:
    swarm = in_parts(LedgerSwarm.of(3, sparse=TINY))
    swarm.trainers[0].slowness *= 2.3  # So that the others' updates arrive at any phase.
    swarm.run(20)
    applies = [time for time, node, job in swarm.history if node == 0 and isinstance(job, fx.Apply)]
    delays = [
        min(time for time in applies if time >= arrival) - arrival
        for arrival, node, effect in swarm.history
        if node == 0 and isinstance(effect, fx.AppendLedger) and arrival < 15
        if effect.batches[0].log != ledger_mode(swarm.cores[0]).ledger.own_log
    ]
    assert len(delays) > 20
    assert max(delays) < 1.1 * 2.3 * ROUND_S / PARTS
    last_job = swarm.effects(fx.TrainLocally, 0)[-1]
    assert set(last_job.peers) == {identity(1).peer, identity(2).peer}
    assert last_job.authors == 3


def test_pause_and_save_between_parts_keep_the_round() -> None:
    swarm = in_parts(LedgerSwarm.of(2, sparse=TINY))
    swarm.run(5)
    swarm.run_until(lambda: swarm.trainers[0].parts_made == 2, 5, step_s=0.05)
    rounds = swarm.status(0).rounds
    swarm.pause()
    swarm.save(0)
    swarm.settle(20)
    assert swarm.effects(fx.TrimLedger, 0)
    assert (swarm.trainers[0].parts_made, swarm.status(0).rounds) == (2, rounds)
    swarm.at(swarm.now, 0, ev.Pause(False))
    swarm.run(0.7)
    assert swarm.status(0).rounds == rounds + 1
    assert ledger_mode(swarm.cores[0]).rounds.recent.last_round_s == pytest.approx(ROUND_S)


def test_nodes_adopt_checkpoints_between_parts() -> None:
    swarm = in_parts(LedgerSwarm.of(3, **OFTEN_COMPACTING["sparse"]))
    swarm.run(5)
    swarm.part([0, 1], [2])
    swarm.run(LAPTOP.outage_s_max + 10)
    swarm.meet(2, 0)
    swarm.converge()
    assert swarm.status(2).adoptions == 1
