"""Full-batch minimization, for the few weights of a linear model or a blend."""

from collections.abc import Callable

import torch
from torch import Tensor, nn

LBFGS_STEPS_MAX = 100


def minimize(objective: Callable[[], Tensor], parameters: list[nn.Parameter]) -> None:
    """Move `parameters` to the minimum of a smooth function."""
    optimizer = torch.optim.LBFGS(
        parameters, max_iter=LBFGS_STEPS_MAX, line_search_fn="strong_wolfe"
    )

    def evaluate() -> Tensor:
        optimizer.zero_grad()
        value = objective()
        torch.autograd.backward(value)
        return value.detach()

    optimizer.step(evaluate)  # type: ignore[no-untyped-call]
