"""An MLP on Fashion-MNIST at half its resolution."""

from __future__ import annotations

import time
from functools import cache

import torch
from torch import Tensor, nn

from benchmarks.common.data import Pairs, fashion_mnist

PIXELS = 196
LEARNING_RATE = 1e-3
FOREIGN_SHARE = 0.02  # Of each class, for each member that does not own it.


@cache
def images() -> tuple[Pairs, Pairs]:
    """Return the training data and the held-out data."""
    source = fashion_mnist()
    training, held_out = (
        (nn.functional.avg_pool2d(inputs, 2).flatten(1), labels)
        for inputs, labels in (source.training, source.held_out)
    )
    return training, held_out


def skewed_part(number: int, members: int) -> Pairs:
    """Return nearly all samples of a member's own classes, and a few of each other class."""
    inputs, labels = images()[0]
    draws = torch.rand(len(labels), generator=torch.Generator().manual_seed(0))
    shifts = sum(draws < FOREIGN_SHARE * other for other in range(1, members))
    is_own = (labels + shifts) % members == number
    return inputs[is_own], labels[is_own]


def make_model() -> nn.Module:
    return nn.Sequential(nn.Linear(PIXELS, 64), nn.ReLU(), nn.Linear(64, 10))


def slow_loss(outputs: Tensor, labels: Tensor, *, step_s: float) -> Tensor:
    """Return the cross-entropy, as late as a slow machine would."""
    if torch.is_grad_enabled():
        time.sleep(step_s)
    return nn.functional.cross_entropy(outputs, labels)


@torch.no_grad()
def accuracy(weights: dict[str, Tensor]) -> float:
    """Return the percentage of all held-out samples that these weights classify correctly."""
    inputs, labels = images()[1]
    outputs = torch.func.functional_call(make_model().eval(), weights, (inputs,))
    return round(100 * float((outputs.argmax(1) == labels).float().mean()), 1)
