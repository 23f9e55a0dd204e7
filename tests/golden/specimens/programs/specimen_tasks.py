"""The tasks of the specimens. Stored runs depend on these models and data, so only add to them."""

import time
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode import SampleBuffer, ScalarsConfig, Shard, Task

LEARNING_RATE = 0.05
TRAINING_POINTS = 600
BUFFER_CAPACITY = 100
PAUSE_S = 0.02  # Per batch. Keeps the ledgers short, and so the specimens small.


def make_model() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))


def make_points() -> tuple[Tensor, Tensor]:
    """Return 800 points, and the side of a plane on which each lies."""
    points = torch.randn(800, 4, generator=torch.Generator().manual_seed(0))
    return points, (points.sum(1) > 0).long()


def slow_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    time.sleep(PAUSE_S)
    return cross_entropy(outputs, targets)


def plain(shard: Shard) -> Task:
    """Return a task that works in all four modes."""
    points, labels = make_points()
    local = slice(shard.index, TRAINING_POINTS, shard.count)
    return Task(
        model=make_model(),
        train_data=(points[local], labels[local]),
        test_data=(points[TRAINING_POINTS:], labels[TRAINING_POINTS:]),
        loss=slow_loss,
        optimizer=partial(torch.optim.SGD, lr=LEARNING_RATE, momentum=0.5),
        scalars=ScalarsConfig(lr=LEARNING_RATE, epsilon=1e-3, scale=4.0),
    )


def timid(shard: Shard) -> Task:
    """Return a task that learns so slowly that a refit of its last layer always gains."""
    return replace(plain(shard), optimizer=partial(torch.optim.SGD, lr=LEARNING_RATE / 100))


def private(shard: Shard) -> Task:
    """Return a task whose privacy budget outlasts the specimen's run."""
    budget = p2pnode.Private(epsilon=8, steps=20_000)
    return replace(plain(shard), loss=cross_entropy, private=budget)


def adapted(shard: Shard) -> Task:
    """Return a task that adapts the last layer of a frozen model."""
    adapter = p2pnode.SubspaceAdapter(["2"], rank=4)
    return replace(plain(shard), scalars=None, adapter=adapter)


def buffered(shard: Shard) -> Task:
    """Return the task of a device, whose application adds the samples."""
    samples = SampleBuffer(inputs=[0.0] * 4, target=0, capacity=BUFFER_CAPACITY)
    optimizer = partial(torch.optim.SGD, lr=LEARNING_RATE)
    return Task(make_model(), samples.train, samples.test, cross_entropy, optimizer)
