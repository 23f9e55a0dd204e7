"""Merge rules that average all models: `FedAvg`, `DecDiff` and `VarianceCorrected`.

**FedAvg:** the weighted mean, tensor by tensor (McMahan et al. 2017, Algorithm 1; here with the own
model as one of them).

Owns the mean. Must never see unchecked values: `base` hands them out.

**DecDiff:** a bounded step towards the mean of the others, tensor by tensor (Valerio et al., arXiv
2312.04504).

Owns the step: w ← w + (w̄ - w) / (‖w̄ - w‖₂ + 1), w̄ the weighted mean of the received models
alone. Theirs: the formula (of the authors' code, DecHW `aggregation_strategy.py`), the own model
not in the mean, the whole tensor as unit. Not here: their virtual teacher, which is a loss and
belongs to a task. Ours: integers and running statistics stay the node's own, and the mean is taken
as in the other rules. Must never move a tensor by more than 1.

**VarianceCorrected:** the weighted mean, with each tensor's variance restored (Tian et al., arXiv
2404.04616).

Averaging N uncorrelated tensors of variance s² leaves s²/N. The scale that Xavier's initialisation
chose is lost, and with it signal and gradients. So each averaged tensor is stretched about its mean
until its variance is the mean of the received ones ("FollowOthers" in the authors' code, the
paper's preset).

Owns the measuring and the stretching. Must never stretch beyond the target: an excess of 1 %
compounds with every merge until NaN (the authors report it after about 5,000). Variances are
measured before any mixing; the authors' in-place code measures the own one afterwards. Where they
add a constant to both variances, which damps wide layers, there is a guard instead.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import Model, Role, Schema, State, TensorSpec, blocks
from p2pnode.protocols.merging.base import (
    Received,
    merge_tensors,
    running_shares,
    shares,
    steps_to_mean,
)


@dataclass(frozen=True, slots=True)
class FedAvg:
    """(a·own + Σ wⱼ·receivedⱼ) / (a + Σ wⱼ)."""

    name = "FedAvg"

    def merge(self, schema: Schema, own: Model, own_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        steps = running_shares(own_weight, [weight for weight, _ in received])
        models = [model for _, model in received]
        return merge_tensors(
            schema, own, models, lambda _, mine, theirs: move_to_mean(mine, steps, theirs)
        )


def move_by_parts(
    mine: Tensor, parts: Sequence[float], theirs: Sequence[Iterator[Tensor]]
) -> Tensor:
    """Return `mine` + Σ partⱼ · (theirsⱼ - `mine`), written over `mine`."""
    for here, *there in zip(blocks(mine), *theirs, strict=True):
        before = here.clone()
        for part, value in zip(parts, there, strict=True):
            here.add_(value - before, alpha=part)
    return mine


def move_to_mean(
    mine: Tensor, steps: Sequence[float], theirs: Iterable[Iterator[Tensor]]
) -> Tensor:
    """Return the weighted mean of `mine` and `theirs`, written over `mine`; `steps` come from
    `running_shares`.
    """
    for step, stream in zip(steps, theirs, strict=True):
        for there, here in zip(stream, blocks(mine), strict=True):
            here.lerp_(there, step)
    return mine


@dataclass(frozen=True, slots=True)
class DecDiff:
    """Step towards the mean of the received models, by d / (d + 1) of a tensor's distance d: at
    most by 1.
    """

    name = "DecDiff"

    def merge(self, schema: Schema, own: Model, own_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        weights = [weight for weight, _ in received]
        running_shares(own_weight, weights)  # refuses invalid weights
        steps = steps_to_mean(weights)

        def combine(_: TensorSpec, mine: Tensor, theirs: Sequence[Iterator[Tensor]]) -> Tensor:
            apart = move_to_mean(torch.zeros_like(mine), steps, theirs).sub_(mine)
            distance = float(torch.linalg.vector_norm(apart, dtype=torch.float64))
            # Nearly all the way if that is short, by 1 if it is long.
            return mine.add_(apart, alpha=1 / (distance + 1))

        return merge_tensors(schema, own, [model for _, model in received], combine)


Target = Literal["received", "median"]

# Where inputs cancel, rounding leaves up to 0.9 eps of the working dtype or 0.25 eps of half
# precision (measured, 2 to 65 models, relative to their spread). Four times that is noise, and
# stretching it would make a random model.
NOISE = 4.0
HALF_NOISE = 1.0
ROUNDING = 1e-9  # of a share
# A float32 sum of squares outside these bounds, or of a spread this small beside the mean, has lost
# digits: measured again.
SQUARES_MIN = 1e-30
SQUARES_MAX = 1e30
SPREAD_MIN = 1e-4


@dataclass(frozen=True, slots=True)
class VarianceCorrected:
    """FedAvg, then w' = μ + (w̃ - μ)·√(t / Var w̃) for each weight tensor; t: the weighted mean
    variance of the `target` models.

    "median" is the weighted median of all, the lower one of two, so a peer that sends larger and
    larger weights sets no node's scale. A mean follows them, and no gate notices, since a model
    that is many times too large may still be right about its own data.

    Normalisation layers and tensors of one element are averaged only. So is a tensor whose target
    variance is zero (fresh biases) or whose mean has cancelled to rounding noise: there is no scale
    to restore.

    Without `vectors` only weight matrices are stretched. Output biases learned from skewed data
    rightly cancel, and with so few values one model can set the variance alone: an attacker's bias
    stretched an honest node's 14 times.
    """

    name = "VarianceCorrected"
    target: Target = "received"
    vectors: bool = True

    def merge(self, schema: Schema, own: Model, own_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        weights = [weight for weight, _ in received]
        steps = running_shares(own_weight, weights)
        own_share, *their_shares = (
            shares([own_weight, *weights]) if self.target == "median" else (0.0, *shares(weights))
        )

        def combine(spec: TensorSpec, mine: Tensor, theirs: Sequence[Iterator[Tensor]]) -> Tensor:
            if (
                spec.role is Role.NORM
                or spec.numel < 2
                or not (self.vectors or len(spec.shape) > 1)
            ):
                return move_to_mean(mine, steps, theirs)
            target = Spread([(moments(mine).variance, own_share)] if own_share else [])
            mean = move_to_mean(mine, steps, map(target.measuring, their_shares, theirs))
            return stretch(
                mean, target.median if self.target == "median" else target.mean, spec.dtype
            )

        return merge_tensors(schema, own, [model for _, model in received], combine)


@dataclass(slots=True)
class Spread:
    """Variances of one tensor in several models, each with that model's share: `found`."""

    found: list[tuple[float, float]]

    def measuring(self, share: float, stream: Iterator[Tensor]) -> Iterator[Tensor]:
        """Yield the pieces of one tensor unchanged, and then add its variance with this share."""
        total = Moments(0, 0.0, 0.0)
        for block in stream:
            if share:
                total += _moments(block)
            yield block
        if share:
            self.found.append((total.variance, share))

    @property
    def mean(self) -> float:
        """Return the mean by shares, which add up to one."""
        return sum(variance * share for variance, share in self.found)

    @property
    def median(self) -> float:
        """Return the least variance that models with at least half of all shares don't exceed; zero
        without any.
        """
        left = (0.5 - ROUNDING) * sum(share for _, share in self.found)
        for variance, share in sorted(self.found):
            left -= share
            if left <= 0:
                return variance
        return 0.0


@dataclass(frozen=True, slots=True)
class Moments:
    """Number of elements, their mean, and the sum of their squared deviations from it."""

    count: int
    mean: float
    squares: float

    @property
    def variance(self) -> float:
        """Return the population variance (the paper's C++; its PyTorch code has n - 1, which leaves
        the ratio as it is).
        """
        return self.squares / self.count

    def __add__(self, other: Moments) -> Moments:
        """Return the moments of both sets together: Chan, Golub, LeVeque 1979, eq. 2.1."""
        count = self.count + other.count
        apart = other.mean - self.mean
        mean = self.mean + apart * (other.count / count)
        return Moments(
            count,
            mean,
            self.squares + other.squares + apart * apart * (self.count * other.count / count),
        )


def moments(value: Tensor) -> Moments:
    """Return the moments of all elements of a float32 or float64 tensor."""
    return sum(map(_moments, blocks(value)), Moments(0, 0.0, 0.0))


def stretch(mean: Tensor, target: float, dtype: torch.dtype) -> Tensor:
    """Give `mean` the variance `target`, in place, unless there is nothing to stretch.

    `dtype`: the model's own.
    """
    found = moments(mean)
    noise = max(NOISE * torch.finfo(mean.dtype).eps, HALF_NOISE * torch.finfo(dtype).eps)
    reach = abs(found.mean) + math.sqrt(found.count * target)  # no element can end further out
    if not (
        target > 0 and found.variance > noise * noise * target and reach < torch.finfo(dtype).max
    ):
        return mean
    scale = math.sqrt(target / found.variance)
    if abs(scale - 1) > torch.finfo(mean.dtype).eps:
        # From each element to the centre; beyond it when 1 - scale < 0.
        mean.lerp_(mean.new_tensor(found.mean), 1 - scale)
    return mean


def _moments(block: Tensor) -> Moments:
    """Return the moments of a piece in two passes: the second finds the data in the cache."""
    count = block.numel()
    mean = float(block.sum()) / count
    apart = block - mean
    squares = float(torch.dot(apart, apart))
    spread_min = SPREAD_MIN * mean
    if max(SQUARES_MIN, count * spread_min * spread_min) < squares < SQUARES_MAX:
        return Moments(count, mean, squares)
    # Again in float64, about the first element, so that a constant block has a spread of exactly
    # zero.
    first = float(block[0])
    apart = block.double() - first
    total = float(apart.sum())
    squares = float(torch.dot(apart, apart)) - total * total / count
    return Moments(count, first + total / count, max(squares, 0.0))
