"""The digits task with models of realistic sizes, for benchmarks of the ledger's limits."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import nn

from p2pnode import Shard, Task
from p2pnode.tasks.digits import digits

BATCH_SIZE = 4  # Small, because the benchmarks measure the node and not the steps.


def large(shard: Shard) -> Task:
    """Make a task with 20 million parameters, and Adam."""
    return replace(
        digits(shard),
        model=_perceptron(width=4430),
        batch_size=BATCH_SIZE,
        optimizer=lambda parameters: torch.optim.Adam(parameters, 1e-4, fused=True),
    )


def adapter(shard: Shard) -> Task:
    """Make a task the size of a LoRA of SmolLM2-135M: 2.4 million parameters, and frozen ones."""
    model = _perceptron(width=1536)
    model.frozen = nn.Parameter(torch.zeros(2_500_000), requires_grad=False)
    return replace(
        digits(shard),
        model=model,
        batch_size=BATCH_SIZE,
        optimizer=lambda parameters: torch.optim.SGD(parameters, 0.01),
    )


def _perceptron(width: int) -> nn.Module:
    return nn.Sequential(
        nn.Linear(64, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 10)
    )
