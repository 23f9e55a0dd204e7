"""A planned run goes on only with its quorum, and a person can end each wait."""

import math
import random
from types import SimpleNamespace

import pytest

from p2pnode.protocols.api import events as ev
from tests.support import core as core_support
from tests.support.core import identity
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

LONG_S = 3 * PATIENCE_S
CREATOR = 0


def three(*, at_step: int = 30, min_members: int = 3) -> Swarm:
    loops = [Loop() for _ in range(3)]
    swarm = planned_swarm(loops, min_members=min_members, is_closed=True, cycle_s=0.5)
    swarm[2].run_to_step(at_step)
    return swarm


def counted_steps(swarm: Swarm) -> list[int]:
    return [member.counted_steps for _, member in sorted(swarm[0].view.items())]


def test_the_patience_never_overrides_the_quorum() -> None:
    swarm = three()
    swarm.stop(2)
    swarm.run(LONG_S)
    assert max(steps_of(swarm)) <= 35
    assert swarm[0].awaited == swarm[1].awaited == {2}
    swarm[2].resume()
    run_to_end(swarm)
    assert (counted_steps(swarm), count_sums(swarm)) == ([PLAN] * 3, 1)


@pytest.mark.parametrize("seed", [0, 1])  # The start's first record has a high or a low number.
def test_a_member_that_restarts_after_its_last_update_keeps_its_steps_in_the_record(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    loops = [Loop(), Loop(total=PLAN + 1, hangs_at=PLAN)]
    swarm = planned_swarm(loops, cycle_s=0.5)
    swarm.run_until(lambda: loops[1].published == PLAN, 100)
    swarm.run(2)
    swarm.stop(1)
    loops[1].published = 0  # Its script is slow to report that.
    monkeypatch.setattr(
        core_support, "random", SimpleNamespace(Random=lambda _: random.Random(seed))
    )
    swarm[1].resume()
    run_to_end(swarm)
    assert [swarm[number].view[1].counted_steps for number in (0, 1)] == [PLAN, PLAN]


def test_any_members_release_holds_at_once_for_a_member_that_has_left() -> None:
    swarm = three()
    swarm.post(2, ev.Leave())
    swarm.run(0.5)
    swarm.stop(2)
    swarm.post(1, ev.Proceed())
    swarm.run(PATIENCE_S / 4)
    assert min(steps_of(swarm)[:2]) > 50


def test_a_member_stops_being_an_author_when_the_run_goes_on_without_it() -> None:
    swarm = three()
    swarm.post(2, ev.Leave())
    swarm.run(0.5)
    swarm.stop(2)
    swarm.post(0, ev.Proceed())
    swarm.run(0.2)
    assert swarm[0].trainer.terms.peers == (identity(1).peer,)


def test_a_busy_member_does_not_spend_the_patience() -> None:
    swarm = three(min_members=1)
    swarm[2].hangs_at = 31
    swarm.run(LONG_S)
    assert max(steps_of(swarm)) <= 35
    swarm[2].hangs_at = math.inf
    run_to_end(swarm)
    assert counted_steps(swarm) == [PLAN] * 3


def test_a_member_that_has_stopped_early_counts_while_it_is_offline() -> None:
    swarm = planned_swarm([Loop(), Loop(), Loop(total=30)])
    swarm[0].run_to_step(40)
    swarm.stop(2)
    run_to_end(swarm)
    assert swarm[0].lacked == {2}


def test_a_release_of_a_silent_member_holds_for_all_and_ends_when_it_returns() -> None:
    swarm = three()
    swarm.stop(2)
    swarm.run(LONG_S)
    swarm.post(1, ev.Proceed())
    swarm[0].run_to_step(50)
    swarm[2].resume()
    swarm[2].run_to_step(70)
    swarm.stop(2)
    swarm.run(LONG_S)
    assert max(steps_of(swarm)) <= 75


@pytest.mark.parametrize("deciders", [(CREATOR,), (1, CREATOR)])
def test_only_the_creators_release_of_a_hanging_script_holds_for_all(
    deciders: tuple[int, ...],
) -> None:
    swarm = three()
    swarm[2].hangs_at = 31
    for decider in deciders:
        swarm.run(PATIENCE_S)
        assert max(steps_of(swarm)) <= 40
        assert swarm[0].awaited == swarm[1].awaited == {2}
        swarm.post(decider, ev.Proceed())
    swarm[0].run_to_step(70)
    swarm[2].counted.clear()
    swarm[2].hangs_at = math.inf
    run_to_end(swarm)
    assert swarm[2].counted[0] > 60
    assert (steps_of(swarm), count_sums(swarm)) == ([PLAN] * 3, 1)


def test_a_release_survives_a_restart_of_everybody() -> None:
    swarm = three()
    swarm.stop(2)
    swarm.run(LONG_S)
    swarm.post(1, ev.Proceed())
    swarm[0].run_to_step(50)
    for number in (0, 1):
        swarm[number].save()
    swarm.stop(0, 1)
    swarm.run(1)
    for number in (0, 1):
        swarm[number].resume(skips=True)
    restarted_at = swarm.now
    assert run_to_end(swarm) < restarted_at + PATIENCE_S


def test_a_ban_caps_the_quorum_at_the_remaining_members() -> None:
    swarm = planned_swarm([Loop() for _ in range(4)], min_members=3, is_closed=True)
    swarm[0].run_to_step(30)
    swarm.stop(2, 3)
    for banned, steps_max in ((3, 35), (2, PLAN)):
        swarm.post(CREATOR, ev.BanPeer(identity(banned).peer, b""))
        swarm.run(LONG_S)
        assert swarm[0].steps == pytest.approx(steps_max, abs=5)


def test_a_crash_loop_does_not_renew_the_patience() -> None:
    swarm = three(min_members=2)
    swarm[2].hangs_at = 20
    began_at = swarm.now
    while swarm[0].steps < 50:
        assert swarm.now < began_at + 2 * PATIENCE_S
        swarm.stop(2)
        swarm.run(1)
        swarm[2].resume(steps=10)
        swarm.run(3)


@pytest.mark.parametrize("min_members", [1, 3])
def test_the_first_to_restart_repeats_its_steps_but_goes_no_further(min_members: int) -> None:
    swarm = three(min_members=min_members)
    for number in (0, 1, 2):
        swarm[number].save()
    swarm.stop(*range(3))
    swarm.run(1)
    swarm[0].resume()
    swarm.run(LONG_S if min_members == 3 else PATIENCE_S - 1)
    assert swarm[0].steps == swarm[0].published > 20
    assert swarm[0].awaited == {1, 2}
    for number in (1, 2):
        swarm[number].resume(skips=True)
    run_to_end(swarm)
    assert (counted_steps(swarm), count_sums(swarm)) == ([PLAN] * 3, 1)


def test_the_position_survives_a_restart_of_everybody() -> None:
    swarm = three(min_members=2)
    swarm[2].save()
    swarm.stop(2)
    swarm[0].run_to_step(60)
    for number in (0, 1):
        swarm[number].save()
    swarm.stop(0, 1)
    swarm.run(1)
    swarm[2].counted.clear()
    for number in range(3):
        swarm[number].resume()
    run_to_end(swarm)
    assert swarm[2].counted[0] > 50


@pytest.mark.parametrize("killed_at", [60, PLAN])
def test_a_member_that_has_missed_the_end_waits_for_one_with_the_final_sum(killed_at: int) -> None:
    loops = [Loop(hangs_at=PLAN - 1), Loop(), Loop()]
    swarm = planned_swarm(loops, min_members=2, cycle_s=0.5)
    swarm[2].run_to_step(killed_at)
    swarm.run(0.5 if killed_at == PLAN else 0.01)
    swarm[2].save()
    swarm.stop(2)
    loops[0].hangs_at = math.inf
    run_to_end(swarm)
    final = swarm[0].trainer.state
    swarm[0].save()
    swarm.stop(0, 1)

    swarm[2].resume(steps=killed_at)
    swarm.run(LONG_S)
    assert not loops[2].pace.is_frozen
    swarm[0].resume(steps=PLAN)
    run_to_end(swarm)
    assert swarm[2].trainer.state == swarm[0].trainer.state == final


@pytest.mark.slow
def test_two_members_with_undelivered_updates_get_the_final_sum_from_one_of_three() -> None:
    swarm = planned_swarm([Loop() for _ in range(5)], min_members=3)
    swarm[4].run_to_step(50)
    swarm.partition([0, 1, 2], [3, 4])
    run_to_end(swarm, 0, 1, 2)
    final = swarm[0].trainer.state
    swarm[0].save()
    swarm.stop(*range(3))
    swarm.heal(dials=False)
    swarm[0].resume(steps=PLAN)
    run_to_end(swarm)
    assert {swarm[number].trainer.state for number in (0, 3, 4)} == {final}


def test_a_member_that_has_stopped_early_does_not_let_both_sides_end() -> None:
    swarm = planned_swarm([Loop(total=30), Loop(), Loop()], min_members=2)
    swarm[2].run_to_step(50)
    swarm.partition([0, 1], [2])
    run_to_end(swarm, 0, 1)
    swarm.run(PATIENCE_S)
    swarm.meet(2, 0, 1)
    run_to_end(swarm)
    assert count_sums(swarm) == 1


def test_the_smaller_side_does_not_end_alone_after_all_have_finished() -> None:
    swarm = planned_swarm([Loop(total=30), Loop(total=30), Loop()])
    swarm[2].run_to_step(50)
    swarm.partition([0, 1], [2])
    swarm.run(LONG_S)
    assert not any(loop.pace.is_frozen for loop in swarm.members)
    swarm.meet(2, 0, 1)
    run_to_end(swarm)
    assert count_sums(swarm) == 1


def test_the_position_does_not_run_away_from_a_slow_member_that_catches_up() -> None:
    ann, bob = loops = [Loop(plan=600, step_s=1 / 32), Loop(plan=600, step_s=1 / 4)]
    swarm = planned_swarm(loops, min_members=1, patience_s=3, cycle_s=0.0)
    bob.run_to_step(30)
    swarm.stop(1)
    ann.run_to_step(100)
    bob.resume(steps=30)
    bob.run_to_step(200)
    assert bob.view[1].missed_steps < 100
