"""Example of a task (a model, data and a loss): classifies the points of two spirals.

`p2pnode run --task examples/extensions/spirals.py:spirals` runs it from here. To make it a
built-in task:

1. Copy this file to `p2pnode/tasks/spirals.py`.
2. Add it to `BUILT_IN` in `p2pnode/tasks/loading.py`:

    "spirals": "p2pnode.tasks.spirals:spirals",

3. Run its contract test: `python -m pytest tests/p2pnode/tasks/test_contract.py -k spirals`
4. Let four nodes learn it: `p2pnode demo --task spirals`
"""

from __future__ import annotations

import math

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pnode.tasks.task import Shard, Task

TRAIN_SAMPLES = 2000
TEST_SAMPLES = 500


def spirals(shard: Shard) -> Task:
    """Return an MLP 2-64-64-2, this shard of the training points, and all test points."""
    # Every node must have the same points before they are divided.
    generator = torch.Generator().manual_seed(0)
    count = TRAIN_SAMPLES + TEST_SAMPLES
    labels = torch.randint(2, (count,), generator=generator)
    angle = 3 * math.pi * torch.rand(count, generator=generator).sqrt()
    direction = angle + math.pi * labels
    points = torch.stack(
        [angle * direction.cos(), angle * direction.sin()], 1
    ) / 5 + 0.05 * torch.randn(count, 2, generator=generator)
    local = torch.from_numpy(shard.split(labels[:TRAIN_SAMPLES].numpy()))
    return Task(
        model=nn.Sequential(
            nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 2)
        ),
        train_data=(points[local], labels[local]),
        test_data=(points[TRAIN_SAMPLES:], labels[TRAIN_SAMPLES:]),
        loss=cross_entropy,
        optimizer=lambda parameters: torch.optim.Adam(parameters, lr=0.01),
    )
