"""An MLP on Fashion-MNIST at half its resolution, and signals for a member's whole machine."""

from __future__ import annotations

import time
from contextlib import suppress
from functools import cache

import psutil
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


def skewed_part(number: int, members: int, *, foreign_share: float = FOREIGN_SHARE) -> Pairs:
    """Return nearly all samples of a member's own classes, and a few of each other class."""
    inputs, labels = images()[0]
    draws = torch.rand(len(labels), generator=torch.Generator().manual_seed(0))
    shifts = sum(draws < foreign_share * other for other in range(1, members))
    is_own = (labels + shifts) % members == number
    return inputs[is_own], labels[is_own]


def make_model(*, has_norm: bool = False) -> nn.Module:
    norm = [nn.BatchNorm1d(64)] if has_norm else []
    return nn.Sequential(nn.Linear(PIXELS, 64), *norm, nn.ReLU(), nn.Linear(64, 10))


def slow_loss(outputs: Tensor, labels: Tensor, *, step_s: float) -> Tensor:
    """Return the cross-entropy, as late as a slow machine would."""
    if torch.is_grad_enabled():
        time.sleep(step_s)
    return nn.functional.cross_entropy(outputs, labels)


@torch.no_grad()
def accuracy(weights: dict[str, Tensor], *, has_norm: bool = False) -> float:
    """Return the percentage of all held-out samples that these weights classify correctly."""
    inputs, labels = images()[1]
    outputs = torch.func.functional_call(make_model(has_norm=has_norm).eval(), weights, (inputs,))
    return round(100 * float((outputs.argmax(1) == labels).float().mean()), 1)


def process_tree(pid: int) -> list[psutil.Process]:
    """Return a process and its descendants, or nothing if it has ended."""
    with suppress(psutil.NoSuchProcess):
        parent = psutil.Process(pid)
        return [parent, *parent.children(recursive=True)]
    return []


def signal_tree(pid: int, number: int) -> None:
    for process in process_tree(pid):
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)
