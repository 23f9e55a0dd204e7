"""ClippedGossip: each received model's pull is clipped (He et al. 2022, arXiv 2202.01545).

No model moves the local model farther than the median received model would.
"""

import math
from dataclasses import dataclass

from p2pnode.protocols.encoding.tensors import Model, Schema, State
from p2pnode.protocols.merging.base import Received
from p2pnode.protocols.merging.mean import move_toward
from p2pnode.protocols.merging.robust import pairwise_distances, unweighted_models


@dataclass(frozen=True, slots=True)
class ClippedGossip:
    """w' = w + Σ min(1, τ / ‖wⱼ - w‖) · (wⱼ - w) / (n + 1), where τ is the lower median
    distance.
    """

    name = "ClippedGossip"

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        models = unweighted_models(local_weight, received)
        distances = pairwise_distances(schema, local, models)[0, 1:].nan_to_num(nan=math.inf)
        bound = float(distances.median())
        fractions = [
            min(1.0, bound / distance) / (len(models) + 1) if distance > 0 else 0.0
            for distance in distances.tolist()
        ]
        return move_toward(schema, local, models, fractions)
