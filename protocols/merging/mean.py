"""The weighted mean, tensor by tensor (McMahan et al. 2017, Algorithm 1).

The local model is one of the averaged models. Other rules build on the helpers in this module.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from torch import Tensor

from p2pnode.protocols.encoding.tensors import Model, Schema, State, TensorSpec, blocks
from p2pnode.protocols.merging.base import Received, merge_tensors, running_shares


@dataclass(frozen=True, slots=True)
class Mean:
    """(a·local + Σ wⱼ·receivedⱼ) / (a + Σ wⱼ)."""

    name = "Mean"

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        steps = running_shares(local_weight, [weight for weight, _ in received])
        models = [model for _, model in received]
        return merge_tensors(
            schema, local, models, lambda _, tensor, streams: move_to_mean(tensor, steps, streams)
        )


def move_toward(
    schema: Schema, local: Model, received: Sequence[Model], fractions: Sequence[float]
) -> State:
    """Return local + Σ fractionⱼ · (receivedⱼ - local)."""

    def combine(_: TensorSpec, tensor: Tensor, streams: Sequence[Iterator[Tensor]]) -> Tensor:
        for local_block, *received_blocks in zip(blocks(tensor), *streams, strict=True):
            before = local_block.clone()
            for fraction, value in zip(fractions, received_blocks, strict=True):
                local_block.add_(value - before, alpha=fraction)
        return tensor

    return merge_tensors(schema, local, received, combine)


def move_to_mean(
    tensor: Tensor, steps: Sequence[float], streams: Iterable[Iterator[Tensor]]
) -> Tensor:
    """Replace `tensor` with the weighted mean, and return it. See `running_shares` for `steps`."""
    for step, stream in zip(steps, streams, strict=True):
        for received_block, local_block in zip(stream, blocks(tensor), strict=True):
            local_block.lerp_(received_block, step)
    return tensor
