"""DecDiff: a bounded step toward the mean of the received models (Valerio et al., arXiv
2312.04504).

Each tensor moves by w ← w + (w̄ - w) / (‖w̄ - w‖₂ + 1), where w̄ is the weighted mean of the
received models alone. So no tensor moves by more than 1.

The formula is that of the authors' code (DecHW, `aggregation_strategy.py`). Their virtual teacher
is omitted, because it is a loss and belongs to a task. As in the other rules, integers and running
statistics stay local.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import Model, Schema, State, TensorSpec
from p2pnode.protocols.merging.base import Received, merge_tensors, running_shares, steps_to_mean
from p2pnode.protocols.merging.mean import move_to_mean


@dataclass(frozen=True, slots=True)
class DecDiff:
    """Moves each tensor toward the received mean by d / (d + 1), where d is their distance."""

    name = "DecDiff"

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        weights = [weight for weight, _ in received]
        running_shares(local_weight, weights)  # Validates the weights.
        steps = steps_to_mean(weights)

        def combine(_: TensorSpec, tensor: Tensor, streams: Sequence[Iterator[Tensor]]) -> Tensor:
            difference = move_to_mean(torch.zeros_like(tensor), steps, streams).sub_(tensor)
            distance = float(torch.linalg.vector_norm(difference.cpu(), dtype=torch.float64))
            # A short distance is covered almost entirely; a long one by 1.
            return tensor.add_(difference, alpha=1 / (distance + 1))

        return merge_tensors(schema, local, [model for _, model in received], combine)
