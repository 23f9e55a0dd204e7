"""Select the parameters that a sum of entries changes, in the same order on every node."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise

import torch
from torch import nn

from p2pnode.protocols.encoding.tensors import FLOATS, Model, State, parameters_of, state_of


def trainable(model: nn.Module) -> State:
    """Return the floating-point parameters that require a gradient, once each, in schema order.

    The tensors are detached but not copied. Non-contiguous parameters are made contiguous in place.

    Raises:
        ValueError: A parameter is complex, or two different parameters share memory.
    """
    parameters = {
        name: value for name, value in parameters_of(model).items() if value.requires_grad
    }
    if other := next((name for name, value in parameters.items() if value.is_complex()), None):
        raise ValueError(f"'{other}' is complex, which requires a mode that exchanges whole models")
    tensors = {
        name: value
        for name, value in state_of(model).items()
        if name in parameters and value.dtype in FLOATS
    }
    _check_no_overlap(tensors)
    for name, value in tensors.items():
        if not value.is_contiguous():
            parameters[name].data = tensors[name] = value.contiguous()
    return {name: value for name, value in tensors.items() if value.numel()}


class ParameterMemory:
    """The memory that a module's trainable parameters have now, for code that keeps views of it.

    A layer or an optimizer may move a parameter to new memory: `flatten_parameters()` does with
    cuDNN, and so does `weight.data = ...`. Views then no longer belong to the module.
    """

    def __init__(self, model: nn.Module) -> None:
        self._places = [
            (parameter, parameter.data)
            for parameter in model.parameters()
            if parameter.requires_grad
            and type(parameter) is nn.Parameter  # Lazy and sharded parameters have no address.
            and parameter.layout == torch.strided
        ]

    def reclaim(self) -> None:
        """Move each relocated parameter back to its original memory, keeping its values."""
        for parameter, place in self._places:
            if parameter.data_ptr() != place.data_ptr():
                parameter.data = place.copy_(parameter.data)


@contextmanager
def keeping_memory(model: nn.Module) -> Iterator[None]:
    """Make sure that views of the trainable parameters are still valid after this context."""
    memory = ParameterMemory(model)
    try:
        yield
    finally:
        memory.reclaim()


def _check_no_overlap(state: Model) -> None:
    extents = []
    for name, value in state.items():
        if value.numel():
            dimensions = zip(value.shape, value.stride(), strict=True)
            elements = 1 + sum((size - 1) * stride for size, stride in dimensions)
            extents.append((value.data_ptr(), value.data_ptr() + elements * value.itemsize, name))
    for (_, end, first), (start, _, second) in pairwise(sorted(extents)):
        if start < end:
            raise ValueError(
                f"'{first}' and '{second}' share memory but aren't the same; tie whole parameters "
                "instead"
            )
