"""A task that is learned in milliseconds: classify points by their side of a line.

It is for tests of everything except learning itself.
"""

import dataclasses
import random
import time

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import Dataset

from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.tasks.task import Shard, Task


def make_task(shard: Shard) -> Task:
    """Give even-numbered nodes one class and odd-numbered nodes the other.

    A node that trains alone therefore predicts the same class for every input.
    """
    return _task(shard, width=8)


def make_wide_task(shard: Shard) -> Task:
    """Make the task with a model of another schema."""
    return _task(shard, width=9)


def make_failing_task(shard: Shard) -> Task:
    """Make a task that passes the startup checks, but never completes a cycle of 20 steps."""
    left = iter(range(10))

    def loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        if torch.is_grad_enabled() and next(left, None) is None:
            raise RuntimeError("never")
        return nn.functional.cross_entropy(outputs, targets)

    task = make_task(shard)
    task.loss = loss
    return task


def _task(shard: Shard, width: int, rate: float = 0.05) -> Task:
    points = torch.randn(800, 2, generator=torch.Generator().manual_seed(0))
    labels = (points.sum(1) > 0).long()
    is_local = (
        labels[:600] == shard.index % 2 if shard.count > 1 else torch.ones(600, dtype=torch.bool)
    )
    return Task(
        model=nn.Sequential(nn.Linear(2, width), nn.ReLU(), nn.Linear(width, 2)),
        train_data=(points[:600][is_local], labels[:600][is_local]),
        test_data=(points[600:], labels[600:]),
        loss=nn.functional.cross_entropy,
        optimizer=lambda parameters: torch.optim.SGD(parameters, rate),
        scalars=ScalarsConfig(lr=rate, epsilon=1e-3, scale=4.0),
    )


def make_slow_task(shard: Shard) -> Task:
    """Make a task whose steps take half a second, like those of a large model."""

    def loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        if torch.is_grad_enabled():
            time.sleep(0.5)
        return nn.functional.cross_entropy(outputs, targets)

    task = make_task(shard)
    task.loss = loss
    return task


def make_large_task(shard: Shard) -> Task:
    """Make a task with a 400 kB model, which takes two chunks."""
    return _task(shard, width=20_000, rate=1e-5)


def make_task_with_large_tensor(shard: Shard) -> Task:
    """Make a task with a tensor of 67,600 elements, which is more than one block on a CPU."""
    task = _task(shard, width=260)
    task.model = nn.Sequential(
        nn.Linear(2, 260), nn.ReLU(), nn.Linear(260, 260), nn.ReLU(), nn.Linear(260, 2)
    )
    return task


def _data(shard: Shard) -> tuple[torch.Tensor, torch.Tensor]:
    inputs = torch.from_numpy(np.random.default_rng(5).normal(size=(45, 6))).float()
    return inputs, (inputs.sum(1) > 0).long() + (inputs[:, 0] > 1).long()


def _stateful_task(shard: Shard, optimizer: object, **more: object) -> Task:
    model = nn.Sequential(
        nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Tanh(), nn.Linear(8, 3)
    )
    data = _data(shard)
    return Task(model, data, data, cross_entropy, optimizer, batch_size=8, **more)  # type: ignore[arg-type]


def sgd(shard: Shard) -> Task:
    config = ScalarsConfig(lr=0.05, epsilon=1e-3, scale=4.0)
    return _stateful_task(
        shard, lambda p: torch.optim.SGD(p, 0.1, momentum=0.9, nesterov=True), scalars=config
    )


def slower_sgd(shard: Shard) -> Task:
    return _stateful_task(shard, lambda p: torch.optim.SGD(p, 0.01, momentum=0.9, nesterov=True))


def adam(shard: Shard) -> Task:
    return _stateful_task(shard, lambda p: torch.optim.Adam(p, 0.01, amsgrad=True))


def adam_with_other_betas(shard: Shard) -> Task:
    return _stateful_task(
        shard, lambda p: torch.optim.Adam(p, 0.01, betas=(0.5, 0.9), amsgrad=True)
    )


def adamw(shard: Shard) -> Task:
    def grouped(parameters: object) -> torch.optim.Optimizer:
        first, *rest = list(parameters)  # type: ignore[call-overload]
        return torch.optim.AdamW(
            [{"params": [first], "lr": 0.05}, {"params": rest}], 0.01, betas=(0.8, 0.99)
        )

    return _stateful_task(shard, grouped)


def lbfgs(shard: Shard) -> Task:
    return _stateful_task(shard, lambda p: torch.optim.LBFGS(p, 0.1, max_iter=3, history_size=4))


def bfloat(shard: Shard) -> Task:
    """Half precision, with frozen and tied parameters."""
    model = nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, 3)).bfloat16()
    model[1].weight = model[0].weight
    model[2].bias.requires_grad_(False)
    inputs, targets = _data(shard)
    data = (inputs.bfloat16(), targets)
    return Task(model, data, data, cross_entropy, lambda p: torch.optim.Adam(p, 0.01), batch_size=8)


class _Noisy(Dataset[tuple[torch.Tensor, torch.Tensor]]):
    """Draws from every random number generator on each access."""

    def __init__(self, shard: Shard) -> None:
        self._inputs, _ = _data(shard)
        self._rng = shard.rng

    def __len__(self) -> int:
        return len(self._inputs)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        noise = (
            self._rng.normal() + np.random.normal() + random.gauss(0, 1) + float(torch.randn(()))
        )
        return self._inputs[index], self._inputs[index].sum()[None] + 0.1 * noise


def augmented(shard: Shard) -> Task:
    inputs, _ = _data(shard)
    test = (inputs, inputs.sum(1)[:, None])
    return Task(
        nn.Linear(6, 1),
        _Noisy(shard),
        test,
        mse_loss,
        lambda p: torch.optim.SGD(p, 0.05, momentum=0.5),
        batch_size=16,
    )


class _Secretive(torch.optim.SGD):
    """Keeps something that is neither a tensor nor a plain value."""

    def step(self, closure: object = None) -> object:  # type: ignore[override]
        for group in self.param_groups:
            for parameter in group["params"]:
                self.state[parameter]["secret"] = object()
        return super().step(closure)  # type: ignore[arg-type]


def secretive(shard: Shard) -> Task:
    return _stateful_task(shard, lambda p: _Secretive(p, 0.1, momentum=0.9))


def a_task(**changes: object) -> Task:
    inputs = torch.randn(12, 4)
    targets = torch.arange(12) % 3
    fields = {
        "model": nn.Linear(4, 3),
        "train_data": (inputs, targets),
        "test_data": (inputs, targets),
        "loss": cross_entropy,
        "optimizer": lambda parameters: torch.optim.SGD(parameters, 0.1),
    }
    return Task(**{**fields, **changes})  # type: ignore[arg-type]


def adam_task(shard: Shard) -> Task:
    """Return a task whose optimizer moves all parameters about equally."""
    return dataclasses.replace(
        make_task(shard), optimizer=lambda parameters: torch.optim.Adam(parameters, 0.01)
    )


def local_head_task(shard: Shard) -> Task:
    return dataclasses.replace(adam_task(shard), share=["0.weight", "0.bias"])
