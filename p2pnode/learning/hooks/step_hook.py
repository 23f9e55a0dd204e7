"""Run code around each optimizer step of this process, except for compiled or captured steps."""

import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from contextlib import ExitStack
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

StepArguments = tuple[tuple[Any, ...], dict[str, Any]]


class StepHook(ABC):
    """Is called for the optimizers of all models. Installing a hook does not keep it alive."""

    def install(self) -> ExitStack:
        """Watch all optimizer steps of this process, until the result is closed."""
        reference = weakref.ref(self)
        _dispatcher.add(reference)
        handles = ExitStack()
        handles.callback(_dispatcher.remove, reference)
        return handles

    def before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> StepArguments | None:
        """Return other arguments for the step, or None to keep them."""
        return None

    @abstractmethod
    def after_step(self, optimizer: Optimizer) -> None:
        """Record that a step has ended."""


def trains_any(optimizer: Optimizer, ids: Collection[int]) -> bool:
    """Return True if the optimizer has a parameter whose `id` is among `ids`."""
    return any(id(value) in ids for group in optimizer.param_groups for value in group["params"])


def on_gradients(
    work: Callable[[], None], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> StepArguments | None:
    """Do `work` once a step has its gradients: at once, or after its closure, as in Lightning.

    Returns:
        The result for `StepHook.before_step`.
    """
    closure = args[1] if len(args) > 1 else kwargs.get("closure")
    if not callable(closure):
        work()
        return None

    def extended_closure() -> Any:
        loss = closure()
        work()
        return loss

    if len(args) > 1:
        return (args[0], extended_closure, *args[2:]), kwargs
    return args, kwargs | {"closure": extended_closure}


def _is_capturing() -> bool:
    """A CUDA graph would replay a hook's stale values, and its capture fails if the host waits."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]


class _Dispatcher:
    """Calls all installed hooks from one pair of PyTorch's global hooks.

    With a pair each, a step would raise RuntimeError when a member in another thread leaves.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()  # A signal handler may close a swarm.
        self._hooks: list[weakref.ref[StepHook]] = []
        self._handles = ExitStack()

    def add(self, hook: weakref.ref[StepHook]) -> None:
        with self._lock:
            if not self._hooks:
                self._handles.enter_context(register_optimizer_step_pre_hook(self._before_step))
                self._handles.enter_context(register_optimizer_step_post_hook(self._after_step))
            self._hooks.append(hook)

    def remove(self, hook: weakref.ref[StepHook]) -> None:
        with self._lock:
            self._hooks.remove(hook)
            if not self._hooks:
                self._handles.close()

    def _active(self) -> list[StepHook]:
        if torch.compiler.is_compiling() or _is_capturing():
            return []
        return [hook for reference in self._hooks.copy() if (hook := reference())]

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> StepArguments:
        for hook in self._active():
            args, kwargs = hook.before_step(optimizer, args, kwargs) or (args, kwargs)
        return args, kwargs

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        for hook in self._active():
            hook.after_step(optimizer)


_dispatcher = _Dispatcher()
