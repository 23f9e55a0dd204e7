"""Apply momentum between a merge and the next local steps.

Received models are at least half a round old, so a merge undoes some of a node's latest progress.
Local steps therefore start a little farther along the line from the previous merged model to the
new one. The merged model itself, which is evaluated and given to peers and users, is unchanged.

This is the slow momentum of SlowMo (Wang et al. 2020, arXiv 1910.00643), without its buffer.
"""

from collections.abc import Callable

import torch

from p2pnode.protocols.encoding.tensors import Model, Schema, State
from p2pnode.protocols.merging.base import LOCAL_ROLES, ModelReader

# Weight of the local model's progress, relative to the merged model's.
LOCAL_PROGRESS_WEIGHT = 0.5
# Squared distance over squared norm. With permuted units it is nearly 2.
UNRELATED_DISTANCE = 0.5
FULL_MOMENTUM_STEPS = 5  # After longer rounds, full momentum overshoots (measured).


def effective_momentum(momentum: float, steps: int) -> float:
    """Return the momentum to apply before a round of `steps` local steps."""
    return momentum * min(1.0, FULL_MOMENTUM_STEPS / max(1, steps))


@torch.no_grad()
def apply_momentum(
    schema: Schema, model: State, last: ModelReader, local: ModelReader, momentum: float
) -> None:
    """Add momentum · ((model - last) + `LOCAL_PROGRESS_WEIGHT` · (local - last)) to `model`.

    Tensors in `LOCAL_ROLES` are unchanged, and so is a model whose units the merge has permuted.
    `last` and `local` are read one after the other, so only one of them is in memory.

    Args:
        schema: The schema of all models.
        model: The model that was just merged. It is changed in place.
        last: Reads the result of the previous merge.
        local: Reads the local model from before this merge.
        momentum: The momentum coefficient.
    """
    if _is_unrelated(schema, model, local()):
        return
    overshoot = (1 + LOCAL_PROGRESS_WEIGHT) * momentum
    # The next line scales this by 1 + `overshoot`.
    _move(schema, model, local, LOCAL_PROGRESS_WEIGHT * momentum / (1 + overshoot))
    _move(schema, model, last, -overshoot)


def _is_unrelated(schema: Schema, model: Model, other: Model) -> bool:
    """Return True if a merge has permuted hidden units or adopted an unrelated model."""
    squared_distance = 0.0
    squared_norm = 0.0
    for spec in schema.tensors:
        if spec.role not in LOCAL_ROLES:
            tensor = model[spec.name].float()
            other_tensor = other[spec.name].to(tensor.device).float()
            squared_distance += float((tensor - other_tensor).square().sum())
            squared_norm += float(other_tensor.square().sum())
    return squared_distance > UNRELATED_DISTANCE * squared_norm


def _move(schema: Schema, model: State, other: Callable[[], Model], factor: float) -> None:
    """Move `model` toward `other` by the fraction `factor` of their difference."""
    target_tensor = other()
    for spec in schema.tensors:
        if spec.role not in LOCAL_ROLES:
            tensor = model[spec.name]
            tensor.add_(target_tensor[spec.name].to(tensor.device) - tensor, alpha=factor)
