"""The mean of each coordinate without its extreme values (Yin et al. 2018, arXiv 1803.01498).

The weights that peers claim are ignored.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import Model, Schema, State, TensorSpec, blocks
from p2pnode.protocols.merging.base import Received, merge_tensors
from p2pnode.protocols.merging.robust import max_attackers, unweighted_models


@dataclass(frozen=True, slots=True)
class TrimmedMean:
    """Drops as many values from each end as there may be attackers, and averages the rest.

    For three models, this is the median.
    """

    name = "TrimmedMean"

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        models = len(received) + 1
        trimmed = max(max_attackers(models), 1 if models > 2 else 0)

        def combine(_: TensorSpec, tensor: Tensor, streams: Sequence[Iterator[Tensor]]) -> Tensor:
            for local_block, *received_blocks in zip(blocks(tensor), *streams, strict=True):
                ranked = (
                    torch.stack([local_block, *received_blocks])
                    .sort(dim=0)
                    .values[trimmed : models - trimmed]
                )
                low = ranked[0]
                local_block.copy_(low + (ranked - low).mean(0))  # Exact if all values are equal.
            return tensor

        return merge_tensors(schema, local, unweighted_models(local_weight, received), combine)
