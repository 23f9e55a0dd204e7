"""Three members keep a good model when they meet a laptop, or a member that forges checkpoints."""

import dataclasses
from collections.abc import Callable, Sequence

import numpy as np
import pytest
import torch

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import Adopt
from p2pnode.protocols.sparse.model import UNIT
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.simulations.environment.disk import SimulatedDisk, pack_ledger_checkpoint
from p2pnode.tasks.digits import digits
from p2pnode.tasks.task import Shard, Task
from tests.support.core import ledger_mode, log_of
from tests.support.meetings import LIMITS, classes
from tests.support.members import learning_swarm
from tests.support.swarm import Swarm

HONEST = (0, 1, 2)
OTHER = 3
FIRST_CLASS_BIAS = -10


def make_swarm(
    schedule: Callable[[int], float] | None = None,
    *,
    ledger_bytes_max: int = 1 << 14,
    other_schedule: Callable[[int], float] | None = None,
) -> Swarm:
    def make_task(number: int) -> Task:
        if number == OTHER:
            return dataclasses.replace(classes(0, 2), schedule=other_schedule)
        return dataclasses.replace(digits(Shard(number, 3, 0, None)), schedule=schedule)

    limits = dataclasses.replace(LIMITS, ledger_bytes_max=ledger_bytes_max)
    return learning_swarm(make_task, 4, limits=limits)


def pause(swarm: Swarm, *numbers: int, paused: bool = True) -> None:
    for number in numbers:
        swarm.post(number, ev.Pause(paused))
    swarm.run(2)


def forge(swarm: Swarm, *, bias: float, authors: Sequence[int], count: int) -> None:
    """Offer the swarm's sum with a bias toward one class, and with invented entries."""
    ledger = ledger_mode(swarm[0].core).ledger
    claims = [PrefixHash(log_of(each, 1 + int(swarm.now)), count, bytes(32)) for each in authors]
    values = swarm[0].model.learner.model.sums.values.to(torch.int32).numpy().copy()
    values[FIRST_CLASS_BIAS] += np.int32(bias / UNIT)
    vector = (*ledger.vector_at(ledger.counts()), *claims)
    data = pack_ledger_checkpoint(vector, values.tobytes())
    swarm[OTHER].disk = SimulatedDisk(ledger_checkpoint=data)
    swarm.start(OTHER)
    pause(swarm, OTHER)
    swarm.run(8)


@pytest.mark.quality
def test_laptop_that_was_left_running_yields_to_several_members() -> None:
    swarm = make_swarm()
    swarm.partition(HONEST, (OTHER,))
    swarm.start(*HONEST, OTHER)
    swarm.run_rounds(25)
    swarm.stop(1, 2)  # Their logs are compacted before the meeting.
    swarm.run_rounds(30)
    pause(swarm, 0)
    swarm.run_rounds(10, OTHER)
    pause(swarm, OTHER)
    assert len(ledger_mode(swarm[0].core).ledger.live) == 1
    assert swarm[OTHER].status.entries > 1.5 * swarm[0].status.entries
    accuracy = swarm[0].score()

    swarm.heal()
    swarm.settle()
    assert swarm[0].score() == swarm[OTHER].score(swarm[0].task.test_data) == accuracy


@pytest.mark.quality
def test_outage_does_not_hide_that_a_laptop_has_trained_apart() -> None:
    """Regression test: its author counted as active, so its updates were simply added."""
    swarm = make_swarm(ledger_bytes_max=LIMITS.ledger_bytes_max)
    swarm.start(0, 1, OTHER)
    swarm.run_rounds(3)
    swarm.partition((0, 1), (OTHER,))
    swarm.run(20)
    pause(swarm, 0, 1)
    swarm.stop(1)
    swarm.run_rounds(10, OTHER)
    pause(swarm, OTHER)
    ledger = swarm[0].status.ledger
    swarm.heal()
    swarm.run(20)
    assert swarm[0].status.ledger == ledger


@pytest.mark.quality
def test_paused_member_adopts_a_worse_checkpoint_and_serves_its_better_model() -> None:
    swarm = make_swarm()
    swarm.partition(HONEST, (OTHER,))
    swarm.start(0, 1, OTHER)
    swarm.run_rounds(8)
    swarm.stop(1)
    pause(swarm, 0)
    swarm.run_rounds(60, OTHER)
    accuracy = swarm[0].score()
    jobs = []

    def record(job: object) -> object:
        jobs.append(job)
        return job

    for member in swarm.members:
        member.change_job = record
    swarm.heal()
    swarm.run_until(lambda: swarm[0].status.adoptions)
    swarm.run_rounds(5, OTHER)
    assert swarm[0].score() == accuracy
    assert not swarm[0].status.distrusted
    assert [job.is_lossy for job in jobs if isinstance(job, Adopt)] == [True]

    pause(swarm, 0, paused=False)
    swarm.run_until(lambda: not (swarm[0].status.on_probation or swarm[0].status.keeps_model))
    assert swarm[0].score() > accuracy - 0.03


def meet_laptop(reason: ev.PauseReason) -> tuple[Swarm, float, list[float]]:
    """Return the swarm, and the first member's accuracy before and while the laptop trains."""
    swarm = make_swarm(other_schedule=lambda _: 4.0)  # At the same rate, it costs only six points.
    swarm.start(0, 1)
    swarm.run_rounds(20)
    for number in (0, 1):
        swarm.post(number, ev.Pause(True, reason))
    swarm.run(2)
    accuracy = swarm[0].score()
    swarm.start(OTHER)
    served = []
    for _ in range(60):
        swarm.run_rounds(1, OTHER)
        served.append(swarm[0].score())
    return swarm, accuracy, served


@pytest.mark.quality
def test_paused_member_serves_its_last_good_model_while_a_laptop_trains_on() -> None:
    swarm, accuracy, served = meet_laptop(ev.PauseReason.USER)
    assert min(served) > accuracy - 0.05
    assert swarm[0].status.keeps_model
    assert swarm[OTHER].score(swarm[0].task.test_data) < accuracy - 0.1


@pytest.mark.quality
def test_member_that_must_follow_the_sum_keeps_no_model() -> None:
    swarm, accuracy, served = meet_laptop(ev.PauseReason.WAITING)
    assert served[-1] < accuracy - 0.1
    assert not swarm[0].status.keeps_model


@pytest.mark.quality
def test_slightly_worse_checkpoints_do_not_add_up() -> None:
    swarm = make_swarm()
    swarm.start(*HONEST)
    swarm.run_rounds(15)
    pause(swarm, *HONEST)
    accuracy = swarm[0].score()
    for _ in range(60):
        forge(swarm, bias=0.4, authors=(OTHER,), count=10_000)
    assert swarm[0].status.adoptions > 2
    assert min(swarm[number].score() for number in HONEST) > accuracy - 0.12


@pytest.mark.quality
@pytest.mark.parametrize("authors", [HONEST, (7, 8, 9)])
def test_forged_counts_do_not_move_the_schedule(authors: Sequence[int]) -> None:
    ages = []

    def schedule(age: int) -> float:
        ages.append(age)
        return 1.0

    swarm = make_swarm(schedule)
    swarm.start(*HONEST)
    swarm.run_rounds(10)
    forge(swarm, bias=0.0, authors=authors, count=1 << 30)
    swarm.run_rounds(3)
    assert all(swarm[number].status.entries > 1 << 30 for number in HONEST)
    assert max(ages) < len(ages)


@pytest.mark.quality
def test_member_that_was_away_returns_to_the_swarms_schedule() -> None:
    ages = []

    def schedule(age: int) -> float:
        ages.append(age)
        return 1.0

    swarm = make_swarm(schedule)
    swarm.start(*HONEST)
    swarm.run_rounds(5)
    pause(swarm, 0)
    swarm.partition((0,), (1, 2))
    swarm.run_rounds(40, 1)
    for number in (1, 2):  # After a restart, no entry continues their logs.
        swarm.post(number, ev.SaveRequested())
        swarm.run_rounds(2, number)
        steps = swarm[number].model.local.steps
        swarm.stop(number)
        swarm.start(number)
        swarm[number].model.local.steps = steps  # As from a training checkpoint.
    swarm.heal()
    swarm.run_until(lambda: swarm[0].status.adoptions)
    swarm.run_rounds(3, 1)
    pause(swarm, 1, 2)
    furthest = max(ages)
    pause(swarm, 0, paused=False)
    assert ages[-1] > 0.8 * furthest
