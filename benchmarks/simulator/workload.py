"""The work of all systems in `rivals`: the `digits` task with plain cross-entropy.

All nodes of a run start from the same weights. Shards are IID, so that batches have the same size
in every system. With 100 nodes, a batch is a whole shard of 14 or 15 images.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import cast

import torch
from torch import Tensor

from p2pnode.tasks.balanced import without_balancing
from p2pnode.tasks.digits import digits
from p2pnode.tasks.task import Shard, Task

LOCAL_STEPS = 10  # Per round, as sparse mode chooses for 100 nodes.

Pair = tuple[Tensor, Tensor]


def make_task(shard: Shard) -> Task:
    """Return the task of one shard."""
    return without_balancing(digits(shard))


@cache
def node_task(index: int, nodes: int, seed: int) -> Task:
    """Return the task of a rival's node, with the shard that our simulator gives that node."""
    torch.default_generator.manual_seed(seed)
    return make_task(Shard(index, nodes, seed))


def round_batches(task: Task) -> Iterator[Pair]:
    """Yield the batches of one round, without the overhead of a `DataLoader`."""
    inputs, labels = cast(Pair, task.train_data)
    for _ in range(LOCAL_STEPS):
        chosen = torch.randperm(len(labels))[: task.batch_size]
        yield inputs[chosen], labels[chosen]


@torch.no_grad()
def accuracy(task: Task) -> float:
    """Return the accuracy of the task's model on the test data."""
    inputs, labels = cast(Pair, task.test_data)
    return float((task.model(inputs).argmax(dim=1) == labels).float().mean())
