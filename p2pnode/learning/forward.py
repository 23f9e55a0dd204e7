"""Run a model's forward pass: on inputs of any structure, and with other weights."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.protocols.encoding.tensors import Model, state_of
from p2pnode.protocols.spsa.parameters import keeping_memory


def call_model(model: nn.Module | Callable[..., Any], inputs: Any) -> Any:
    """Call `model` with a batch's inputs: a dict by keyword, and a tuple or list by position."""
    args, kwargs = arguments(inputs)
    return model(*args, **kwargs)


def arguments(inputs: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return `inputs` as positional and keyword arguments. A list of strings is one argument."""
    if isinstance(inputs, Mapping):
        return (), dict(inputs)
    is_several = type(inputs) in (tuple, list) and not all(isinstance(part, str) for part in inputs)
    return (tuple(inputs), {}) if is_several else ((inputs,), {})


def map_tensors(value: Any, function: Callable[[Tensor], Tensor]) -> Any:
    """Apply `function` to every tensor in a nested structure of tuples, lists and dicts."""
    match value:
        case Tensor():
            return function(value)
        case dict():
            return {key: map_tensors(part, function) for key, part in value.items()}
        case tuple() if hasattr(value, "_fields"):
            return type(value)(*(map_tensors(part, function) for part in value))
        case tuple() | list():
            return type(value)(map_tensors(part, function) for part in value)
    return value


def remember(values: Iterable[Tensor]) -> Callable[[], None]:
    """Copy the tensors, and return a function that restores their values."""
    copies = [(value, value.clone()) for value in values]

    def restore() -> None:
        for value, before in copies:
            value.copy_(before)

    return restore


@contextmanager
def evaluating(model: nn.Module) -> Iterator[None]:
    """Put the model into evaluation mode, and disable autograd in this context.

    Views of its parameters stay valid.
    """
    model.eval()
    with torch.no_grad(), keeping_memory(model):
        yield


@contextmanager
def holding(model: nn.Module, state: Model) -> Iterator[None]:
    """Temporarily load `state` into `model`. Buffers whose shape differs are left unchanged."""
    live = {
        name: value
        for name, value in state_of(model, state).items()
        if value.shape == state[name].shape
    }
    restore = remember(live.values())
    try:
        for name, value in live.items():
            value.copy_(state[name])
        with keeping_memory(model):
            yield
    finally:
        restore()
