"""A planned run goes on only with its quorum, and a person can end each wait."""

from __future__ import annotations

import math
import random
from types import SimpleNamespace

import pytest

from p2pnode.protocols.api import events as ev
from tests.support import core as core_support
from tests.support.core import identity
from tests.support.planned_swarm import PATIENCE_S, PLAN, Loop, PlannedSwarm

LONG_S = 3 * PATIENCE_S
CREATOR = 0


def three(*, at_step: int = 30, min_members: int = 3) -> PlannedSwarm:
    loops = [Loop() for _ in range(3)]
    swarm = PlannedSwarm(loops, min_members=min_members, is_closed=True, cycle_s=0.5)
    swarm.run_to_step(2, at_step)
    return swarm


def counted_steps(swarm: PlannedSwarm) -> list[int]:
    return [member.counted_steps for _, member in sorted(swarm.view(0).items())]


def test_the_patience_never_overrides_the_quorum() -> None:
    swarm = three()
    swarm.crash(2)
    swarm.run(LONG_S)
    assert max(swarm.steps) <= 35
    assert swarm.awaited_by(0) == swarm.awaited_by(1) == {2}
    swarm.resume(2)
    swarm.run_to_end()
    assert (counted_steps(swarm), swarm.count_sums()) == ([PLAN] * 3, 1)


@pytest.mark.parametrize("seed", [0, 1])  # The start's first record has a high or a low number.
def test_a_member_that_restarts_after_its_last_update_keeps_its_steps_in_the_record(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    loops = [Loop(), Loop(total=PLAN + 1, hangs_at=PLAN)]
    swarm = PlannedSwarm(loops, cycle_s=0.5)
    swarm.run_until(lambda: loops[1].published == PLAN, 100)
    swarm.run(2)
    swarm.crash(1)
    loops[1].published = 0  # Its script is slow to report that.
    monkeypatch.setattr(
        core_support, "random", SimpleNamespace(Random=lambda _: random.Random(seed))
    )
    swarm.resume(1)
    swarm.run_to_end()
    assert [swarm.view(number)[1].counted_steps for number in (0, 1)] == [PLAN, PLAN]


def test_any_members_release_holds_at_once_for_a_member_that_has_left() -> None:
    swarm = three()
    swarm.at(swarm.now, 2, ev.Leave())
    swarm.run(0.5)
    swarm.crash(2)
    swarm.proceed(1)
    swarm.run(PATIENCE_S / 4)
    assert min(swarm.steps[:2]) > 50


def test_a_member_stops_being_an_author_when_the_run_goes_on_without_it() -> None:
    swarm = three()
    swarm.at(swarm.now, 2, ev.Leave())
    swarm.run(0.5)
    swarm.crash(2)
    swarm.proceed(0)
    swarm.run(0.2)
    assert swarm.trainers[0].terms.peers == (identity(1).peer,)


def test_a_busy_member_does_not_spend_the_patience() -> None:
    swarm = three(min_members=1)
    swarm.loops[2].hangs_at = 31
    swarm.run(LONG_S)
    assert max(swarm.steps) <= 35
    swarm.loops[2].hangs_at = math.inf
    swarm.run_to_end()
    assert counted_steps(swarm) == [PLAN] * 3


def test_a_member_that_has_stopped_early_counts_while_it_is_offline() -> None:
    swarm = PlannedSwarm([Loop(), Loop(), Loop(total=30)])
    swarm.run_to_step(0, 40)
    swarm.crash(2)
    swarm.run_to_end()
    assert swarm.lacked_by(0) == {2}


def test_a_release_of_a_silent_member_holds_for_all_and_ends_when_it_returns() -> None:
    swarm = three()
    swarm.crash(2)
    swarm.run(LONG_S)
    swarm.proceed(1)
    swarm.run_to_step(0, 50)
    swarm.resume(2)
    swarm.run_to_step(2, 70)
    swarm.crash(2)
    swarm.run(LONG_S)
    assert max(swarm.steps) <= 75


@pytest.mark.parametrize("deciders", [(CREATOR,), (1, CREATOR)])
def test_only_the_creators_release_of_a_hanging_script_holds_for_all(
    deciders: tuple[int, ...],
) -> None:
    swarm = three()
    swarm.loops[2].hangs_at = 31
    for decider in deciders:
        swarm.run(PATIENCE_S)
        assert max(swarm.steps) <= 40
        assert swarm.awaited_by(0) == swarm.awaited_by(1) == {2}
        swarm.proceed(decider)
    swarm.run_to_step(0, 70)
    swarm.loops[2].counted.clear()
    swarm.loops[2].hangs_at = math.inf
    swarm.run_to_end()
    assert swarm.loops[2].counted[0] > 60
    assert (swarm.steps, swarm.count_sums()) == ([PLAN] * 3, 1)


def test_a_release_survives_a_restart_of_everybody() -> None:
    swarm = three()
    swarm.crash(2)
    swarm.run(LONG_S)
    swarm.proceed(1)
    swarm.run_to_step(0, 50)
    swarm.save(0, 1)
    for number in (0, 1):
        swarm.crash(number)
    swarm.run(1)
    for number in (0, 1):
        swarm.resume(number, skips=True)
    restarted_at = swarm.now
    assert swarm.run_to_end() < restarted_at + PATIENCE_S


def test_a_ban_caps_the_quorum_at_the_remaining_members() -> None:
    swarm = PlannedSwarm([Loop() for _ in range(4)], min_members=3, is_closed=True)
    swarm.run_to_step(0, 30)
    for number in (2, 3):
        swarm.crash(number)
    for banned, steps_max in ((3, 35), (2, PLAN)):
        swarm.at(swarm.now, CREATOR, ev.BanPeer(identity(banned).peer, b""))
        swarm.run(LONG_S)
        assert swarm.loops[0].steps == pytest.approx(steps_max, abs=5)


def test_a_crash_loop_does_not_renew_the_patience() -> None:
    swarm = three(min_members=2)
    swarm.loops[2].hangs_at = 20
    began_at = swarm.now
    while swarm.loops[0].steps < 50:
        assert swarm.now < began_at + 2 * PATIENCE_S
        swarm.crash(2)
        swarm.run(1)
        swarm.resume(2, steps=10)
        swarm.run(3)


@pytest.mark.parametrize("min_members", [1, 3])
def test_the_first_to_restart_repeats_its_steps_but_goes_no_further(min_members: int) -> None:
    swarm = three(min_members=min_members)
    swarm.save(0, 1, 2)
    for number in range(3):
        swarm.crash(number)
    swarm.run(1)
    swarm.resume(0)
    swarm.run(LONG_S if min_members == 3 else PATIENCE_S - 1)
    assert swarm.loops[0].steps == swarm.loops[0].published > 20
    assert swarm.awaited_by(0) == {1, 2}
    for number in (1, 2):
        swarm.resume(number, skips=True)
    swarm.run_to_end()
    assert (counted_steps(swarm), swarm.count_sums()) == ([PLAN] * 3, 1)


def test_the_position_survives_a_restart_of_everybody() -> None:
    swarm = three(min_members=2)
    swarm.save(2)
    swarm.crash(2)
    swarm.run_to_step(0, 60)
    swarm.save(0, 1)
    for number in (0, 1):
        swarm.crash(number)
    swarm.run(1)
    swarm.loops[2].counted.clear()
    for number in range(3):
        swarm.resume(number)
    swarm.run_to_end()
    assert swarm.loops[2].counted[0] > 50


@pytest.mark.parametrize("killed_at", [60, PLAN])
def test_a_member_that_has_missed_the_end_waits_for_one_with_the_final_sum(killed_at: int) -> None:
    loops = [Loop(hangs_at=PLAN - 1), Loop(), Loop()]
    swarm = PlannedSwarm(loops, min_members=2, cycle_s=0.5)
    swarm.run_to_step(2, killed_at)
    swarm.run(0.5 if killed_at == PLAN else 0.01)
    swarm.save(2)
    swarm.crash(2)
    loops[0].hangs_at = math.inf
    swarm.run_to_end()
    final = swarm.trainers[0].state
    swarm.save(0)
    for number in (0, 1):
        swarm.crash(number)

    swarm.resume(2, steps=killed_at)
    swarm.run(LONG_S)
    assert not loops[2].pace.is_frozen
    swarm.resume(0, steps=PLAN)
    swarm.run_to_end()
    assert swarm.trainers[2].state == swarm.trainers[0].state == final


@pytest.mark.slow
def test_two_members_with_undelivered_updates_get_the_final_sum_from_one_of_three() -> None:
    swarm = PlannedSwarm([Loop() for _ in range(5)], min_members=3)
    swarm.run_to_step(4, 50)
    swarm.part([0, 1, 2], [3, 4])
    swarm.run_to_end(0, 1, 2)
    final = swarm.trainers[0].state
    swarm.save(0)
    for number in range(3):
        swarm.crash(number)
    swarm.heal()
    swarm.resume(0, steps=PLAN)
    swarm.run_to_end()
    assert {swarm.trainers[number].state for number in (0, 3, 4)} == {final}


def test_a_member_that_has_stopped_early_does_not_let_both_sides_end() -> None:
    swarm = PlannedSwarm([Loop(total=30), Loop(), Loop()], min_members=2)
    swarm.run_to_step(2, 50)
    swarm.part([0, 1], [2])
    swarm.run_to_end(0, 1)
    swarm.run(PATIENCE_S)
    swarm.heal()
    swarm.meet(2, 0, 1)
    swarm.run_to_end()
    assert swarm.count_sums() == 1


def test_the_smaller_side_does_not_end_alone_after_all_have_finished() -> None:
    swarm = PlannedSwarm([Loop(total=30), Loop(total=30), Loop()])
    swarm.run_to_step(2, 50)
    swarm.part([0, 1], [2])
    swarm.run(LONG_S)
    assert not any(loop.pace.is_frozen for loop in swarm.loops)
    swarm.heal()
    swarm.meet(2, 0, 1)
    swarm.run_to_end()
    assert swarm.count_sums() == 1
