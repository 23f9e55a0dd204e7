"""Helpers for copying and allocating the tensors of models."""

from __future__ import annotations

from torch import Tensor, nn

from p2pnode.protocols.encoding import tensors


def copy_into(model: nn.Module, state: tensors.Model) -> None:
    """Copy these values into the model's tensors of the same names."""
    for name, value in tensors.state_of(model, state).items():
        value.copy_(state[name])


def cloned(state: tensors.Model) -> tensors.State:
    return {name: value.clone() for name, value in state.items()}


class ParameterArena:
    """Contiguous memory for the parameters of `rows` models, so that a `Fleet` needn't copy
    them.
    """

    def __init__(self, rows: int) -> None:
        self._rows = rows
        self._buffers = dict[str, Tensor]()

    def adopt(self, row: int, model: nn.Module) -> None:
        """Move a model's trainable parameters into the arena, unless their shapes don't match."""
        for name, value in model.named_parameters():
            if not value.requires_grad:
                continue  # A frozen parameter may be shared by several models.
            if name not in self._buffers:
                self._buffers[name] = value.detach().new_empty(self._rows, *value.shape)
            buffer = self._buffers[name][row]
            if buffer.shape == value.shape:
                buffer.copy_(value.detach())
                value.data = buffer
