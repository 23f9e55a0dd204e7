"""Reduce the weight of received models that are unusually far from the local model.

The more harm a poisoned model does, the farther it is from the honest ones. One merge of two or
three models doesn't show which is the outlier, but several merges do. So a node remembers recent
distances, and scales the weight of a much farther model by the inverse square of its distance.
This works with any merge rule; SECURITY.md has measurements with twenty nodes.

No peer is excluded permanently, because a distance that repeats becomes typical. Distant models
that are close to each other keep their full weight: that happens when partitions of a swarm meet,
which the merge rule handles.
"""

import math
from collections.abc import Callable, Sequence
from statistics import quantiles

from p2pnode.protocols.encoding.tensors import Model, ModelError, Schema
from p2pnode.protocols.merging.adaptive import MIN_AGREEMENT
from p2pnode.protocols.merging.comparison import PairwiseSimilarity, compare, distances, sample

# Number of remembered models, from about five merges. A longer history would lag behind a fast
# swarm.
HISTORY_LENGTH = 16
# The typical distance is the lower quartile, because half of a few peers may be attackers. Honest
# models are up to twice as far. 1.5 times the median works too, except against scaled-up models.
DISTANCE_TOLERANCE = 2.0
MIN_WEIGHT_FACTOR = 1e-6


class DistanceWeighting:
    """Remembers the distances of the models that a node received recently."""

    def __init__(self, history: tuple[float, ...] = ()) -> None:
        self.history = history  # Oldest first.

    def assess(
        self, schema: Schema, local: Model, received: Sequence[Model]
    ) -> tuple[list[float], list[float]]:
        """Return each received model's distance, and the factor by which to scale its weight.

        An invalid model has an infinite distance and keeps its full weight.
        """
        valid = []
        samples = [sample(schema, local)]
        for index, model in enumerate(received):
            try:
                samples.append(sample(schema, model))
                valid.append(index)
            except ModelError, KeyError:
                continue  # The merge rule reports the fault.
        valid_distances = distances(schema, samples[0], samples[1:])
        valid_factors = self._weight_factors(valid_distances, lambda: compare(schema, samples))

        all_distances = [math.inf] * len(received)
        factors = [1.0] * len(received)
        for index, distance, factor in zip(valid, valid_distances, valid_factors, strict=True):
            all_distances[index] = distance if math.isfinite(distance) else math.inf
            factors[index] = factor
        return all_distances, factors

    def _weight_factors(
        self, model_distances: Sequence[float], compare_all: Callable[[], PairwiseSimilarity]
    ) -> list[float]:
        """Record the distances, and return the factor by which to scale each model's weight.

        Args:
            model_distances: Distance of each received model from the local model.
            compare_all: Compares all models, the local model first. It is called only if a model
                is unusually far away.
        """
        finite = [distance for distance in model_distances if math.isfinite(distance)]
        recent = [*self.history, *finite]
        self.history = tuple(recent[-HISTORY_LENGTH:])
        typical = quantiles(recent, n=4, method="inclusive")[0] if len(recent) > 1 else sum(recent)
        limit = DISTANCE_TOLERANCE * typical
        if typical == 0 or not any(distance > limit for distance in finite):
            return [1.0] * len(model_distances)

        similarity = compare_all()
        is_unrelated = (similarity.agreement[0] < MIN_AGREEMENT).tolist()
        is_close = (similarity.distance <= limit).tolist()
        rows = range(1, len(model_distances) + 1)
        factors = []
        for row, distance in zip(rows, model_distances, strict=True):
            has_neighbor = any(is_close[row][other] for other in rows if other != row)
            is_from_other_partition = is_unrelated[row] and has_neighbor
            is_far = limit < distance < math.inf and not is_from_other_partition
            factors.append(max(MIN_WEIGHT_FACTOR, (limit / distance) ** 2) if is_far else 1.0)
        return factors
