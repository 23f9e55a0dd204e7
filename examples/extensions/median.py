"""The median of each coordinate: an example of a merge rule. Must never write to a received piece.

1. Copy this file to `protocols/merging/median.py`.
2. Add it to `RULES` in `protocols/merging/__init__.py`:

    "Median": "p2pnode.protocols.merging.median:Median",

3. Run its contract test: `python -m pytest tests/protocols/merging -k Median`
4. Compare it: `p2pnode simulate quickstart --compare merge=FedAvg,VarianceCorrected,Median --plot
   rules.png`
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
    """The median of each coordinate; of an even number of models, the mean of the two in the
    middle.
    """

    name = "Median"

    def merge(
        self, schema: Schema, own: Model, own_weight: float, received: Sequence[tuple[float, Model]]
    ) -> dict[str, Tensor]:
        """See `MergeRule.merge`.

        A median has no use for weights, but every rule refuses bad ones.
        """
        running_shares(own_weight, [weight for weight, _ in received])
        return merge_tensors(schema, own, [model for _, model in received], _median)


def _median(_: TensorSpec, mine: Tensor, theirs: Sequence[Iterator[Tensor]]) -> Tensor:
    """`mine` may be written over; `theirs` come checked, piece by piece."""
    for here, *there in zip(blocks(mine), *theirs, strict=True):
        models = torch.stack([here, *there])
        # torch takes the lower of two in the middle
        low = models.median(dim=0).values
        high = -(-models).median(dim=0).values
        here.copy_(low.lerp(high, 0.5))
    return mine
