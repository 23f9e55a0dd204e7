"""Members of a planned run advance together and end with one sum, even if some fail."""

from __future__ import annotations

import math

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.replication.messages import BatchesKind, SignedBatches
from p2pnode.protocols.rounds.planned.attendance import PATIENCE_S_MIN
from p2pnode.protocols.rounds.planned.pace import LEAD_MAX, lead_max
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import PeerId
from tests.support.core import SCOPE, identity, log_of
from tests.support.ledger_swarm import TINY, sparse_entry
from tests.support.planned_swarm import PATIENCE_S, PLAN, Loop, PlannedSwarm

RUN_S = PLAN * Loop().step_s
SLACK_S = 4.0  # For connecting, and for the last records.


def equal(count: int) -> list[Loop]:
    return [Loop() for _ in range(count)]


def ring(count: int) -> dict[int, list[int]]:
    """Return a graph in which each member has four neighbors."""
    return {
        number: [(number + offset) % count for offset in (-5, -1, 1, 5)] for number in range(count)
    }


# Healthy runs


@pytest.mark.slow
def test_unequal_members_keep_pace_and_end_with_one_sum_when_the_slowest_does() -> None:
    loops = [Loop(plan=200, step_s=1 / 32), Loop(plan=100, step_s=1 / 4), Loop(plan=50)]
    swarm = PlannedSwarm(loops)
    assert swarm.run_to_end() < 1.1 * 100 / 4
    assert swarm.steps == [200, 100, 50]
    assert swarm.widest_gap <= LEAD_MAX + 1 / 50 + 1e-9
    assert swarm.count_sums() == 1
    assert not any(map(swarm.lacked_by, range(3)))
    assert not swarm.faults


@pytest.mark.parametrize("position", [0.5, 0.8, 0.9])
def test_members_of_a_long_run_have_about_the_same_rate_under_a_cosine(position: float) -> None:
    ahead = position + lead_max(position, longest_plan=10_000)
    assert 1 + math.cos(math.pi * ahead) > 0.9 * (1 + math.cos(math.pi * position))


@pytest.mark.parametrize("plans", [(1, 1), (1, 40), (3, 7), (12, 12, 100)])
def test_plans_of_a_few_steps_do_not_deadlock(plans: tuple[int, ...]) -> None:
    swarm = PlannedSwarm([Loop(plan=plan) for plan in plans], patience_s=math.inf)
    swarm.run_to_end()
    assert (tuple(swarm.steps), swarm.count_sums()) == (plans, 1)


@pytest.mark.long
def test_30_members_keep_pace_with_one_that_is_not_their_neighbor() -> None:
    loops = [Loop(plan=8, step_s=1.0), *(Loop(plan=8 + number) for number in range(29))]
    swarm = PlannedSwarm(loops, neighbors=ring(30).__getitem__, cycle_s=10.0)
    swarm.run_to_end()
    assert all(loop.position == 1 for loop in loops)
    assert swarm.widest_gap <= 2 / 8 + 1e-9
    assert swarm.count_sums() == 1
    assert not swarm.faults


def test_the_first_step_waits_for_min_members_until_one_member_proceeds() -> None:
    swarm = PlannedSwarm([*equal(3), Loop(plan=0, trains=False)])
    swarm.crash(2)
    swarm.run(3 * PATIENCE_S)
    assert swarm.steps == [0, 0, 0, 0]
    swarm.proceed(1)
    swarm.run_to_end()
    assert swarm.steps == [PLAN, PLAN, 0, 0]


def test_a_member_that_does_not_train_holds_nobody_up_and_gets_the_final_sum() -> None:
    swarm = PlannedSwarm([*equal(2), Loop(plan=0, trains=False)])
    assert swarm.run_to_end() < RUN_S + SLACK_S
    assert swarm.count_sums() == 1


def test_the_end_waits_for_an_update_that_is_still_under_way() -> None:
    class LosingSwarm(PlannedSwarm):
        def _deliver(self, number: int, peer: PeerId, data: bytes) -> None:
            if data[1] != SignedBatches.TYPE or self.now > 8:
                super()._deliver(number, peer, data)

    swarm = LosingSwarm([Loop(plan=20), Loop(plan=20)], patience_s=math.inf)
    assert swarm.run_to_end() > 8
    assert (swarm.steps, swarm.count_sums()) == ([20, 20], 1)


def test_no_update_changes_a_finished_run() -> None:
    swarm = PlannedSwarm([Loop(plan=20), Loop(plan=20)])

    def accepts_update_of(author: int) -> bool:
        batch = sign_batch(identity(author), SCOPE, 0, 1, TINY.pack(sparse_entry(TINY)), 0)
        message = SignedBatches(batches=(batch,), kind=BatchesKind.PUSH)
        swarm.at(swarm.now, 0, ev.Frame(identity(1).peer, encode(message)))
        swarm.run(0.1)
        return log_of(author) in swarm.trainers[0].counts

    swarm.run_to_step(0, 10)
    assert accepts_update_of(5)
    swarm.run_to_end()
    assert not accepts_update_of(6)
    assert not swarm.faults


def test_a_batch_that_arrives_right_after_the_freeze_is_ignored() -> None:
    """The driver delivers it before the tick that the freeze has requested."""
    batch = sign_batch(identity(1), SCOPE, 0, 1, TINY.pack(sparse_entry(TINY)), 7)
    frame = encode(SignedBatches(kind=BatchesKind.PUSH, batches=(batch,)))
    frames = [ev.Frame(identity(1).peer, frame)]

    class Racing(PlannedSwarm):
        def _handle(self, core: Core, event: ev.Event) -> list[fx.Effect]:
            effects = core.handle(event, self.now)
            paces = [each.pace for each in effects if isinstance(each, fx.PaceChanged)]
            if core is self.cores[0] and frames and any(pace.is_frozen for pace in paces):
                effects += core.handle(frames.pop(), self.now)
            return effects + super()._handle(core, ev.Tick())

    swarm = Racing(equal(2))
    swarm.attackers = {0, 1}
    swarm.run_to_end()
    assert not frames
    assert swarm.count_sums() == 1


def test_a_member_that_arrives_after_the_end_gets_the_final_sum() -> None:
    swarm = PlannedSwarm([*equal(2), Loop(hangs_at=10)], late=[2], min_members=1)
    swarm.run_to_end()
    final = swarm.trainers[0].state, swarm.view(0)
    swarm.part([0, 1], [2])
    swarm.resume(2)
    swarm.run_until(lambda: swarm.status(2).own_steps, 30)
    swarm.meet(2, 0, 1)
    swarm.loops[2].hangs_at = math.inf
    swarm.run_to_end()
    assert (swarm.trainers[0].state, swarm.view(0)) == final
    assert swarm.count_sums() == 1
    assert not swarm.faults


# A member crashes, hangs or is cut off


@pytest.mark.parametrize(
    ("fault", "patience_s"),
    [("crash", 0.0), ("cut", PATIENCE_S), ("leave", 8.0)],
)
def test_a_failed_member_costs_the_patience_once(fault: str, patience_s: float) -> None:
    swarm = PlannedSwarm(equal(3), patience_s=patience_s, min_members=2)
    swarm.run_to_step(2, 30)
    if fault == "cut":
        swarm.part([0, 1], [2])
    else:
        if fault == "leave":
            swarm.at(swarm.now, 2, ev.Leave())
            swarm.run(0.1)
        swarm.crash(2)
    wait_s = max(PATIENCE_S_MIN, patience_s)
    swarm.run(wait_s - 1)
    assert max(swarm.steps) <= 35
    assert swarm.awaited_by(0) == swarm.awaited_by(1) == {2}
    assert swarm.run_to_end(0, 1) < RUN_S + wait_s + SLACK_S
    assert swarm.steps[:2] == [PLAN, PLAN]
    assert swarm.lacked_by(0) == swarm.lacked_by(1) == {2}
    assert swarm.count_sums(0, 1) == 1


@pytest.mark.parametrize(("patience_s", "down_s"), [(PATIENCE_S, 10.0), (math.inf, 3 * PATIENCE_S)])
def test_a_restart_within_the_patience_loses_only_its_last_steps(
    patience_s: float, down_s: float
) -> None:
    swarm = PlannedSwarm(equal(2), patience_s=patience_s, cycle_s=down_s / 5)
    swarm.run_to_step(1, 50)
    swarm.crash(1)
    swarm.run(down_s)
    swarm.resume(1, steps=30)
    swarm.run_to_step(1, 45)
    assert swarm.loops[0].steps <= 54
    swarm.run_to_end()
    assert (swarm.steps, swarm.count_sums()) == ([PLAN, PLAN], 1)


def test_a_suspended_machine_does_not_give_up_on_the_others() -> None:
    swarm = PlannedSwarm(equal(2))
    swarm.run_to_step(1, 30)
    swarm.frozen.update((0, 1))
    swarm.run(3 * PATIENCE_S)
    swarm.frozen.remove(0)
    swarm.at(swarm.now, 0, ev.Tick())
    swarm.run(PATIENCE_S / 2)
    assert swarm.awaited_by(0) == {1}


# It returns later, or joins late


def away_from_30_to_60() -> PlannedSwarm:
    swarm = PlannedSwarm(equal(3), min_members=2, cycle_s=0.25)
    swarm.run_to_step(2, 30)
    swarm.save(2)
    swarm.crash(2)
    swarm.run_to_step(0, 60)
    swarm.loops[2].counted.clear()
    return swarm


@pytest.mark.parametrize(("steps", "skips"), [(0, False), (25, False), (0, True)])
def test_a_member_that_returns_publishes_nothing_from_the_past(steps: int, skips: bool) -> None:
    swarm = away_from_30_to_60()
    swarm.loops[2].step_s = 1 / 8 if skips else PATIENCE_S / 20  # Longer than the patience.
    swarm.resume(2, steps=steps, skips=skips)
    returned_at = swarm.now
    swarm.run_to_step(2, 55)
    assert swarm.loops[0].steps < 68
    assert (swarm.now < returned_at + 2) == skips
    swarm.loops[2].step_s = 1 / 8
    swarm.run_to_end()

    counted = swarm.loops[2].counted
    assert 55 < counted[0] < 68
    assert counted == list(range(counted[0], PLAN + 1))
    assert swarm.count_sums() == 1
    assert swarm.view(0)[2].counted_steps == pytest.approx(30 + len(counted), abs=3)


def test_a_member_that_was_cut_off_returns_at_the_position_of_the_others() -> None:
    swarm = PlannedSwarm(equal(3), min_members=2, cycle_s=0.25)
    swarm.run_to_step(2, 30)
    swarm.part([0, 1], [2])
    swarm.run_to_step(0, 40)
    swarm.loops[0].hangs_at = 60
    swarm.run_to_step(0, 60)
    swarm.loops[2].counted.clear()
    swarm.heal()
    swarm.meet(2, 0, 1)
    swarm.run_to_step(2, 60)
    swarm.loops[0].hangs_at = math.inf
    swarm.run_to_end()
    assert swarm.loops[2].counted[0] > 55
    assert (swarm.steps, swarm.count_sums()) == ([PLAN] * 3, 1)


def test_a_late_newcomer_that_catches_up_within_the_patience_keeps_pace() -> None:
    swarm = PlannedSwarm(equal(3), late=[2], cycle_s=0.25)
    swarm.run_to_step(0, 40)
    swarm.resume(2)
    swarm.run_to_end()
    assert (swarm.steps, swarm.count_sums()) == ([PLAN] * 3, 1)
    assert 38 < swarm.loops[2].counted[0] < 48


def test_a_slow_newcomer_gets_only_the_patience_and_then_the_final_sum() -> None:
    swarm = PlannedSwarm([*equal(2), Loop(step_s=PATIENCE_S / 4)], late=[2])
    swarm.run_to_step(0, 40)
    swarm.resume(2)
    assert RUN_S + PATIENCE_S - 1 < swarm.run_to_end() < RUN_S + PATIENCE_S + SLACK_S
    assert swarm.loops[2].pace.has_run_ended
    assert not swarm.loops[2].counted
    assert (swarm.count_sums(), swarm.lacked_by(0), swarm.view(0)[2].counted_steps) == (1, set(), 0)


def test_a_member_that_has_run_ahead_alone_waits_for_the_majority() -> None:
    """Otherwise the end of the run would lack its data."""
    swarm = PlannedSwarm([*equal(2), Loop(step_s=Loop().step_s / 2)], min_members=1)
    swarm.run_to_step(0, 10)
    swarm.part([0, 1], [2])
    swarm.run_to_step(2, 60)
    swarm.heal()
    swarm.run_to_step(0, 90)
    assert swarm.steps[2] < PLAN
    swarm.run_to_end()
    assert swarm.steps == [PLAN] * 3


# A member stops early, or a plan is wrong


@pytest.mark.parametrize("leaves", [False, True])
def test_a_member_that_stops_early_holds_nobody_up(leaves: bool) -> None:
    swarm = PlannedSwarm([Loop(), Loop(), Loop(total=30)], patience_s=math.inf)
    swarm.run_to_step(0, 50)
    assert not swarm.loops[2].pace.is_settled
    if leaves:
        swarm.at(swarm.now, 2, ev.Leave())
        swarm.run(0.1)
        swarm.crash(2)
    assert swarm.run_to_end() < RUN_S + SLACK_S
    assert (swarm.steps, swarm.count_sums()) == ([PLAN, PLAN, 30], 1)


def test_the_position_waits_for_the_last_update_of_a_member_that_has_finished() -> None:
    class SlowlyEndingSwarm(PlannedSwarm):
        def _publish_if_due(self, number: int) -> None:
            if number or self.steps[0] < 19 or self.steps[1] > 30:
                super()._publish_if_due(number)

    swarm = SlowlyEndingSwarm([Loop(total=20), Loop(total=40)], cycle_s=0.1)
    swarm.run_to_end()
    assert swarm.loops[0].published == swarm.view(1)[0].counted_steps == 20


def test_a_spent_privacy_budget_is_an_early_stop() -> None:
    swarm = PlannedSwarm([Loop(), Loop(budget=30, hangs_at=30)], patience_s=math.inf)
    swarm.run_to_step(0, 50)
    published = swarm.status(1).own_steps
    swarm.run_to_end(seconds=RUN_S)
    assert (swarm.steps, swarm.count_sums()) == ([PLAN, 30], 1)
    assert swarm.status(1).own_steps == published


@pytest.mark.parametrize("factor", [0.5, 2.0])
def test_plans_that_are_wrong_by_one_factor_lose_no_step(factor: float) -> None:
    loops = [Loop(plan=plan, total=int(factor * plan)) for plan in (100, 60, 30)]
    swarm = PlannedSwarm(loops, patience_s=math.inf)
    swarm.run_to_end()
    assert swarm.steps == [loop.total for loop in loops]
    assert swarm.count_sums() == 1


def test_a_member_that_trains_on_after_the_end_is_stopped() -> None:
    swarm = PlannedSwarm([Loop(), Loop(total=3 * PLAN)], patience_s=math.inf)
    assert swarm.run_to_end() < RUN_S + SLACK_S
    assert swarm.loops[1].steps <= PLAN + 4
    assert swarm.count_sums() == 1


# Partitions and slow members


@pytest.mark.slow
def test_each_side_of_a_lasting_partition_finishes_and_names_the_other() -> None:
    swarm = PlannedSwarm(equal(4), min_members=2)
    swarm.run_to_step(0, 30)
    swarm.part([0, 1], [2, 3])
    assert swarm.run_to_end() < RUN_S + PATIENCE_S + SLACK_S
    assert swarm.steps == [PLAN] * 4
    assert [swarm.lacked_by(number) for number in range(4)] == [{2, 3}, {2, 3}, {0, 1}, {0, 1}]
    assert (swarm.count_sums(0, 1), swarm.count_sums(2, 3), swarm.count_sums()) == (1, 1, 2)


def test_a_slow_member_is_waited_for_and_named_until_it_is_banned() -> None:
    loops = [Loop(), Loop(), Loop(step_s=PATIENCE_S / 2)]
    swarm = PlannedSwarm(loops, is_closed=True)
    swarm.run(2.2 * PATIENCE_S)
    assert max(swarm.steps) < 10
    assert swarm.awaited_by(0) == swarm.awaited_by(1) == {2}
    swarm.at(swarm.now, 0, ev.BanPeer(identity(2).peer, b""))
    banned_at = swarm.now
    assert swarm.run_to_end(0, 1) < banned_at + RUN_S + SLACK_S
    assert swarm.view(0)[2].counted_steps == swarm.view(1)[2].counted_steps > 0
    assert swarm.count_sums(0, 1) == 1
