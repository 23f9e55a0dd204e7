"""Example of a merge rule: the coordinate-wise median. Received tensors are never modified.

1. Copy this file to `protocols/merging/median.py`.
2. Add it to `RULES` in `protocols/merging/__init__.py`:

    "Median": "p2pnode.protocols.merging.median:Median",

3. Run its contract test: `python -m pytest tests/protocols/merging -k Median`
4. Compare it:
   `p2pnode simulate gossip --compare merge=FedAvg,VarianceCorrected,Median --plot rules.png`
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import Model, Schema, TensorSpec, blocks
from p2pnode.protocols.merging.base import merge_tensors, running_shares


@dataclass(frozen=True, slots=True)
class Median:
    """Coordinate-wise median. For an even number of models, the middle two are averaged."""

    name = "Median"

    def merge(
        self, schema: Schema, own: Model, own_weight: float, received: Sequence[tuple[float, Model]]
    ) -> dict[str, Tensor]:
        """See `MergeRule.merge`.

        A median ignores weights, but must still validate them.
        """
        running_shares(own_weight, [weight for weight, _ in received])
        return merge_tensors(schema, own, [model for _, model in received], _median)


def _median(_: TensorSpec, local: Tensor, received: Sequence[Iterator[Tensor]]) -> Tensor:
    """`local` is overwritten. `received` yields validated blocks."""
    for local_block, *received_blocks in zip(blocks(local), *received, strict=True):
        models = torch.stack([local_block, *received_blocks])
        # torch.median returns the lower of the middle two values.
        low = models.median(dim=0).values
        high = -(-models).median(dim=0).values
        local_block.copy_(low.lerp(high, 0.5))
    return local
