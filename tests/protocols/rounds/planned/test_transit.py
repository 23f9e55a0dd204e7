"""Members of a planned run wait for updates that are in transit, but never forever."""

from __future__ import annotations

import math

import pytest

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.replication.messages import SignedBatches
from p2pnode.protocols.sparse.sync_interval import PLANNED_ROUNDS_MIN
from p2pnode.protocols.wire.identity import PeerId
from tests.support.planned_swarm import PATIENCE_S, PLAN, Loop, PlannedSwarm

ROUND_STEPS_MAX = PLAN // PLANNED_ROUNDS_MIN


class LosingSwarm(PlannedSwarm):
    """The records of `muted` members arrive, but their entries don't."""

    muted: tuple[int, ...] = ()

    def _deliver(self, number: int, peer: PeerId, data: bytes) -> None:
        if data[1] != SignedBatches.TYPE or number not in self.muted:
            super()._deliver(number, peer, data)


def muted_at_step_30(*numbers: int, patience_s: float) -> LosingSwarm:
    swarm = LosingSwarm([Loop(), Loop()], patience_s=patience_s)
    swarm.run_to_step(0, 30)
    swarm.muted = numbers
    swarm.run(PATIENCE_S - 1)
    assert swarm.steps[0] <= 30 + ROUND_STEPS_MAX + 2
    return swarm


@pytest.mark.parametrize("muted", [(1,), (0, 1)])
def test_a_member_waits_for_an_update_and_names_its_author(muted: tuple[int, ...]) -> None:
    swarm = muted_at_step_30(*muted, patience_s=math.inf)
    wait = swarm.view(0)[1].wait
    assert wait is not None
    assert wait.is_in_transit
    swarm.muted = ()
    swarm.run_to_end()
    assert (swarm.steps, swarm.count_sums()) == ([PLAN, PLAN], 1)


def test_updates_that_never_arrive_cost_the_patience_once() -> None:
    swarm = muted_at_step_30(1, patience_s=PATIENCE_S)
    swarm.run_until(lambda: swarm.steps == [PLAN, PLAN], PATIENCE_S)


def test_an_update_that_was_lost_with_its_authors_disk_is_not_awaited_after_a_restart() -> None:
    swarm = muted_at_step_30(1, patience_s=math.inf)
    swarm.crash(1)
    swarm.disks[1].batches.clear()
    swarm.muted = ()
    swarm.resume(1, steps=30)
    swarm.run_to_end()
    assert (swarm.steps, swarm.count_sums()) == ([PLAN, PLAN], 1)


def test_a_member_that_cannot_publish_has_nothing_in_transit() -> None:
    swarm = PlannedSwarm([Loop(), Loop()], patience_s=math.inf)
    swarm.run_to_step(0, 30)
    swarm.at(swarm.now, 1, ev.Pause(True))
    swarm.run_to_step(0, 60)


def test_unequal_plans_on_slow_links_end_with_the_required_updates() -> None:
    plans = [100, 37, 3]
    swarm = PlannedSwarm([Loop(plan=plan) for plan in plans], patience_s=math.inf)
    swarm.latency_s = 0.5
    swarm.run_to_end()
    assert (swarm.steps, swarm.count_sums()) == (plans, 1)
    assert swarm.status(0).own_steps >= PLANNED_ROUNDS_MIN
