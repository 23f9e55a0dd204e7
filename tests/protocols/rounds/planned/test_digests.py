"""The end of an epoch is one call: members arrive, get all updates, and compare a digest."""

import math
from collections.abc import Callable
from functools import partial

import pytest

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.replication.messages import SignedBatches
from p2pnode.protocols.rounds.planned.mode import BURST_S, CALLS_PER_S_MAX, REPORTS_PER_S_MAX
from p2pnode.protocols.rounds.planned.progress import CALL_DIGEST_BYTES
from tests.support.planned_loops import POLL_S, Loop, count_sums, planned_swarm, run_to_end

STEP = 40
ARRIVAL = ev.DigestStated("model")
MEAN = ev.MeanCalled("loss", 1.0, (1.0,))


def stating(model: bytes) -> Callable[[int], list[ev.DigestStated]]:
    digest = ev.DigestStated("model", model.ljust(CALL_DIGEST_BYTES))
    return lambda step: [ARRIVAL, digest] if step == STEP else []


def answers(loop: Loop) -> list[tuple[bool, int, bool]]:
    return [(each.is_open, each.callers, each.is_unanimous) for _, each in loop.results]


@pytest.mark.parametrize("last", [b"same", b"other"])
def test_all_members_learn_whether_their_digests_are_equal(last: bytes) -> None:
    loops = [Loop(calls=stating(model)) for model in (b"same", b"same", last)]
    run_to_end(planned_swarm(loops, patience_s=math.inf))
    for loop in loops:
        assert answers(loop) == [(True, 3, False), (False, 3, last == b"same")]


def test_a_member_is_asked_for_its_digest_once_it_has_all_updates() -> None:
    def arrive(loop: Loop, step: int) -> list[ev.DigestStated]:
        loop.has_finished = step == STEP  # A script that waits publishes nothing.
        return [ARRIVAL] * (step == STEP)

    loops = [Loop(hangs_at=STEP) for _ in range(3)]
    for loop in loops:
        loop.calls = partial(arrive, loop)
    swarm = planned_swarm(loops, patience_s=math.inf)
    swarm.delay_s = lambda receiver, data: 2.0 * (receiver == 0 and data[1] == SignedBatches.TYPE)
    swarm.run_until(lambda: loops[0].results, step_s=POLL_S)
    assert loops[0].status.entries == sum(loop.status.own_steps for loop in loops)


def test_a_member_that_fails_while_it_loads_the_model_is_left_out_alike() -> None:
    loops = [Loop(calls=stating(b"same")) for _ in range(2)]
    loops.append(Loop(calls=lambda step: [ARRIVAL] * (step == STEP), hangs_at=STEP))
    swarm = planned_swarm(loops, min_members=2)
    swarm.run_until(lambda: loops[2].results, step_s=POLL_S)
    swarm.stop(2)
    run_to_end(swarm)
    assert answers(loops[0])[-1] == answers(loops[1])[-1] == (False, 2, True)
    assert count_sums(swarm) == 1


@pytest.mark.parametrize("last", range(3))
def test_the_last_caller_does_not_wait(last: int) -> None:
    loops = [Loop(hangs_at=STEP) for _ in range(3)]
    swarm = planned_swarm(loops, patience_s=math.inf)
    swarm.run(20)
    for number in sorted(range(3), key=lambda number: number == last):
        swarm.run(1)
        swarm.post(number, MEAN)
    swarm.run(swarm.latency_s / 2)
    assert [len(loop.results) for loop in loops] == [number == last for number in range(3)]
    swarm.run(swarm.latency_s)
    assert loops[0].results == loops[1].results == loops[2].results


@pytest.mark.slow
def test_calls_have_a_rate_limit_of_their_own() -> None:
    members, seconds = 5, 4
    loops = [Loop(calls=lambda step: [MEAN] * 1000) for _ in range(members)]
    swarm = planned_swarm(loops, patience_s=math.inf)
    swarm.run_until(lambda: loops[0].results, step_s=POLL_S)
    swarm.run(seconds)
    records_per_s = members * len(loops[0].results) / (seconds + 2 * BURST_S)
    assert REPORTS_PER_S_MAX < records_per_s <= CALLS_PER_S_MAX
    assert not swarm.faults
