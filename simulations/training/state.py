"""Helpers for the tensors of models."""

import torch
from torch import nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.checks import describe_outsiders, optimized_by
from p2pnode.protocols.encoding import tensors


def cloned(state: tensors.Model) -> tensors.State:
    return {name: value.clone() for name, value in state.items()}


def check_optimizer_owns_model(optimizer: torch.optim.Optimizer, model: nn.Module) -> None:
    """Raise `ConfigError` if the optimizer holds parameters of another model."""
    if describe_outsiders(optimized_by(optimizer), model):
        raise ConfigError(
            "the task's optimizer holds parameters of another model",
            "set lr",
            "leave out hidden, convolutional and mode",
            code=ErrorCode.INVALID_TASK,
            subject="optimizer",
        )
