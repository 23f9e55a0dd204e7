"""What a slow member costs the others in loss: the runs of `python -m benchmarks links cost`."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from statistics import median_high

from torch import nn

from benchmarks.faults.scaled_swarm import ROUND_S, ScaledSwarm
from p2pnode.tasks.evaluation import evaluate_module
from p2pnode.tasks.images import fashion_mnist_images, image_task, inverse_time_decay
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Shard, Task
from tests.support.learning_swarm import CPU, Member

PARAMETERS = 80_000_000
MEMBERS = 4
ROUNDS = 60
HIDDEN = 41  # 32,605 parameters, which almost fill two entries.


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """How the first member, which has a fast link, has fared.

    Attributes:
        loss: The test loss of its shared model at the end.
        compression_ratio: The median over its rounds.
        slow_updates: The last member's updates that it has received.
    """

    loss: float
    compression_ratio: int
    slow_updates: float


def train(seed: int, *, members: int = MEMBERS, mbit_per_s: float = math.inf) -> Cost:
    """Train on a quarter of Fashion-MNIST per member. The fourth member has a link of this rate."""

    def make_task(number: int) -> Task:
        shard = Shard(number, MEMBERS, seed, None)
        task = image_task(fashion_mnist_images(), shard, rate=0.02, schedule=inverse_time_decay)
        model = nn.Sequential(nn.Linear(784, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, 10))
        return replace(task, model=model)

    swarm = ScaledSwarm(make_task, MEMBERS, parameters=PARAMETERS, seed=seed)
    if mbit_per_s < math.inf:
        swarm.set_link(MEMBERS - 1, mbit_per_s)
    swarm.start(*range(members))
    ratios = []
    for _ in range(ROUNDS):
        swarm.run(ROUND_S)
        ratios.append(swarm[0].status.compression_ratio)
    return Cost(
        loss=_test_loss(swarm[0]),
        compression_ratio=median_high(ratios),
        slow_updates=swarm.updates(MEMBERS - 1, at=0),
    )


def _test_loss(member: Member) -> float:
    task = member.task
    with member.model.host.holding(member.model.learner.shared_weights()):
        loss, _ = evaluate_module(task, task.model, Samples(task.test_data, CPU))
    return loss
