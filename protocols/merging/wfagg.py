"""Merge only the models that pass several filters (Cajaraville-Aboy et al. 2024, arXiv 2409.17754).

In the paper, a model must pass two of three filters: its distance to the median model, its angle
to it, and its change since its author's last model. A merge rule has no memory, so the third
filter is omitted and a model must pass both others. The number of models that pass each filter,
and the local model's weight, follow `NearestNeighbors` instead of the paper. The weights that
peers claim are ignored.
"""

from dataclasses import dataclass

import torch

from p2pnode.protocols.encoding.tensors import Model, Schema, State
from p2pnode.protocols.merging.base import Received
from p2pnode.protocols.merging.robust import (
    mean_of_chosen,
    num_kept,
    sample_points,
    smallest_indices,
    unweighted_models,
)


@dataclass(frozen=True, slots=True)
class WFAgg:
    """Averages the local model with those close to the median in both distance and angle."""

    name = "WFAgg"

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        models = unweighted_models(local_weight, received)
        points = sample_points(schema, local, models)
        median = points.median(0).values
        others = points[1:]
        kept = num_kept(len(models))
        near = smallest_indices(
            torch.linalg.vector_norm(others - median, dim=1).tolist(), kept, first=1
        )
        similar = smallest_indices(
            (-torch.cosine_similarity(others, median[None], dim=1)).tolist(), kept, first=1
        )
        return mean_of_chosen(
            schema, local, models, [0, *(index for index in near if index in similar)]
        )
