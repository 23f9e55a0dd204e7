"""Keep torch's optimizers from importing its compiler, which takes 75 MB and over a second.

Their methods import `torch._dynamo` only to exclude themselves from compilation. Until something
else has imported it, nothing can be compiled, so the plain methods are equivalent. Methods whose
decorator is not recognized stay as they are. Only the node's own training process is patched.
"""

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

import torch
from torch.optim import Optimizer

COMPILER = "torch._dynamo"
DISABLES_COMPILER = "_disable_dynamo.<locals>.inner"
SETS_GRAD_MODE = "_use_grad_for_differentiable.<locals>._use_grad"


def defer_compiler_import() -> None:
    """Patch the classes in `torch.optim`, before any optimizer exists."""
    for optimizer_type in (Optimizer, *Optimizer.__subclasses__()):
        for name, method in list(vars(optimizer_type).items()):
            decorator = method.__code__.co_qualname if hasattr(method, "__code__") else ""
            if decorator in (DISABLES_COMPILER, SETS_GRAD_MODE):
                patched = _eager(method, sets_grad_mode=decorator == SETS_GRAD_MODE)
                setattr(optimizer_type, name, patched)


def _eager(method: Any, *, sets_grad_mode: bool) -> Callable[..., Any]:
    @wraps(method)
    def call(self: Optimizer, *args: Any, **kwargs: Any) -> Any:
        if COMPILER in sys.modules:
            return method(self, *args, **kwargs)
        uses_grad = self.defaults["differentiable"] if sets_grad_mode else torch.is_grad_enabled()
        with torch.set_grad_enabled(uses_grad):
            return method.__wrapped__(self, *args, **kwargs)

    return call
