"""Helpers for merge rules that tolerate attackers.

Distances between models are estimated from a sample of each layer, so that choosing among models
reads only a few pages of each.
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import Model, Role, Schema, State, check_forms, check_names
from p2pnode.protocols.merging.base import (
    Received,
    attribute_errors_to,
    merge_tensors,
    running_shares,
)
from p2pnode.protocols.merging.comparison import first_elements
from p2pnode.protocols.merging.mean import move_to_mean


def pairwise_distances(schema: Schema, local: Model, received: Sequence[Model]) -> Tensor:
    """Return the L2 distances between all models, as a float64 matrix with the local model first.

    Weights and biases count; normalization layers and statistics don't. A non-finite model has NaN
    distances.

    Raises:
        InvalidReceivedModel: A received model doesn't match the schema.
    """
    points = sample_points(schema, local, received)
    return torch.stack([torch.linalg.vector_norm(points - row, dim=1) for row in points])


def sample_points(schema: Schema, local: Model, received: Sequence[Model]) -> Tensor:
    """Return one row per model, such that distances between rows estimate those between models."""
    check_forms(schema, local)
    rows = [_sample(schema, local)]
    for index, model in enumerate(received):
        with attribute_errors_to(index):
            check_names(schema, model)
            rows.append(_sample(schema, model))
    return torch.stack(rows)


def _sample(schema: Schema, model: Model) -> Tensor:
    """Return the first elements of each tensor, scaled to represent the whole tensor."""
    fractions = [torch.zeros(1, dtype=torch.float64, device="cpu")]
    for spec in schema.tensors:
        if spec.role is Role.WEIGHT and spec.numel:
            part = first_elements(spec, model)
            fractions.append(part * math.sqrt(spec.numel / part.numel()))
    return torch.cat(fractions)


def unweighted_models(local_weight: float, received: Received) -> list[Model]:
    """Validate the weights, and return the received models without them."""
    running_shares(local_weight, [weight for weight, _ in received])
    return [model for _, model in received]


def max_attackers(models: int) -> int:
    """Return the largest number below a third of `models`, which no rule can improve on."""
    return (models - 1) // 3


def smallest_indices(values: Sequence[float], count: int, first: int = 0) -> list[int]:
    """Return the sorted indices of the `count` smallest values, numbered from `first`."""
    ranked = sorted(
        (math.inf if math.isnan(value) else value, index)
        for index, value in enumerate(values, first)
    )
    return sorted(index for _, index in ranked[:count])


def num_kept(received: int) -> int:
    """Return how many received models to keep. Of two or more, at least one is dropped."""
    return max(1, received - max(1, max_attackers(received + 1)))


def mean_of_chosen(
    schema: Schema, local: Model, received: Sequence[Model], chosen: Sequence[int]
) -> State:
    """Return the unweighted mean of the `chosen` models, where 0 is the local model."""
    others = [index - 1 for index in chosen if index]
    first = 2 if 0 in chosen else 1
    steps = [1 / (first + index) for index in range(len(others))]

    return merge_tensors(
        schema,
        local,
        received,
        lambda _, tensor, streams: move_to_mean(
            tensor, steps, [streams[index] for index in others]
        ),
    )
