"""An MLP on Fashion-MNIST at half its resolution."""

from functools import cache

import torch
from torch import Tensor, nn

from benchmarks.common.data import Pairs, fashion_mnist

PIXELS = 196
LEARNING_RATE = 1e-3


@cache
def images() -> tuple[Pairs, Pairs]:
    """Return the training data and the held-out data."""
    source = fashion_mnist()
    training, held_out = (
        (nn.functional.avg_pool2d(inputs, 2).flatten(1), labels)
        for inputs, labels in (source.training, source.held_out)
    )
    return training, held_out


def make_model() -> nn.Module:
    return nn.Sequential(nn.Linear(PIXELS, 64), nn.ReLU(), nn.Linear(64, 10))


@torch.no_grad()
def accuracy(weights: dict[str, Tensor]) -> float:
    """Return the percentage of all held-out samples that these weights classify correctly."""
    inputs, labels = images()[1]
    outputs = torch.func.functional_call(make_model().eval(), weights, (inputs,))
    return round(100 * float((outputs.argmax(1) == labels).float().mean()), 1)
