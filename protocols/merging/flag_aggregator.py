"""Keep the progress that most models have in common (Almasi et al. 2024, arXiv 2302.05865).

Each received model is a direction away from the local model. Among all subspaces with half as many
dimensions as there are models, the rule seeks one that is close to most directions. It uses
iteratively reweighted least squares (Mankovich and Birdal 2023, *Chordal averaging on flag
manifolds*), and drops the components outside the subspace. As in the authors' code, all directions
have the same length; here it is the length of the median direction.

The subspace is never constructed: everything follows from the inner products of the directions.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import Model, Schema, State
from p2pnode.protocols.merging.base import Received
from p2pnode.protocols.merging.mean import move_toward
from p2pnode.protocols.merging.robust import sample_points, unweighted_models

IRLS_ITERATIONS = 10  # The weights hardly change after five.
EPSILON = 1e-7  # Added to a squared sine, to bound a direction's weight.


@dataclass(frozen=True, slots=True)
class FlagAggregator:
    """w' = w + Σ P (wⱼ - w) · τ / ‖wⱼ - w‖ / (n + 1).

    P projects onto the subspace, and τ is the lower median distance.
    """

    name = "FlagAggregator"

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        models = unweighted_models(local_weight, received)
        # Invalid models are refused below.
        local_point, *received_points = sample_points(schema, local, models).nan_to_num(
            0.0, 0.0, 0.0
        )
        fractions = direction_weights(torch.stack(received_points) - local_point).tolist()
        return move_toward(schema, local, models, fractions)


def direction_weights(directions: Tensor) -> Tensor:
    """Return the coefficient of each of the directions (n, elements) in the merged step."""
    lengths = torch.linalg.vector_norm(directions, dim=1)
    models = len(directions) + 1
    unit = torch.where(lengths > 0, 1 / lengths, 0)
    cosines = (directions * unit[:, None]) @ (directions * unit[:, None]).T
    weights = torch.ones_like(lengths)
    # Two directions are equally far from the subspace, so reweighting would only amplify rounding.
    for _ in range(IRLS_ITERATIONS if len(directions) > 2 else 1):
        projection = _projection(cosines, weights, dimensions=models // 2)
        # Squared sines of the angles between the directions and the subspace.
        sines = 1 - (cosines @ projection).mul(cosines).sum(1)
        weights = (sines.clamp(min=0) + EPSILON) ** -0.25
    fractions: Tensor = projection @ cosines.sum(1) * unit * lengths.median() / models
    return fractions


def _projection(cosines: Tensor, weights: Tensor, dimensions: int) -> Tensor:
    """Return H such that G H Gᵀ projects onto the top left singular vectors of G · diag(weights).

    `cosines` is Gᵀ G.
    """
    values, vectors = torch.linalg.eigh(weights[:, None] * cosines * weights)  # In ascending order.
    values = values[-dimensions:]
    vectors = vectors[:, -dimensions:]
    inverse = torch.where(values > 1e-9 * values[-1].clamp(min=1e-300), 1 / values, 0)
    spanned = weights[:, None] * vectors
    projection: Tensor = spanned * inverse @ spanned.T
    return projection
