"""Merge rules that leave out the models that are farthest from the others.

* `NearestNeighbors`: the mean of the local model and the received models nearest to it (MoNNA,
  Farhadkhani et al. 2023, arXiv 2210.04064).
* `MultiKrum`: the mean of the models with the nearest neighbors (Blanchard et al. 2017).

The weights that peers claim are ignored. An invalid model is reported even if it is left out.
"""

from dataclasses import dataclass

from p2pnode.protocols.encoding.tensors import Model, Schema, State
from p2pnode.protocols.merging.base import Received
from p2pnode.protocols.merging.robust import (
    max_attackers,
    mean_of_chosen,
    num_kept,
    pairwise_distances,
    smallest_indices,
    unweighted_models,
)


@dataclass(frozen=True, slots=True)
class NearestNeighbors:
    """The unweighted mean of the local model and the `num_kept` received models nearest to it."""

    name = "NearestNeighbors"

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        models = unweighted_models(local_weight, received)
        distances = pairwise_distances(schema, local, models)[0, 1:].tolist()
        return mean_of_chosen(
            schema, local, models, [0, *smallest_indices(distances, num_kept(len(models)), first=1)]
        )


@dataclass(frozen=True, slots=True)
class MultiKrum:
    """The unweighted mean, without the `max_attackers` models whose neighbors are farthest."""

    name = "MultiKrum"

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        models = unweighted_models(local_weight, received)
        kept = len(models) + 1 - max_attackers(len(models) + 1)
        nearest = pairwise_distances(schema, local, models).square().sort(dim=1).values[:, 1:kept]
        return mean_of_chosen(
            schema, local, models, smallest_indices(nearest.mean(1).tolist(), kept)
        )
