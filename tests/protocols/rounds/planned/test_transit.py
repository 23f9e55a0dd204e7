"""Members of a planned run wait for updates that are in transit, but never forever."""

import math

import pytest

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.replication.messages import SignedBatches
from p2pnode.protocols.sparse.sync_interval import PLANNED_ROUNDS_MIN
from tests.support.planned_loops import (
    PATIENCE_S,
    PLAN,
    Loop,
    count_sums,
    planned_swarm,
    run_to_end,
    steps_of,
)
from tests.support.swarm import Swarm

ROUND_STEPS_MAX = PLAN // PLANNED_ROUNDS_MIN


def lose_entries(swarm: Swarm, senders: tuple[int, ...]) -> None:
    """Drop the entries of these members only. Their records still arrive."""
    swarm.drops = lambda sender, data: sender in senders and data[1] == SignedBatches.TYPE


def muted_at_step_30(*numbers: int, patience_s: float) -> Swarm:
    swarm = planned_swarm([Loop(), Loop()], patience_s=patience_s)
    swarm[0].run_to_step(30)
    lose_entries(swarm, numbers)
    swarm.run(PATIENCE_S - 1)
    assert swarm[0].steps <= 30 + ROUND_STEPS_MAX + 2
    return swarm


@pytest.mark.parametrize("muted", [(1,), (0, 1)])
def test_a_member_waits_for_an_update_and_names_its_author(muted: tuple[int, ...]) -> None:
    swarm = muted_at_step_30(*muted, patience_s=math.inf)
    wait = swarm[0].view[1].wait
    assert wait.is_in_transit
    lose_entries(swarm, ())
    run_to_end(swarm)
    assert (steps_of(swarm), count_sums(swarm)) == ([PLAN, PLAN], 1)


def test_updates_that_never_arrive_cost_the_patience_once() -> None:
    swarm = muted_at_step_30(1, patience_s=PATIENCE_S)
    swarm.run_until(lambda: steps_of(swarm) == [PLAN, PLAN], PATIENCE_S)


def test_an_update_that_was_lost_with_its_authors_disk_is_not_awaited_after_a_restart() -> None:
    swarm = muted_at_step_30(1, patience_s=math.inf)
    swarm.stop(1)
    swarm[1].disk.batches.clear()
    lose_entries(swarm, ())
    swarm[1].resume(steps=30)
    run_to_end(swarm)
    assert (steps_of(swarm), count_sums(swarm)) == ([PLAN, PLAN], 1)


def test_a_member_that_cannot_publish_has_nothing_in_transit() -> None:
    swarm = planned_swarm([Loop(), Loop()], patience_s=math.inf)
    swarm[0].run_to_step(30)
    swarm.post(1, ev.Pause(True))
    swarm[0].run_to_step(60)


def test_unequal_plans_on_slow_links_end_with_the_required_updates() -> None:
    plans = [100, 37, 3]
    swarm = planned_swarm([Loop(plan=plan) for plan in plans], patience_s=math.inf)
    swarm.latency_s = 0.5
    run_to_end(swarm)
    assert (steps_of(swarm), count_sums(swarm)) == (plans, 1)
    assert swarm[0].status.own_steps >= PLANNED_ROUNDS_MIN
