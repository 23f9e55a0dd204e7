"""The networks that a scenario can substitute for its task's model."""

import math

import pytest
import torch
from torch import nn

from p2pnode.simulations.training.networks import multilayer_perceptron


def test_perceptron_matches_the_paper() -> None:
    torch.manual_seed(0)
    model = multilayer_perceptron(784, (256, 128, 64), 10)
    linears = [layer for layer in model if isinstance(layer, nn.Linear)]
    assert sum(parameter.numel() for parameter in model.parameters()) == 242_762
    for layer in linears:
        bound = math.sqrt(6 / (layer.in_features + layer.out_features))
        assert float(layer.weight.detach().abs().max()) <= bound
        assert float(layer.weight.detach().var()) == pytest.approx(bound**2 / 3, rel=0.1)
        assert not layer.bias.any()
