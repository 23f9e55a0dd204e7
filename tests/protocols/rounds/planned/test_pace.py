"""Members of a planned run advance together and end with one sum, even if some fail."""

import math

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.phases import Phase
from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.replication.messages import BatchesKind, SignedBatches
from p2pnode.protocols.rounds.planned.attendance import PATIENCE_S_MIN
from p2pnode.protocols.rounds.planned.pace import LEAD_MAX, lead_max
from p2pnode.protocols.wire.codec import encode
from tests.support.core import SCOPE, identity, log_of
from tests.support.fake_ledgers import TINY, sparse_entry
from tests.support.planned_loops import (
    PATIENCE_S,
    PLAN,
    POLL_S,
    Loop,
    count_sums,
    planned_swarm,
    run_to_end,
    steps_of,
)
from tests.support.swarm import Swarm

RUN_S = PLAN * Loop().step_s
SLACK_S = 4.0  # For connecting, and for the last records.


def equal(count: int) -> list[Loop]:
    return [Loop() for _ in range(count)]


def record_gaps(swarm: Swarm) -> list[float]:
    """Return a list that collects the distances between the first and the last position."""
    gaps = []

    def record() -> None:
        positions = [loop.position for loop in swarm.members]
        gaps.append(max(positions) - min(positions))

    swarm.every(POLL_S, record)
    return gaps


def ring(count: int) -> dict[int, list[int]]:
    """Return a graph in which each member has four neighbors."""
    return {
        number: [(number + offset) % count for offset in (-5, -1, 1, 5)] for number in range(count)
    }


# Healthy runs


@pytest.mark.slow
def test_unequal_members_keep_pace_and_end_with_one_sum_when_the_slowest_does() -> None:
    loops = [Loop(plan=200, step_s=1 / 32), Loop(plan=100, step_s=1 / 4), Loop(plan=50)]
    swarm = planned_swarm(loops)
    gaps = record_gaps(swarm)
    assert run_to_end(swarm) < 1.1 * 100 / 4
    assert steps_of(swarm) == [200, 100, 50]
    assert max(gaps) <= LEAD_MAX + 1 / 50 + 1e-9
    assert count_sums(swarm) == 1
    assert not any(loop.lacked for loop in swarm.members)
    assert not swarm.faults


@pytest.mark.parametrize("position", [0.5, 0.8, 0.9])
def test_members_of_a_long_run_have_about_the_same_rate_under_a_cosine(position: float) -> None:
    ahead = position + lead_max(position, longest_plan=10_000)
    assert 1 + math.cos(math.pi * ahead) > 0.9 * (1 + math.cos(math.pi * position))


@pytest.mark.parametrize("plans", [(1, 1), (1, 40), (3, 7), (12, 12, 100)])
def test_plans_of_a_few_steps_do_not_deadlock(plans: tuple[int, ...]) -> None:
    swarm = planned_swarm([Loop(plan=plan) for plan in plans], patience_s=math.inf)
    run_to_end(swarm)
    assert (tuple(steps_of(swarm)), count_sums(swarm)) == (plans, 1)


@pytest.mark.long
def test_members_keep_pace_with_one_that_is_not_their_neighbor() -> None:
    loops = [Loop(plan=8, step_s=1.0), *(Loop(plan=8 + number) for number in range(7))]
    swarm = planned_swarm(loops, neighbors=ring(8).__getitem__, cycle_s=10.0)
    gaps = record_gaps(swarm)
    run_to_end(swarm)
    assert all(loop.position == 1 for loop in loops)
    assert max(gaps) <= 2 / 8 + 1e-9
    assert count_sums(swarm) == 1
    assert not swarm.faults


def test_the_first_step_waits_for_min_members_until_one_member_proceeds() -> None:
    swarm = planned_swarm([*equal(3), Loop(plan=0, trains=False)])
    swarm.stop(2)
    swarm.run(3 * PATIENCE_S)
    assert steps_of(swarm) == [0, 0, 0, 0]
    swarm.post(1, ev.Proceed())
    run_to_end(swarm)
    assert steps_of(swarm) == [PLAN, PLAN, 0, 0]


def test_a_member_that_does_not_train_holds_nobody_up_and_gets_the_final_sum() -> None:
    swarm = planned_swarm([*equal(2), Loop(plan=0, trains=False)])
    assert run_to_end(swarm) < RUN_S + SLACK_S
    assert count_sums(swarm) == 1


def test_the_end_waits_for_an_update_that_is_still_under_way() -> None:
    swarm = planned_swarm([Loop(plan=20), Loop(plan=20)], patience_s=math.inf)
    swarm[0].run_to_step(19)  # An earlier loss would make them wait before their last step.
    swarm.drops = lambda sender, data: data[1] == SignedBatches.TYPE and swarm.now <= 8
    assert run_to_end(swarm) > 8
    assert (steps_of(swarm), count_sums(swarm)) == ([20, 20], 1)


def test_no_update_changes_a_finished_run() -> None:
    swarm = planned_swarm([Loop(plan=20), Loop(plan=20)])

    def accepts_update_of(author: int) -> bool:
        batch = sign_batch(identity(author), SCOPE, 0, 1, TINY.pack(sparse_entry(TINY)), 0)
        message = SignedBatches(batches=(batch,), kind=BatchesKind.PUSH)
        swarm.inject(1, 0, message)
        swarm.run(0.1)
        return log_of(author) in swarm[0].trainer.counts

    swarm[0].run_to_step(10)
    assert accepts_update_of(5)
    run_to_end(swarm)
    assert not accepts_update_of(6)
    assert not swarm.faults


def test_a_batch_that_arrives_right_after_the_freeze_is_ignored() -> None:
    """The driver delivers it before the tick that the freeze has requested."""
    batch = sign_batch(identity(1), SCOPE, 0, 1, TINY.pack(sparse_entry(TINY)), 7)
    frame = encode(SignedBatches(kind=BatchesKind.PUSH, batches=(batch,)))
    frames = [ev.Frame(identity(1).peer, frame)]

    class Racing(Loop):
        def process(self, event: ev.Event) -> list[fx.Effect]:
            effects = self.core.handle(event, swarm.now)
            paces = [each.pace for each in effects if isinstance(each, fx.PaceChanged)]
            if frames and any(pace.is_frozen for pace in paces):
                effects += self.core.handle(frames.pop(), swarm.now)
            return effects + super().process(ev.Tick())

    swarm = planned_swarm([Racing(), Loop()])
    run_to_end(swarm)
    assert not frames
    assert count_sums(swarm) == 1


def test_a_member_that_arrives_after_the_end_gets_the_final_sum() -> None:
    swarm = planned_swarm([*equal(2), Loop(hangs_at=10)], late=[2], min_members=1)
    run_to_end(swarm)
    final = swarm[0].trainer.state, swarm[0].view
    swarm.partition([0, 1], [2])
    swarm[2].resume()
    swarm.run_until(lambda: swarm[2].status.own_steps, 30)
    swarm.meet(2, 0, 1)
    swarm[2].hangs_at = math.inf
    run_to_end(swarm)
    assert (swarm[0].trainer.state, swarm[0].view) == final
    assert count_sums(swarm) == 1
    assert not swarm.faults


# A member crashes, hangs or is cut off


@pytest.mark.parametrize(
    ("fault", "patience_s"),
    [("crash", 0.0), ("cut", PATIENCE_S), ("leave", 8.0)],
)
def test_a_failed_member_costs_the_patience_once(fault: str, patience_s: float) -> None:
    swarm = planned_swarm(equal(3), patience_s=patience_s, min_members=2)
    swarm[2].run_to_step(30)
    if fault == "cut":
        swarm.partition([0, 1], [2])
    else:
        if fault == "leave":
            swarm.post(2, ev.Leave())
            swarm.run(0.1)
        swarm.stop(2)
    wait_s = max(PATIENCE_S_MIN, patience_s)
    swarm.run(wait_s - 1)
    assert max(steps_of(swarm)) <= 35
    assert swarm[0].awaited == swarm[1].awaited == {2}
    assert run_to_end(swarm, 0, 1) < RUN_S + wait_s + SLACK_S
    assert steps_of(swarm)[:2] == [PLAN, PLAN]
    assert swarm[0].lacked == swarm[1].lacked == {2}
    assert count_sums(swarm, 0, 1) == 1


@pytest.mark.parametrize(("patience_s", "down_s"), [(PATIENCE_S, 10.0), (math.inf, 3 * PATIENCE_S)])
def test_a_restart_within_the_patience_loses_only_its_last_steps(
    patience_s: float, down_s: float
) -> None:
    swarm = planned_swarm(equal(2), patience_s=patience_s, cycle_s=down_s / 5)
    swarm[1].run_to_step(50)
    swarm.stop(1)
    swarm.run(down_s)
    swarm[1].resume(steps=30)
    swarm[1].run_to_step(45)
    assert swarm[0].steps <= 54
    run_to_end(swarm)
    assert (steps_of(swarm), count_sums(swarm)) == ([PLAN, PLAN], 1)


def test_a_suspended_machine_does_not_give_up_on_the_others() -> None:
    swarm = planned_swarm(equal(2))
    swarm[1].run_to_step(30)
    swarm.frozen.update((0, 1))
    swarm.run(3 * PATIENCE_S)
    swarm.frozen.remove(0)
    swarm.post(0, ev.Tick())
    swarm.run(PATIENCE_S / 2)
    assert swarm[0].awaited == {1}


# It returns later, or joins late


def away_from_30_to_60() -> Swarm:
    swarm = planned_swarm(equal(3), min_members=2, cycle_s=0.25)
    swarm[2].run_to_step(30)
    swarm[2].save()
    swarm.stop(2)
    swarm[0].run_to_step(60)
    swarm[2].counted.clear()
    return swarm


@pytest.mark.parametrize(("steps", "skips"), [(0, False), (25, False), (0, True)])
def test_a_member_that_returns_publishes_nothing_from_the_past(steps: int, skips: bool) -> None:
    swarm = away_from_30_to_60()
    swarm[2].step_s = 1 / 8 if skips else PATIENCE_S / 20  # Longer than the patience.
    swarm[2].resume(steps=steps, skips=skips)
    returned_at = swarm.now
    swarm[2].run_to_step(55)
    assert swarm[0].steps < 68
    assert (swarm.now < returned_at + 2) == skips
    swarm[2].step_s = 1 / 8
    run_to_end(swarm)

    counted = swarm[2].counted
    assert 55 < counted[0] < 68
    assert counted == list(range(counted[0], PLAN + 1))
    assert count_sums(swarm) == 1
    assert swarm[0].view[2].counted_steps == pytest.approx(30 + len(counted), abs=3)


def test_a_member_that_was_cut_off_returns_at_the_position_of_the_others() -> None:
    swarm = planned_swarm(equal(3), min_members=2, cycle_s=0.25)
    swarm[2].run_to_step(30)
    swarm.partition([0, 1], [2])
    swarm[0].run_to_step(40)
    swarm[0].hangs_at = 60
    swarm[0].run_to_step(60)
    swarm[2].counted.clear()
    swarm.meet(2, 0, 1)
    swarm[2].run_to_step(60)
    swarm[0].hangs_at = math.inf
    run_to_end(swarm)
    assert swarm[2].counted[0] > 55
    assert (steps_of(swarm), count_sums(swarm)) == ([PLAN] * 3, 1)


def test_a_late_newcomer_that_catches_up_within_the_patience_keeps_pace() -> None:
    swarm = planned_swarm(equal(3), late=[2], cycle_s=0.25)
    swarm[0].run_to_step(40)
    swarm[2].resume()
    run_to_end(swarm)
    assert (steps_of(swarm), count_sums(swarm)) == ([PLAN] * 3, 1)
    assert 38 < swarm[2].counted[0] < 48


def test_a_slow_newcomer_gets_only_the_patience_and_then_the_final_sum() -> None:
    swarm = planned_swarm([*equal(2), Loop(step_s=PATIENCE_S / 4)], late=[2])
    swarm[0].run_to_step(40)
    swarm[2].resume()
    assert RUN_S + PATIENCE_S - 1 < run_to_end(swarm) < RUN_S + PATIENCE_S + SLACK_S
    assert swarm[2].pace.has_run_ended
    assert not swarm[2].counted
    assert (count_sums(swarm), swarm[0].lacked, swarm[0].view[2].counted_steps) == (1, set(), 0)


def test_a_member_that_has_run_ahead_alone_waits_for_the_majority() -> None:
    """Otherwise the end of the run would lack its data."""
    swarm = planned_swarm([*equal(2), Loop(step_s=Loop().step_s / 2)], min_members=1)
    swarm[0].run_to_step(10)
    swarm.partition([0, 1], [2])
    swarm[2].run_to_step(60)
    swarm.heal(dials=False)
    swarm[0].run_to_step(90)
    assert swarm[2].steps < PLAN
    run_to_end(swarm)
    assert steps_of(swarm) == [PLAN] * 3


# A member stops early, or a plan is wrong


@pytest.mark.parametrize("leaves", [False, True])
def test_a_member_that_stops_early_holds_nobody_up(leaves: bool) -> None:
    swarm = planned_swarm([Loop(), Loop(), Loop(total=30)], patience_s=math.inf)
    swarm[0].run_to_step(50)
    assert swarm[2].pace.phase is Phase.WAITING
    if leaves:
        swarm.post(2, ev.Leave())
        swarm.run(0.1)
        swarm.stop(2)
    assert run_to_end(swarm) < RUN_S + SLACK_S
    assert (steps_of(swarm), count_sums(swarm)) == ([PLAN, PLAN, 30], 1)


def test_the_position_waits_for_the_last_update_of_a_member_that_has_finished() -> None:
    class SlowToEnd(Loop):
        def publish_if_due(self) -> None:
            if self.steps < 19 or swarm[1].steps > 30:
                super().publish_if_due()

    swarm = planned_swarm([SlowToEnd(total=20), Loop(total=40)], cycle_s=0.1)
    run_to_end(swarm)
    assert swarm[0].published == swarm[1].view[0].counted_steps == 20


def test_a_spent_privacy_budget_is_an_early_stop() -> None:
    swarm = planned_swarm([Loop(), Loop(budget=30, hangs_at=30)], patience_s=math.inf)
    swarm[0].run_to_step(50)
    published = swarm[1].status.own_steps
    run_to_end(swarm, seconds=RUN_S)
    assert (steps_of(swarm), count_sums(swarm)) == ([PLAN, 30], 1)
    assert swarm[1].status.own_steps == published


@pytest.mark.parametrize("factor", [0.5, 2.0])
def test_plans_that_are_wrong_by_one_factor_lose_no_step(factor: float) -> None:
    loops = [Loop(plan=plan, total=int(factor * plan)) for plan in (100, 60, 30)]
    swarm = planned_swarm(loops, patience_s=math.inf)
    run_to_end(swarm)
    assert steps_of(swarm) == [loop.total for loop in loops]
    assert count_sums(swarm) == 1


def test_a_member_that_trains_on_after_the_end_is_stopped() -> None:
    swarm = planned_swarm([Loop(), Loop(total=3 * PLAN)], patience_s=math.inf)
    assert run_to_end(swarm) < RUN_S + SLACK_S
    assert swarm[1].steps <= PLAN + 4
    assert count_sums(swarm) == 1


# Partitions and slow members


@pytest.mark.slow
def test_each_side_of_a_lasting_partition_finishes_and_names_the_other() -> None:
    swarm = planned_swarm(equal(4), min_members=2)
    swarm[0].run_to_step(30)
    swarm.partition([0, 1], [2, 3])
    assert run_to_end(swarm) < RUN_S + PATIENCE_S + SLACK_S
    assert steps_of(swarm) == [PLAN] * 4
    assert [swarm[number].lacked for number in range(4)] == [{2, 3}, {2, 3}, {0, 1}, {0, 1}]
    assert (count_sums(swarm, 0, 1), count_sums(swarm, 2, 3), count_sums(swarm)) == (1, 1, 2)


def test_a_slow_member_is_waited_for_and_named_until_it_is_banned() -> None:
    loops = [Loop(), Loop(), Loop(step_s=PATIENCE_S / 2)]
    swarm = planned_swarm(loops, is_closed=True)
    swarm.run(2.2 * PATIENCE_S)
    assert max(steps_of(swarm)) < 10
    assert swarm[0].awaited == swarm[1].awaited == {2}
    swarm.post(0, ev.BanPeer(identity(2).peer, b""))
    banned_at = swarm.now
    assert run_to_end(swarm, 0, 1) < banned_at + RUN_S + SLACK_S
    assert swarm[0].view[2].counted_steps == swarm[1].view[2].counted_steps > 0
    assert count_sums(swarm, 0, 1) == 1


def test_a_member_does_not_leave_before_a_broken_link_has_carried_its_end() -> None:
    swarm = planned_swarm([Loop(), Loop(step_s=1 / 7)], patience_s=math.inf)

    def run_until_phase(phase: Phase, loops: list[Loop]) -> None:
        while not all(loop.pace.phase is phase for loop in loops):
            swarm.world.step()

    first, last = swarm.members
    while Phase.FROZEN not in (first.pace.phase, last.pace.phase):
        swarm.world.step()
    if last.pace.phase is Phase.FROZEN:
        first, last = last, first
    run_until_phase(Phase.FROZEN, [last])
    swarm.partition([0], [1])  # Its frozen record is lost.
    swarm.world.after(2, swarm.heal)
    run_until_phase(Phase.OVER, [last])
    swarm.stop(last.number)
    run_to_end(swarm, first.number, seconds=20)
