"""A model with a constant gradient, for tests of the drift correction."""

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from p2pnode.learning.hooks.optimizer_hook import Correction

RATE = 2.0**-6
SLOPE = torch.tensor([0.5, -0.5, -0.5, 0.5])


class Slope(nn.Module):
    """Its loss has the constant gradient `SLOPE`, so a full correction stops it."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(len(SLOPE)))

    def forward(self, inputs: Tensor = SLOPE) -> Tensor:
        return (inputs.to(self.weight) @ self.weight[:, None]).mean()


def half_correction() -> Correction:
    """Return what halves the steps of a `Slope` under plain SGD."""
    return Correction({"weight": -RATE * SLOPE / 2})


def train(model: nn.Module, optimizer: Optimizer, steps: int = 1) -> Tensor:
    """Return how far the last step has moved the first parameter."""
    weight = next(model.parameters()).detach()
    for _ in range(steps):
        before = weight.clone()
        optimizer.zero_grad()
        model().backward()
        optimizer.step()
    return weight - before
