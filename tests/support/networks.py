"""Small neural networks for merge tests, and their outputs."""

from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.func import functional_call

from p2pnode.protocols.encoding.tensors import Model, state_of


class Residual(nn.Module):
    """A residual network whose shapes alone suggest a plain 6-6-6-3 chain."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(6, 6)
        self.middle = nn.Linear(6, 6)
        self.last = nn.Linear(6, 3)

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.first(x).relu()
        return self.last(hidden + self.middle(hidden).relu())


def mlp(*widths: int) -> nn.Sequential:
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise(widths):
        layers += [nn.Linear(inputs, outputs), nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def convolutions() -> nn.Sequential:
    return nn.Sequential(
        nn.Conv2d(1, 5, 3),
        nn.BatchNorm2d(5),
        nn.ReLU(),
        nn.Conv2d(5, 7, 3, bias=False),
        nn.PReLU(7),
        nn.PReLU(),
        nn.Flatten(),
        nn.BatchNorm1d(28),
        nn.Linear(28, 9),
        nn.LayerNorm(9),
        nn.Tanh(),
        nn.Linear(9, 4),
    )


def made(module: nn.Module, seed: int, dtype: torch.dtype = torch.float64) -> nn.Module:
    """Randomize every tensor of a module, keeping variances positive."""
    rng = torch.Generator().manual_seed(seed)
    for name, value in state_of(module.to(dtype)).items():
        if value.is_floating_point():
            drawn = torch.randn(value.shape, generator=rng, dtype=torch.float64)
            value.copy_(drawn.abs() + 0.5 if name.endswith("running_var") else drawn)
    return module.eval()


def network(kind: int, seed: int) -> tuple[nn.Module, Tensor]:
    """Return a network with weights drawn from `seed`, and inputs for it."""
    rng = torch.Generator().manual_seed(seed)
    if kind == 0:
        return made(convolutions(), seed), torch.randn(
            3, 1, 6, 6, generator=rng, dtype=torch.float64
        )
    widths = [(5, 8, 3), (4, 9, 6, 2), (3, 1, 5, 2), (7, 2)][kind - 1]
    return made(mlp(*widths), seed), torch.randn(3, widths[0], generator=rng, dtype=torch.float64)


def make_forward(module: nn.Module, inputs: Tensor, state: Model) -> Tensor:
    with torch.no_grad():
        result: Tensor = functional_call(module, dict(state), (inputs,))
    return result
