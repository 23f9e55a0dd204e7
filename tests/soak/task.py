"""The soak tests' task: classify points by their side of a line.

Each daemon has its own points, so no two models are equal.

The optimizer is handwritten. Creating the first torch optimizer imports torch's compiler and takes
1.2 CPU seconds. That is a third of a start, and a soak has hundreds of starts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from p2pnode.tasks.task import Shard, Task

POINTS = 400
RATE = 0.05
MOMENTUM = 0.9


class Momentum(Optimizer):
    """Gradient descent with momentum. Checkpoints must preserve its velocities."""

    def __init__(self, parameters: Iterable[nn.Parameter]) -> None:
        self.defaults: dict[str, Any] = {}
        self.param_groups: list[dict[str, Any]] = [{"params": list(parameters), "lr": RATE}]
        self.state: defaultdict[torch.Tensor, Any] = defaultdict(dict)

    def zero_grad(self, set_to_none: bool = True) -> None:
        for parameter in self.param_groups[0]["params"]:
            parameter.grad = None

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for parameter in self.param_groups[0]["params"]:
            velocity = self.state[parameter].setdefault("velocity", torch.zeros_like(parameter))
            velocity.mul_(MOMENTUM).add_(parameter.grad)
            parameter.sub_(velocity, alpha=self.param_groups[0]["lr"])
        return loss

    def state_dict(self) -> dict[str, Any]:
        velocities = {
            i: dict(self.state[parameter])
            for i, parameter in enumerate(self.param_groups[0]["params"])
        }
        return {"state": velocities, "param_groups": [{"lr": RATE, "params": list(velocities)}]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for i, parameter in enumerate(self.param_groups[0]["params"]):
            self.state[parameter] = {
                key: value.clone() for key, value in state_dict["state"].get(i, {}).items()
            }


def make_task(shard: Shard) -> Task:
    """A model of 42 parameters that is learned in milliseconds."""
    test = _points(0)
    local_points = _points(1 + shard.index)
    return Task(
        model=nn.Sequential(nn.Linear(2, 8), nn.ReLU(), nn.Linear(8, 2)),
        train_data=local_points,
        test_data=test,
        loss=nn.functional.cross_entropy,
        optimizer=Momentum,
    )


def _points(seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    points = torch.randn(POINTS, 2, generator=torch.Generator().manual_seed(seed))
    return points, (points.sum(1) > 0).long()
