"""Members with real learners aggregate, whoever fails or lies. The threshold is lowered."""

import itertools
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import torch

from p2pnode.protocols.aggregation.election import STALL_S
from p2pnode.protocols.aggregation.messages import Part, Poll, SignedPoll, Stage, sign_poll
from p2pnode.protocols.aggregation.totals import Totals
from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.quantization import quantize
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.core import identity, ledger_mode, log_of
from tests.support.meetings import regression
from tests.support.members import learning_swarm
from tests.support.swarm import Swarm

pytestmark = pytest.mark.slow

MEMBERS_MIN = 4
SIZE = 8
LIMITS = replace(LAPTOP, aggregation_members_min=MEMBERS_MIN, active_view_max=3)
SAMPLES = 4000
TAKEOVER_S = 15.0


def new_swarm(size: int = SIZE) -> Swarm:
    swarm = learning_swarm(
        partial(regression, size=size), size, limits=LIMITS, samples=SAMPLES // size
    )
    swarm.poll_s = 0.1
    return swarm


def aggregator_of(swarm: Swarm, numbers: Iterable[int] = ()) -> int | None:
    """Return the member that all of these follow, once it counts exactly them."""
    statuses = [status.aggregation for status in swarm.statuses(numbers)]
    seen = {(each.aggregator, each.members) if each else ("", 0) for each in statuses}
    (aggregator, members), *others = seen
    if others or not aggregator or members != len(statuses):
        return None
    return swarm.numbers[peer_from_text(aggregator)]


def await_aggregator(swarm: Swarm, numbers: Iterable[int] = (), seconds: float = 60.0) -> int:
    swarm.run_until(lambda: aggregator_of(swarm, numbers) is not None, seconds)
    aggregator = aggregator_of(swarm, numbers)
    assert aggregator is not None
    return aggregator


def publishers(swarm: Swarm, seconds: float = 5.0, at: int = 0) -> set[int]:
    """Run, and return the members whose entries have reached one member meanwhile."""
    before = [swarm.entries(node.number, at=at) for node in swarm.members]
    swarm.run(seconds)
    return {author for author, count in enumerate(before) if swarm.entries(author, at=at) > count}


def rounds_in(swarm: Swarm, seconds: float) -> list[int]:
    """Run, and return how many updates each member has made meanwhile."""
    before = [node.rounds for node in swarm.members]
    swarm.run(seconds)
    return [node.rounds - count for node, count in zip(swarm.members, before, strict=True)]


def rest(swarm: Swarm) -> None:
    """Let all members train a little, and then be satisfied."""
    swarm.run(5)
    for number in range(SIZE):
        swarm.post(number, ev.Pause(True, ev.PauseReason.IDLE))
    swarm.run(15)


def faults(swarm: Swarm) -> list[fx.Report]:
    return [each for node in swarm.members for each in node.reported(fx.ReportKind.PEER_FAULT)]


def false_poll(swarm: Swarm, author: int, number: int, *, unsatisfied: int = SIZE) -> SignedPoll:
    """Return a poll that outranks any honest one, if its author has the largest id."""
    totals = Totals(
        members=SIZE, contributors=SIZE, unsatisfied=unsatisfied, samples=SAMPLES
    ).pack()
    poll = Poll(log_of(author, 1 << 40), number, Stage.SUM, False, 1000, 1, totals)
    scope = ledger_mode(swarm[0].core)._context.scope
    return sign_poll(identity(author), scope, poll, 0.5)


def neighbors(swarm: Swarm, number: int) -> list[int]:
    return [swarm.numbers[peer] for peer in ledger_mode(swarm[number].core).replicator.peer_states]


@pytest.fixture
def swarm() -> Swarm:
    swarm = new_swarm()
    swarm.start(*range(SIZE))
    await_aggregator(swarm)
    return swarm


def test_only_the_aggregator_publishes_and_all_learn_one_model(swarm: Swarm) -> None:
    assert publishers(swarm, 20.0) == {aggregator_of(swarm)}
    assert {status.participants for status in swarm.statuses()} == {SIZE}
    swarm.settle()
    assert swarm[0].score() < 0.1
    assert not faults(swarm)


def test_it_begins_and_ends_with_the_number_of_members() -> None:
    swarm = new_swarm()
    swarm.start(0, 1)
    swarm.run_until(lambda: swarm[0].status.aggregation is None and swarm[0].status.authors == 2)
    assert publishers(swarm) == {0, 1}

    swarm.start(*range(2, SIZE))
    aggregator = await_aggregator(swarm)
    swarm.run(2)
    assert publishers(swarm) == {aggregator}

    swarm.stop(*range(2, SIZE))
    swarm.run_until(lambda: not any(status.aggregation for status in swarm.statuses()), 60)
    swarm.run(2)
    assert publishers(swarm) == {0, 1}
    swarm.settle()
    assert swarm[0].score() < 0.1


@pytest.mark.parametrize("is_silent", [False, True], ids=["crash", "freeze"])
def test_another_member_replaces_a_dead_aggregator(swarm: Swarm, is_silent: bool) -> None:
    dead = await_aggregator(swarm)
    (swarm.frozen.add if is_silent else swarm.stop)(dead)
    successor = await_aggregator(swarm, seconds=TAKEOVER_S)
    assert publishers(swarm, at=successor) == {successor}


def test_each_side_of_a_partition_goes_on_and_they_meet_again(swarm: Swarm) -> None:
    sides = range(MEMBERS_MIN), range(MEMBERS_MIN, SIZE)
    swarm.partition(*sides)
    for side in sides:
        aggregator = await_aggregator(swarm, side)
        swarm.run(2)
        assert publishers(swarm, at=side[0]) == {aggregator}
    swarm.heal()
    await_aggregator(swarm)
    swarm.run(20)
    swarm.settle()
    assert swarm[0].score() < 0.03
    assert not faults(swarm)


def test_members_with_a_limit_on_traffic_leave_the_role_to_the_one_without() -> None:
    swarm = new_swarm()
    swarm.start(*range(SIZE))
    strong = min(range(SIZE), key=log_of)  # It would lose a tie.
    for number in set(range(SIZE)) - {strong}:
        swarm.post(number, ev.BandwidthAllowed(1e5))
    assert await_aggregator(swarm) == strong


def test_a_busy_member_does_not_hold_up_those_behind_it() -> None:
    swarm = new_swarm()
    for number, node in enumerate(swarm.members):  # A line.
        node.options["neighbors"] = [each for each in (number - 1, number + 1) if 0 <= each < SIZE]
        node.boot()
        node.post(ev.Tick())
    aggregator = await_aggregator(swarm)
    busy = aggregator + (1 if aggregator < SIZE / 2 else -1)
    swarm[busy].jobs._pace = lambda steps: 1000.0
    swarm.run(5)
    rounds = rounds_in(swarm, 20.0)
    assert rounds.pop(busy) == 0
    assert min(rounds) >= 15
    assert aggregator_of(swarm) == aggregator


def test_a_resting_swarm_is_silent_until_one_member_needs_it(swarm: Swarm) -> None:
    rest(swarm)
    assert publishers(swarm, 30.0) == set()

    swarm.post(3, ev.Pause(False))
    assert min(rounds_in(swarm, 10.0)) >= 10
    swarm.post(3, ev.Pause(True, ev.PauseReason.IDLE))
    swarm.run(15)
    assert publishers(swarm, 30.0) == set()


def test_a_member_that_returns_from_training_alone_wakes_a_resting_swarm(swarm: Swarm) -> None:
    rest(swarm)
    swarm.partition([0], range(1, SIZE))
    swarm.post(0, ev.Pause(False))
    swarm.run_until(lambda: swarm[0].status.aggregation is None)
    swarm.heal()
    await_aggregator(swarm)
    swarm.run(10)  # Their histories are reconciled, which may change the aggregator.
    assert min(rounds_in(swarm, 10.0)) >= 10


def lie(swarm: Swarm, every_s: float, *, unsatisfied: int = SIZE) -> int:
    """Have a member claim the role from now on, and publish nothing. Return that member."""
    liar = max(range(SIZE), key=log_of)
    swarm.post(liar, ev.Pause(True, ev.PauseReason.WAITING))
    swarm.run(5)
    swarm.drops = lambda sender, data: sender == liar and data[1] in (SignedPoll.TYPE, Part.TYPE)
    numbers = itertools.count(1)

    def claim() -> None:
        poll = false_poll(swarm, liar, next(numbers), unsatisfied=unsatisfied)
        for neighbor in neighbors(swarm, liar):
            swarm.inject(liar, neighbor, replace(poll, wait_ms=round(500 * every_s)))

    swarm.every(every_s, claim)
    return liar


@pytest.mark.parametrize("is_resting", [False, True], ids=["all train", "most rest"])
def test_a_claim_without_updates_stops_learning_only_briefly(
    swarm: Swarm, is_resting: bool
) -> None:
    if is_resting:
        rest(swarm)
    liar = lie(swarm, 1.0, unsatisfied=0)
    swarm.run(3)
    swarm.post(min(range(SIZE), key=log_of), ev.Pause(False))
    assert publishers(swarm) == set()
    swarm.run(STALL_S + TAKEOVER_S)
    (aggregator,) = publishers(swarm)
    assert aggregator != liar
    assert swarm[aggregator].status.aggregation.contributors == SIZE - 1
    assert not faults(swarm)


def test_nobody_is_blamed_for_relaying_a_flood_of_polls(swarm: Swarm) -> None:
    lie(swarm, 1.5 / LIMITS.frames_per_s_max)
    swarm.run(10)
    assert not faults(swarm)


def test_an_aggregator_keeps_its_role_while_all_members_are_busy(swarm: Swarm) -> None:
    aggregator = await_aggregator(swarm)
    swarm.run(2)
    for node in swarm.members:
        node.jobs._pace = lambda steps: 3 * STALL_S
    swarm.run(2 * STALL_S)
    assert aggregator_of(swarm) == aggregator


def test_a_sum_is_scaled_down_if_more_members_contribute_than_were_counted(swarm: Swarm) -> None:
    aggregator = await_aggregator(swarm)
    swarm.run(10)

    def move() -> float:
        """Return the largest change of the shared model in one of the next rounds."""
        model = swarm[aggregator].model.learner.model
        models = []
        for _ in range(10):
            models.append(model.shared_parameters().clone())
            swarm.run(0.2)
        return float(torch.stack(models).diff(dim=0).norm(dim=1).max())

    usual = move()
    role = ledger_mode(swarm[aggregator].core).aggregation._aggregator
    swarm.run_until(lambda: not ledger_mode(swarm[aggregator].core).aggregation._convergecast.wave)
    role.totals = replace(role.totals, contributors=1, samples=SAMPLES / SIZE)
    assert move() < 2 * usual


@pytest.mark.parametrize("kind", ["forged poll", "part beyond the model", "invalid entry"])
def test_only_the_sender_of_a_bad_message_is_blamed(swarm: Swarm, kind: str) -> None:
    messages: dict[str, Any] = {
        "forged poll": replace(false_poll(swarm, 1, 1), signature=bytes(64)),
        "part beyond the model": Part(bytes(8), 1 << 30, (b"",), b""),
        "invalid entry": Part(bytes(8), 0, (b"\xff" * 9,), b""),
    }
    victim = next(number for number in neighbors(swarm, 0) if number != 1)
    swarm.inject(0, victim, messages[kind])
    swarm.run(1)
    assert [report.peer for report in faults(swarm)] == [identity(0).peer]
    assert publishers(swarm, at=victim)


def test_a_flood_of_parts_counts_as_little_more_than_one(swarm: Swarm) -> None:
    await_aggregator(swarm)
    swarm.run(2)
    convergecast = ledger_mode(swarm[0].core).aggregation._convergecast
    code = swarm[0].model.learner.model.code
    blocks = quantize(code, torch.ones(code.parameters), factor=1e30).numpy()
    entry = code.pack(code.entries(UpdateHeader(), blocks, [])[: code.entry_bytes])
    convergecast.carry.clear()
    for _ in range(100):
        convergecast.on_part(identity(min(neighbors(swarm, 0))).peer, Part(b"", 0, (entry,), b""))
    assert 0 < convergecast.carry._values.max() <= 4 * code.slices * code.value_max


def test_a_member_cannot_impose_it_on_a_small_swarm() -> None:
    swarm = new_swarm(2)
    swarm.start(0, 1)
    swarm.run(5)
    swarm.inject(1, 0, false_poll(swarm, 1, 1))
    swarm.run(0.1)
    assert swarm[0].status.aggregation is None
    assert publishers(swarm) == {0, 1}
