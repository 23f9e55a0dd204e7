"""Choose the learning mode for a task's model."""

import torch
from torch import nn

from p2pnode.protocols.encoding.tensors import HALF_DTYPES
from p2pnode.protocols.spsa.parameters import trainable


def resolve_mode(requested: str, model: nn.Module, *, has_reward: bool = False) -> str:
    """Return `requested`, or the mode that suits `model` if it is "auto".

    Sparse updates are preferred. They are summed in float32, which would round wider parameters.

    Args:
        requested: The `mode` setting.
        model: The model to train.
        has_reward: Whether the task has a reward instead of a gradient.
    """
    if requested != "auto":
        return requested
    if has_reward:
        return "scalars"
    dtypes = _trained_dtypes(model)
    if dtypes and dtypes <= {torch.float32, *HALF_DTYPES}:
        return "sparse"
    return "models"


def _trained_dtypes(model: nn.Module) -> set[torch.dtype]:
    try:
        return {parameter.dtype for parameter in trainable(model).values()}
    except ValueError:  # Complex or overlapping parameters, which no sum of entries can move.
        return set()
