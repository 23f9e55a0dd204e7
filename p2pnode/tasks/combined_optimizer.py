"""Let a task train with several optimizers, such as Muon for matrices and AdamW for the rest."""

import inspect
from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer


class CombinedOptimizer(Optimizer):
    """Optimizers that share a loss, and step in turn. Each has parameters of its own.

    This skips `Optimizer.__init__`, so torch's step hooks see only the parts, as in a script.
    """

    def __init__(self, parts: Sequence[Optimizer]) -> None:
        self.parts = tuple(parts)
        self.defaults = parts[0].defaults

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return [group for part in self.parts for group in part.param_groups]

    def zero_grad(self, set_to_none: bool = True) -> None:
        for part in self.parts:
            part.zero_grad(set_to_none)

    def step(self) -> None:  # type: ignore[override]
        for part in self.parts:
            part.step()

    def state_dict(self) -> dict[str, Any]:
        return {"parts": [part.state_dict() for part in self.parts]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for part, state in zip(self.parts, state_dict["parts"], strict=True):
            part.load_state_dict(state)


def combined(result: Any) -> Any:
    """Return what a task's `optimizer` has returned, as one optimizer if it has several."""
    is_sequence = isinstance(result, tuple | list) and bool(result)
    if is_sequence and all(isinstance(part, Optimizer) for part in result):
        return result[0] if len(result) == 1 else CombinedOptimizer(result)
    return result


def needs_closure(optimizer: Optimizer) -> bool:
    """Return True if the signature of an optimizer's step requires a closure, as that of L-BFGS."""
    closure = inspect.signature(optimizer.step).parameters.get("closure")
    return closure is not None and closure.default is inspect.Parameter.empty


def parts_of(optimizer: Optimizer) -> tuple[Optimizer, ...]:
    """Return the optimizers that really step."""
    return optimizer.parts if isinstance(optimizer, CombinedOptimizer) else (optimizer,)
