"""Merge rules that tolerate attackers.

Each compares whole models first, or all values of a coordinate.

**Distances** of models are estimated from a part of each layer: rules that choose among models
before they merge any must never read more of a model than a few pages.

**TrimmedMean:** the mean of each coordinate without its largest and smallest values (Yin et al.
2018, arXiv 1803.01498). Must never weigh by peers' claims.

**ClippedGossip:** each received model pulls the own one, but no further than the median one (He et
al. 2022, arXiv 2202.01545).

Owns the bound. Must never let one model move the own one further than the nearer half of the
received ones would.

**The nearest.** These rules compare whole models first, and leave out those farthest from the
others: attackers, or strangers.

- `NearestNeighbors`: the mean of the own model and the received ones nearest to it (MoNNA,
  Farhadkhani et al. 2023, arXiv 2210.04064).
- `MultiKrum`: the mean of the models with the nearest neighbors (Blanchard et al. 2017).
- `WithoutFarthest`: any other rule, for all models but one.

Owns the choice. Must never weigh a chosen model by its author's claims, except in
`WithoutFarthest`, whose inner rule may. Must never ignore that a model is unsound because it was
left out.

**FlagAggregator:** the progress that most models have in common (Almasi et al. 2024, ICLR, arXiv
2302.05865).

Each received model is a direction away from the own one. Of all subspaces with half as many
dimensions as there are models, the rule seeks one that is close to most directions, not to all. It
solves least squares repeatedly, with less weight for directions far from the subspace (IRLS;
Mankovich and Birdal 2023, *Chordal averaging on flag manifolds*). Parts outside of the subspace are
left out. As in the authors' program, directions have one length; here it is that of the median
model, so that it means something.

Owns the subspace, which is never written down: everything follows from the inner products of
directions.

**WFAgg:** only models that pass several filters are merged (Cajaraville-Aboy et al. 2024, arXiv
2409.17754).

In the paper a model must pass two of three filters: its distance to the median of all models, its
angle to it, and its change since its author's last model. A merge rule has no memory, so the third
isn't here, and a model must pass both others. How many pass each, and the own model's weight, are
as in `NearestNeighbors`, and not taken from the paper.

Owns the two filters. Must never weigh by peers' claims.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import (
    Model,
    Role,
    Schema,
    State,
    TensorSpec,
    blocks,
    check,
    check_forms,
    check_names,
)
from p2pnode.protocols.merging.adaptive import Adaptive
from p2pnode.protocols.merging.base import (
    MergeRule,
    Received,
    blaming,
    merge_tensors,
    running_shares,
)
from p2pnode.protocols.merging.comparison import first_elements
from p2pnode.protocols.merging.mean import move_by_parts, move_to_mean


def distances(schema: Schema, own: Model, received: Sequence[Model]) -> Tensor:
    """Return the L2 distances between all models (n + 1, n + 1), float64; the own one is the first.

    NaN for an unsound one.

    Weights and biases count, normalisation layers and statistics don't. Raise BadInput for a model
    without the schema's form.
    """
    points = sampled(schema, own, received)
    return torch.stack([torch.linalg.vector_norm(points - row, dim=1) for row in points])


def sampled(schema: Schema, own: Model, received: Sequence[Model]) -> Tensor:
    """Return a point for each model (n + 1, elements), float64, as far from each other as the
    models are.

    See `distances`.
    """
    check_forms(schema, own)
    rows = [_sample(schema, own)]
    for index, model in enumerate(received):
        with blaming(index):
            check_names(schema, model)
            rows.append(_sample(schema, model))
    return torch.stack(rows)


def _sample(schema: Schema, model: Model) -> Tensor:
    """Return some elements of each tensor, each times the root of the number it stands for."""
    parts = [torch.zeros(1, dtype=torch.float64)]
    for spec in schema.tensors:
        if spec.role is Role.WEIGHT and spec.numel:
            part = first_elements(spec, model)
            parts.append(part * math.sqrt(spec.numel / part.numel()))
    return torch.cat(parts)


def _without_weights(own_weight: float, received: Received) -> list[Model]:
    """Return the received models. Weights aren't used, but invalid ones are refused."""
    running_shares(own_weight, [weight for weight, _ in received])
    return [model for _, model in received]


def attackers_borne(models: int) -> int:
    """Return how many of `models` may be by attackers: less than a third, the most that any rule
    can tolerate.
    """
    return (models - 1) // 3


@dataclass(frozen=True, slots=True)
class TrimmedMean:
    """Mean of each coordinate, without as many of the largest and of the smallest values as there
    may be attackers.

    Of three models that leaves out one on either side: the median.
    """

    name = "TrimmedMean"

    def merge(self, schema: Schema, own: Model, own_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        models = len(received) + 1
        trimmed = max(attackers_borne(models), 1 if models > 2 else 0)

        def combine(_: TensorSpec, mine: Tensor, theirs: Sequence[Iterator[Tensor]]) -> Tensor:
            for here, *there in zip(blocks(mine), *theirs, strict=True):
                ranked = torch.stack([here, *there]).sort(dim=0).values[trimmed : models - trimmed]
                low = ranked[0]
                here.copy_(low + (ranked - low).mean(0))  # so that equal values give that value
            return mine

        return merge_tensors(schema, own, _without_weights(own_weight, received), combine)


@dataclass(frozen=True, slots=True)
class ClippedGossip:
    """w' = w + Σ min(1, τ / ‖wⱼ - w‖) · (wⱼ - w) / (n + 1); τ: the distance of the median received
    model, the lower of two.
    """

    name = "ClippedGossip"

    def merge(self, schema: Schema, own: Model, own_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        models = _without_weights(own_weight, received)
        apart = distances(schema, own, models)[0, 1:].nan_to_num(nan=math.inf)
        bound = float(apart.median())
        parts = [
            min(1.0, bound / distance) / (len(models) + 1) if distance > 0 else 0.0
            for distance in apart.tolist()
        ]
        return merge_tensors(
            schema, own, models, lambda _, mine, theirs: move_by_parts(mine, parts, theirs)
        )


@dataclass(frozen=True, slots=True)
class NearestNeighbors:
    """Plain mean without the farthest models: as many as may be by attackers, and at least one if
    two or more were received.
    """

    name = "NearestNeighbors"

    def merge(self, schema: Schema, own: Model, own_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        models = _without_weights(own_weight, received)
        apart = distances(schema, own, models)[0, 1:].tolist()
        return mean_of_chosen(
            schema, own, models, [0, *smallest(apart, kept_of(len(models)), first=1)]
        )


@dataclass(frozen=True, slots=True)
class MultiKrum:
    """Plain mean without the models whose nearest neighbors are farthest: as many as may be by
    attackers.
    """

    name = "MultiKrum"

    def merge(self, schema: Schema, own: Model, own_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        models = _without_weights(own_weight, received)
        kept = len(models) + 1 - attackers_borne(len(models) + 1)
        nearest = distances(schema, own, models).square().sort(dim=1).values[:, 1:kept]
        return mean_of_chosen(schema, own, models, smallest(nearest.mean(1).tolist(), kept))


@dataclass(frozen=True, slots=True)
class WithoutFarthest:
    """Merge by `inner` without the farthest received model, where there are three or more."""

    inner: MergeRule = field(default_factory=Adaptive)
    name = "WithoutFarthest"

    def merge(self, schema: Schema, own: Model, own_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        if len(received) < 3:
            return self.inner.merge(schema, own, own_weight, received)
        apart = distances(schema, own, [model for _, model in received])[0, 1:].tolist()
        kept = smallest(apart, len(apart) - 1)
        (out,) = set(range(len(apart))).difference(kept)
        with blaming(out):
            check(schema, received[out][1])
        return self.inner.merge(schema, own, own_weight, [received[index] for index in kept])


def smallest(values: Sequence[float], count: int, first: int = 0) -> list[int]:
    """Return the indices (from `first` on) of the smallest values, in their own order."""
    ranked = sorted(
        (math.inf if math.isnan(value) else value, index)
        for index, value in enumerate(values, first)
    )
    return sorted(index for _, index in ranked[:count])


def kept_of(received: int) -> int:
    """Return how many received models to keep: all but as many as may be by attackers.

    Of two or more at least one is left out.
    """
    return max(1, received - max(1, attackers_borne(received + 1)))


def mean_of_chosen(
    schema: Schema, own: Model, received: Sequence[Model], chosen: Sequence[int]
) -> State:
    """Return the plain mean of the `chosen` models, one at least; 0 is the own one."""
    others = [index - 1 for index in chosen if index]
    first = 2 if 0 in chosen else 1
    steps = [1 / (first + index) for index in range(len(others))]

    return merge_tensors(
        schema,
        own,
        received,
        lambda _, mine, theirs: move_to_mean(mine, steps, [theirs[at] for at in others]),
    )


PASSES = 10  # of least squares; the weights hardly change after five
EPSILON = 1e-7  # of a squared sine: bounds the weight of a direction


@dataclass(frozen=True, slots=True)
class FlagAggregator:
    """w' = w + Σ P (wⱼ - w) · τ / ‖wⱼ - w‖ / (n + 1); P projects on the subspace, τ is the median
    distance, the lower of two.
    """

    name = "FlagAggregator"

    def merge(self, schema: Schema, own: Model, own_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        models = _without_weights(own_weight, received)
        # Unsound models are refused below.
        here, *there = sampled(schema, own, models).nan_to_num(0.0, 0.0, 0.0)
        parts = parts_of(torch.stack(there) - here).tolist()
        return merge_tensors(
            schema, own, models, lambda _, mine, theirs: move_by_parts(mine, parts, theirs)
        )


def parts_of(directions: Tensor) -> Tensor:
    """Return the part of each direction (n, elements), from the own model to a received one, in the
    merged step.
    """
    lengths = torch.linalg.vector_norm(directions, dim=1)
    models = len(directions) + 1
    unit = torch.where(lengths > 0, 1 / lengths, 0)
    cosines = (directions * unit[:, None]) @ (directions * unit[:, None]).T
    weights = torch.ones_like(lengths)
    for _ in range(PASSES):
        held = _projection(cosines, weights, dimensions=models // 2)
        # Squared: of the angle between each direction and the subspace.
        sines = 1 - (cosines @ held).mul(cosines).sum(1)
        weights = (sines.clamp(min=0) + EPSILON) ** -0.25
    parts: Tensor = held @ cosines.sum(1) * unit * lengths.median() / models
    return parts


def _projection(cosines: Tensor, weights: Tensor, dimensions: int) -> Tensor:
    """Return H, so that G H Gᵀ projects on the first left singular vectors of G · diag(weights);
    `cosines` is Gᵀ G.
    """
    values, vectors = torch.linalg.eigh(weights[:, None] * cosines * weights)  # ascending
    values = values[-dimensions:]
    vectors = vectors[:, -dimensions:]
    inverse = torch.where(values > 1e-9 * values[-1].clamp(min=1e-300), 1 / values, 0)
    spanned = weights[:, None] * vectors
    held: Tensor = spanned * inverse @ spanned.T
    return held


@dataclass(frozen=True, slots=True)
class WFAgg:
    """Mean of the own model and those among both the nearest to the median and the most similar to
    it in direction.
    """

    name = "WFAgg"

    def merge(self, schema: Schema, own: Model, own_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        models = _without_weights(own_weight, received)
        points = sampled(schema, own, models)
        median = points.median(0).values
        others = points[1:]
        kept = kept_of(len(models))
        near = smallest(torch.linalg.vector_norm(others - median, dim=1).tolist(), kept, first=1)
        alike = smallest(
            (-torch.cosine_similarity(others, median[None], dim=1)).tolist(), kept, first=1
        )
        return mean_of_chosen(
            schema, own, models, [0, *(index for index in near if index in alike)]
        )
