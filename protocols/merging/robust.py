"""Helpers for merge rules that tolerate attackers.

Distances between models are estimated from a sample of each layer, so that choosing among models
reads only a few pages of each.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import (
    Model,
    Role,
    Schema,
    State,
    check_forms,
    check_names,
)
from p2pnode.protocols.merging.base import (
    Received,
    attribute_errors_to,
    merge_tensors,
    running_shares,
)
from p2pnode.protocols.merging.comparison import first_elements
from p2pnode.protocols.merging.mean import move_to_mean


def pairwise_distances(schema: Schema, local: Model, received: Sequence[Model]) -> Tensor:
    """Return the L2 distances between all models (n + 1, n + 1), float64; the own one is the first.

    NaN for an unsound one.

    Weights and biases count, normalisation layers and statistics don't. Raise BadInput for a model
    without the schema's form.
    """
    points = sample_points(schema, local, received)
    return torch.stack([torch.linalg.vector_norm(points - row, dim=1) for row in points])


def sample_points(schema: Schema, local: Model, received: Sequence[Model]) -> Tensor:
    """Return a point for each model (n + 1, elements), float64, as far from each other as the
    models are.

    See `pairwise_distances`.
    """
    check_forms(schema, local)
    rows = [_sample(schema, local)]
    for index, model in enumerate(received):
        with attribute_errors_to(index):
            check_names(schema, model)
            rows.append(_sample(schema, model))
    return torch.stack(rows)


def _sample(schema: Schema, model: Model) -> Tensor:
    """Return some elements of each tensor, each times the root of the number it stands for."""
    fractions = [torch.zeros(1, dtype=torch.float64)]
    for spec in schema.tensors:
        if spec.role is Role.WEIGHT and spec.numel:
            part = first_elements(spec, model)
            fractions.append(part * math.sqrt(spec.numel / part.numel()))
    return torch.cat(fractions)


def unweighted_models(local_weight: float, received: Received) -> list[Model]:
    """Return the received models. Weights aren't used, but invalid ones are refused."""
    running_shares(local_weight, [weight for weight, _ in received])
    return [model for _, model in received]


def max_attackers(models: int) -> int:
    """Return how many of `models` may be by attackers: less than a third, the most that any rule
    can tolerate.
    """
    return (models - 1) // 3


def smallest_indices(values: Sequence[float], count: int, first: int = 0) -> list[int]:
    """Return the indices (from `first` on) of the smallest values, in their own order."""
    ranked = sorted(
        (math.inf if math.isnan(value) else value, index)
        for index, value in enumerate(values, first)
    )
    return sorted(index for _, index in ranked[:count])


def num_kept(received: int) -> int:
    """Return how many received models to keep: all but as many as may be by attackers.

    Of two or more at least one is left out.
    """
    return max(1, received - max(1, max_attackers(received + 1)))


def mean_of_chosen(
    schema: Schema, local: Model, received: Sequence[Model], chosen: Sequence[int]
) -> State:
    """Return the plain mean of the `chosen` models, one at least; 0 is the own one."""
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
