"""The weighted mean, with each tensor's variance restored (Tian et al., arXiv 2404.04616).

Averaging N uncorrelated tensors of variance s² leaves s²/N. That loses the scale of the Xavier
initialization, and with it the signal and the gradients. So each averaged tensor is stretched
about its mean until its variance is the mean of the received variances ("FollowOthers" in the
authors' code, and the paper's default).

A tensor is never stretched beyond the target: an excess of 1% compounds with every merge until the
weights are NaN (after about 5,000 merges, according to the authors). There are two differences
from the authors' code. All variances are measured before mixing, and a guard replaces the constant
that they add to both variances, which damps wide layers.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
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
)
from p2pnode.protocols.merging.mean import move_to_mean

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

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        weights = [weight for weight, _ in received]
        steps = running_shares(local_weight, weights)
        local_share, *received_shares = (
            shares([local_weight, *weights]) if self.target == "median" else (0.0, *shares(weights))
        )

        def combine(
            spec: TensorSpec, tensor: Tensor, streams: Sequence[Iterator[Tensor]]
        ) -> Tensor:
            if (
                spec.role is Role.NORM
                or spec.numel < 2
                or not (self.vectors or len(spec.shape) > 1)
            ):
                return move_to_mean(tensor, steps, streams)
            target = WeightedVariances(
                [(moments(tensor).variance, local_share)] if local_share else []
            )
            mean = move_to_mean(tensor, steps, map(target.measuring, received_shares, streams))
            return stretch(
                mean, target.median if self.target == "median" else target.mean, spec.dtype
            )

        return merge_tensors(schema, local, [model for _, model in received], combine)


@dataclass(slots=True)
class WeightedVariances:
    """Variances of one tensor in several models, each with that model's share: `actual`."""

    variances: list[tuple[float, float]]

    def measuring(self, share: float, stream: Iterator[Tensor]) -> Iterator[Tensor]:
        """Yield the pieces of one tensor unchanged, and then add its variance with this share."""
        total = Moments(0, 0.0, 0.0)
        for block in stream:
            if share:
                total += _moments(block)
            yield block
        if share:
            self.variances.append((total.variance, share))

    @property
    def mean(self) -> float:
        """Return the mean by shares, which add up to one."""
        return sum(variance * share for variance, share in self.variances)

    @property
    def median(self) -> float:
        """Return the least variance that models with at least half of all shares don't exceed; zero
        without any.
        """
        left = (0.5 - ROUNDING) * sum(share for _, share in self.variances)
        for variance, share in sorted(self.variances):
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
        difference = other.mean - self.mean
        mean = self.mean + difference * (other.count / count)
        return Moments(
            count,
            mean,
            self.squares
            + other.squares
            + difference * difference * (self.count * other.count / count),
        )


def moments(value: Tensor) -> Moments:
    """Return the moments of all elements of a float32 or float64 tensor."""
    return sum(map(_moments, blocks(value)), Moments(0, 0.0, 0.0))


def stretch(mean: Tensor, target: float, dtype: torch.dtype) -> Tensor:
    """Give `mean` the variance `target`, in place, unless there is nothing to stretch.

    `dtype`: the model's own.
    """
    actual = moments(mean)
    noise = max(NOISE * torch.finfo(mean.dtype).eps, HALF_NOISE * torch.finfo(dtype).eps)
    max_magnitude = abs(actual.mean) + math.sqrt(
        actual.count * target
    )  # no element can end further out
    if not (
        target > 0
        and actual.variance > noise * noise * target
        and max_magnitude < torch.finfo(dtype).max
    ):
        return mean
    scale = math.sqrt(target / actual.variance)
    if abs(scale - 1) > torch.finfo(mean.dtype).eps:
        # From each element to the center; beyond it when 1 - scale < 0.
        mean.lerp_(mean.new_tensor(actual.mean), 1 - scale)
    return mean


def _moments(block: Tensor) -> Moments:
    """Return the moments of a piece in two passes: the second finds the data in the cache."""
    count = block.numel()
    mean = float(block.sum()) / count
    difference = block - mean
    squares = float(torch.dot(difference, difference))
    spread_min = SPREAD_MIN * mean
    if max(SQUARES_MIN, count * spread_min * spread_min) < squares < SQUARES_MAX:
        return Moments(count, mean, squares)
    # Again in float64, about the first element, so that a constant block has a spread of exactly
    # zero.
    first = float(block[0])
    difference = block.double() - first
    total = float(difference.sum())
    squares = float(torch.dot(difference, difference)) - total * total / count
    return Moments(count, first + total / count, max(squares, 0.0))
