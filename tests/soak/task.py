"""The soak tests' task: classify points by their side of a line.

Each daemon has its own points, so no two models are equal.
"""

from functools import partial

import torch
from torch import nn

from p2pnode.tasks.task import Shard, Task

POINTS = 400
RATE = 0.05
MOMENTUM = 0.9


def make_task(shard: Shard) -> Task:
    """A model of 42 parameters that is learned in milliseconds."""
    test = _points(0)
    local_points = _points(1 + shard.index)
    return Task(
        model=nn.Sequential(nn.Linear(2, 8), nn.ReLU(), nn.Linear(8, 2)),
        train_data=local_points,
        test_data=test,
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.SGD, lr=RATE, momentum=MOMENTUM),
    )


def _points(seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    points = torch.randn(POINTS, 2, generator=torch.Generator().manual_seed(seed))
    return points, (points.sum(1) > 0).long()
