"""The collective `mean` returns the same result to all callers, and never hangs."""

import math
import random
from collections import defaultdict
from collections.abc import Callable, Sequence

import pytest

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.effects import MeanReturned
from p2pnode.protocols.rounds.planned.progress import MEAN_VALUES_MAX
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

EPOCHS = 10
EPOCH = PLAN // EPOCHS
DECIDER, FOLLOWER, _ = sorted(range(3), key=lambda number: identity(number).peer)
Calls = Callable[[int], Sequence[ev.MeanCalled]]


def each_epoch(value: float, *, weight: float = 1.0, epoch: int = EPOCH, first: int = 0) -> Calls:
    """Call with the value and the epoch's number. `first` steps don't belong to any epoch."""

    def calls(step: int) -> list[ev.MeanCalled]:
        number, rest = divmod(step - first, epoch)
        return [] if rest else [ev.MeanCalled("loss", weight, (value, float(number)))]

    return calls


def at_step(step: int, *calls: ev.MeanCalled) -> Calls:
    return lambda current: calls if current == step else ()


def results(loop: Loop) -> list[MeanReturned]:
    return [result for _, result in loop.results]


def means(loop: Loop) -> list[float]:
    return [round(result.values[0], 9) for result in results(loop)]


def three() -> list[Loop]:
    return [Loop(calls=each_epoch(value)) for value in (1.0, 2.0, 6.0)]


@pytest.mark.slow
def test_unequal_members_that_are_not_all_neighbors_get_the_same_weighted_mean() -> None:
    loops = [
        Loop(plan=EPOCHS * epoch, calls=each_epoch(value, weight=weight, epoch=epoch))
        for epoch, value, weight in ((3, 1.0, 3.0), (10, 5.0, 1.0), (7, math.nan, 0.0), (1, 2, 4))
    ]
    chain = {0: [1], 1: [0, 2], 2: [1, 3], 3: [2]}
    swarm = planned_swarm(loops, patience_s=math.inf, neighbors=chain.__getitem__)
    run_to_end(swarm)
    assert all(results(loop) == results(loops[0]) for loop in loops)
    assert [result.values for result in results(loops[0])] == [
        pytest.approx((2.0, 1 + epoch)) for epoch in range(EPOCHS)
    ]
    assert {(each.callers, each.unmatched) for each in results(loops[0])} == {(4, ())}


@pytest.mark.slow
def test_many_large_calls_at_one_step_match_in_order_without_a_penalty() -> None:
    calls = [ev.MeanCalled("", 1.0, (0.1 * each,) * MEAN_VALUES_MAX) for each in range(40)]
    loops = [Loop(calls=at_step(10, *calls)) for _ in range(3)]
    swarm = planned_swarm(loops, patience_s=math.inf)
    run_to_end(swarm)
    expected = [MeanReturned(call.values, 3, is_unanimous=True, unmatched=()) for call in calls]
    assert all(results(loop) == expected for loop in loops)
    assert not swarm.faults


@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
def test_values_that_are_not_finite_are_left_out_alike_and_their_authors_named(bad: float) -> None:
    rows = [(bad, 1.0, bad), (2.0, 2.0, bad), (4.0, 6.0, 5.0)]
    loops = [Loop(calls=at_step(5, ev.MeanCalled("", 1.0, row))) for row in rows]
    planned_swarm(loops)[0].run_to_step(10)
    for loop in loops:
        [result] = results(loop)
        assert (result.values, result.non_finite) == (pytest.approx((3, 3, 5)), ("0", "1"))


def test_the_mean_is_nan_if_no_value_is_finite() -> None:
    loops = [Loop(calls=at_step(5, ev.MeanCalled("", 1.0, (math.inf,)))) for _ in range(2)]
    planned_swarm(loops)[0].run_to_step(10)
    assert [math.isnan(mean) for loop in loops for mean in means(loop)] == [True, True]


def test_a_call_neither_waits_for_a_daemon_nor_reports_it() -> None:
    loops = [Loop(calls=at_step(50, CALL)), Loop(is_daemon=True, hangs_at=50)]
    swarm = planned_swarm(loops, patience_s=math.inf)
    swarm.run(30)
    assert results(loops[0]) == [MeanReturned((1.0,), 1, is_unanimous=True, unmatched=())]


def test_calls_without_any_weight_return_no_values() -> None:
    loops = [Loop(calls=at_step(5, ev.MeanCalled("", 0.0, (1.0,)))) for _ in range(2)]
    planned_swarm(loops)[0].run_to_step(10)
    assert [(each.values, each.callers) for loop in loops for each in results(loop)] == [
        ((), 2)
    ] * 2


@pytest.mark.parametrize(
    ("failed", "fault"),
    [
        (DECIDER, "crash"),
        (DECIDER, "crash in the call"),
        (FOLLOWER, "crash in the call"),
        (DECIDER, "stop"),
    ],
)
def test_an_absent_or_finished_member_is_left_out_alike(failed: int, fault: str) -> None:
    loops = three()
    first, second = (loop for loop in loops if loop is not loops[failed])
    swarm = planned_swarm(loops, min_members=2)
    if fault == "stop":
        loops[failed].total = 35
    else:
        first.hangs_at = 39
        swarm[failed].run_to_step(35 if fault == "crash" else 40)
        swarm.run(0.25)
        swarm.stop(failed)
        first.hangs_at = math.inf
    ended_at = run_to_end(swarm, *(number for number in range(3) if number != failed))
    assert ended_at < 20 + (0 if fault == "stop" else PATIENCE_S)
    assert results(first) == results(second)
    callers = [each.callers for each in results(first)]
    assert (callers[:3], callers[4:]) == ([3] * 3, [2] * 6)
    assert not any(each.unmatched for each in results(first))


def test_a_late_member_gets_what_the_others_got_and_shifts_nothing() -> None:
    loops = three()
    swarm = planned_swarm(loops, patience_s=math.inf, late=[2])
    swarm[0].run_to_step(43)
    swarm[2].resume()
    run_to_end(swarm)
    assert results(loops[0]) == results(loops[1])
    assert means(loops[0]) == means(loops[2]) == [1.5] * 4 + [3.0] * 6
    assert [each.is_repeated for each in results(loops[2])] == [True] * 4 + [False] * 6


@pytest.mark.parametrize("is_saved", [True, False])
def test_a_member_that_repeats_calls_alone_has_its_own_results_or_none(is_saved: bool) -> None:
    loops = three()
    swarm = planned_swarm(loops, cycle_s=0.25)
    swarm[0].run_to_step(37)
    for loop in loops if is_saved else ():
        loop.save()
    swarm.stop(*range(3))
    loops[0].results.clear()
    swarm[0].resume()
    swarm[0].run_to_step(31)
    expected = [(3.0, 1.0 + epoch) if is_saved else () for epoch in range(3)]
    assert [each.values for each in results(loops[0])] == [pytest.approx(row) for row in expected]
    assert {each.callers for each in results(loops[0])} == {3 * is_saved}


def test_a_member_that_skips_still_makes_the_call_in_which_the_others_wait() -> None:
    loops = three()
    usual = loops[2].calls
    loops[2].calls = lambda step: () if step == 40 else usual(step)
    loops[2].hangs_at = 40
    swarm = planned_swarm(loops, cycle_s=0.25)
    swarm[2].run_to_step(40)
    swarm.run(3)
    swarm.stop(2)
    loops[2].calls = usual
    loops[2].hangs_at = math.inf
    swarm[2].resume(skips=True)
    run_to_end(swarm)
    assert means(loops[0]) == means(loops[2]) == [3.0] * EPOCHS


@pytest.mark.slow
@pytest.mark.parametrize(("restarted", "repeated"), [(DECIDER, 0), (FOLLOWER, 3), (DECIDER, 8)])
def test_a_restart_that_repeats_a_part_of_an_epoch_shifts_nothing(
    restarted: int, repeated: int
) -> None:
    loops = three()
    loop = loops[restarted]
    swarm = planned_swarm(loops)
    swarm[restarted].run_to_step(38)
    swarm.stop(restarted)
    swarm.run(5)
    loop.calls = each_epoch((1.0, 2.0, 6.0)[restarted], first=repeated)
    loop.total = PLAN + repeated
    swarm[restarted].resume(steps=30 + repeated)
    run_to_end(swarm)
    expected = [pytest.approx((3.0, 1 + epoch)) for epoch in range(EPOCHS)]
    for each in loops:
        assert [result.values for result in results(each)] == expected


@pytest.mark.slow
def test_a_call_that_a_restart_repeats_returns_what_the_others_got() -> None:
    loops = three()
    swarm = planned_swarm(loops)
    swarm[2].run_to_step(33)
    swarm.stop(2)
    swarm[2].resume(steps=25)
    run_to_end(swarm)
    assert means(loops[0]) == means(loops[1]) == [3.0] * EPOCHS
    assert means(loops[2]) == [3.0] * (EPOCHS + 1)
    assert [step for step, each in loops[2].results if each.is_repeated] == [30]


CALL = ev.MeanCalled("loss", 1.0, (1.0,))


@pytest.mark.parametrize(
    ("step", "other"),
    [
        (50, at_step(50)),
        (PLAN, at_step(PLAN)),
        (50, at_step(50, ev.MeanCalled("other", 1.0, (2.0,)))),
        (50, at_step(50, ev.MeanCalled("loss", 1.0, (2.0, 3.0)))),
        (50, at_step(80, CALL)),
        (50, at_step(20, CALL)),
    ],
    ids=["no call", "no last call", "layout", "length", "later", "earlier"],
)
def test_calls_that_do_not_match_are_reported_and_do_not_hang(step: int, other: Calls) -> None:
    loops = [Loop(calls=at_step(step, CALL)), Loop(calls=other)]
    swarm = planned_swarm(loops, patience_s=math.inf)
    run_to_end(swarm, seconds=30)
    unmatched = () if step == PLAN else ("1",)  # A finished member need not call.
    assert results(loops[0]) == [
        MeanReturned((1.0,), 1, is_unanimous=True, unmatched=unmatched, other_callers=2)
    ]
    assert (steps_of(swarm), count_sums(swarm)) == ([PLAN, PLAN], 1)


@pytest.mark.slow
def test_an_extra_call_does_not_shift_the_later_calls() -> None:
    loops = three()
    usual = loops[0].calls
    loops[0].calls = lambda step: [*usual(step), *at_step(30, CALL)(step)]
    run_to_end(planned_swarm(loops, patience_s=math.inf), seconds=30)
    assert means(loops[0]) == [3.0] * 3 + [1.0] + [3.0] * 7
    assert means(loops[1]) == means(loops[2]) == [3.0] * EPOCHS


def test_a_member_that_waits_in_a_call_keeps_receiving_updates() -> None:
    swarm = planned_swarm([Loop(calls=at_step(50, CALL)), Loop(hangs_at=49)], patience_s=math.inf)
    swarm[1].run_to_step(45)
    swarm[1].step_s = 3.0
    swarm[0].run_to_step(50)
    before = swarm[0].status.updates
    swarm.run(10)
    assert swarm[0].awaited == {1}
    assert swarm[0].status.updates > before


def test_a_call_after_the_end_does_not_wait_for_a_member_that_has_missed_it() -> None:
    loops = [Loop(), Loop(), Loop(step_s=PATIENCE_S)]
    swarm = planned_swarm(loops, late=[2])
    swarm[0].run_to_step(50)
    swarm[2].resume()
    run_to_end(swarm)
    for number in range(3):
        swarm.post(number, CALL)
        swarm.run(1)
    assert [results(loop)[-1].callers for loop in loops] == [2, 2, 0]


def test_calls_after_the_end_still_match() -> None:
    """A trainer evaluates the final model, and then chooses its best checkpoint."""
    loops = [Loop(), Loop()]
    swarm = planned_swarm(loops)
    run_to_end(swarm)
    for number, value in enumerate((1.0, 3.0)):
        swarm.post(number, ev.MeanCalled("loss", 1.0, (value,)))
        swarm.run(1)
    assert means(loops[0]) == means(loops[1]) == [2.0]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_no_member_is_overtaken_while_the_delays_of_links_vary(seed: int) -> None:
    members = 3 + seed % 2
    loops = [Loop(plan=20, calls=lambda step: [CALL] * 3) for _ in range(members)]
    swarm = planned_swarm(loops, patience_s=math.inf)
    transmit = swarm.transmit
    arrivals = defaultdict[tuple[int, int], float](float)

    def delay_in_order(sender: int, receiver: int, data: bytes) -> None:
        draw = random.Random(f"{seed} {sender} {receiver} {int(swarm.now)}")
        due = swarm.now + draw.choice([0, 0, 0.02, 0.1, 0.4])
        arrivals[sender, receiver] = max(due, arrivals[sender, receiver] + 1e-6)
        transmit(sender, receiver, data, arrivals[sender, receiver] - swarm.now)

    swarm.transmit = delay_in_order
    run_to_end(swarm)
    assert [each.callers for loop in loops for each in results(loop)] == [members] * 60 * members
