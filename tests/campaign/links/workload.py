"""The campaign's task, and its runs without faults."""

from dataclasses import dataclass, replace
from functools import cache, partial

import torch
from torch import nn

from p2pnode.tasks.task import Task
from tests.campaign.links.plan import PARAMETERS, Workload
from tests.campaign.links.scaled_swarm import ROUND_S, ScaledSwarm
from tests.support.meetings import classes
from tests.support.members import Member

HIDDEN = 432  # 32,410 parameters, which almost fill two entries.
LAPTOP_CLASSES = 3
STRIDE = 15


@cache
def _digits(count: int = 10) -> Task:
    return classes(0, count - 1)


def _make_task(workload: Workload, number: int) -> Task:
    is_laptop = workload.has_laptop and number == workload.size - 1
    task = _digits(LAPTOP_CLASSES) if is_laptop else _digits()
    assert isinstance(task.train_data, tuple)
    inputs, labels = (each[number :: workload.size] for each in task.train_data)
    torch.manual_seed(workload.seed)  # Loading the digits draws random numbers, but only once.
    return replace(
        task,
        model=nn.Sequential(nn.Linear(64, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, 10)),
        train_data=(inputs, labels),
        optimizer=partial(torch.optim.SGD, lr=0.1),
    )


def make_swarm(workload: Workload, parameters: int) -> ScaledSwarm:
    """Return a swarm that learns digits, and stands for a model of this size."""
    make_task = partial(_make_task, workload)
    return ScaledSwarm(
        make_task, workload.size, parameters=parameters, seed=workload.seed, stride=STRIDE
    )


def accuracy(member: Member) -> float:
    """Return the accuracy of a member's shared model on the test images of all classes."""
    return member.score(_digits().test_data)


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """The state of a run without faults.

    Attributes:
        accuracy: That of the first member's shared model.
        received: The bytes that all members have received.
    """

    accuracy: float
    received: int


class Reference:
    """A run in which all members always train, on unlimited links. It advances on demand.

    The emulated size only decides when ledgers compact, which no member notices in such a run.
    """

    def __init__(self, workload: Workload) -> None:
        self._size = workload.size
        self._swarm = make_swarm(workload, PARAMETERS[0])
        self._swarm.start(*range(workload.size))
        self._readings: list[Reading] = []

    def after(self, work_s: float) -> Reading:
        """Return the state once the members' training times add up to this many seconds."""
        rounds = max(1, round(work_s / self._size / ROUND_S))
        swarm = self._swarm
        while len(self._readings) < rounds:
            swarm.run(ROUND_S)
            reading = Reading(accuracy=accuracy(swarm[0]), received=swarm.received.total())
            self._readings.append(reading)
        return self._readings[rounds - 1]


reference_of = cache(Reference)
