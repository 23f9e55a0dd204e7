"""Tasks that several tests of the simulator name as `tests.simulations.tasks:NAME`."""

import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

from p2pnode.tasks.task import Metric, Shard, Task

INPUTS = torch.randn(300, 8, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :3].argmax(1)
ERROR = "tests.simulations.tasks:error"
SCORE = "tests.simulations.tasks:score"


def normalised(shard: Shard) -> Task:
    """BatchNorm, dropout, AdamW, a schedule and clipped gradients."""
    model = nn.Sequential(
        nn.Linear(8, 16, bias=False),
        nn.BatchNorm1d(16),
        nn.ReLU(),
        nn.Dropout(0.2),
        nn.Linear(16, 3),
    )
    data = (INPUTS + shard.index, LABELS)
    adamw = lambda parameters: torch.optim.AdamW(parameters, 0.02)  # noqa: E731
    return Task(
        model,
        data,
        data,
        cross_entropy,
        adamw,
        clip_norm=1.0,
        schedule=lambda age: 1 / (1 + age / 50),
    )


def error(shard: Shard) -> Task:
    """Each node has its own input range, so that one node is clearly the worst."""
    inputs = torch.linspace(-3, 3, 300)[:, None]
    local_inputs = inputs[shard.index * 100 : shard.index * 100 + 100]
    metric = Metric(
        lambda outputs, targets: (outputs - targets).abs().mean(),
        "mean error",
        lower_is_better=True,
    )
    data = (local_inputs, local_inputs * 30), (inputs, inputs * 30)
    return Task(
        nn.Linear(1, 1),
        *data,
        mse_loss,
        lambda parameters: torch.optim.SGD(parameters, 0.001),
        metric=metric,
    )


def score(shard: Shard) -> Task:
    task = error(shard)
    task.metric = Metric(lambda outputs, targets: -(outputs - targets).abs().mean(), "score")
    return task
