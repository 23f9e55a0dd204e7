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

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import Model, Role, Schema, State, TensorSpec, blocks
from p2pnode.protocols.merging.base import Received, merge_tensors, running_shares, shares
from p2pnode.protocols.merging.mean import move_to_mean

Target = Literal["received", "median"]

# Where inputs cancel, rounding leaves up to 0.9 eps of the working dtype or 0.25 eps of half
# precision (measured, 2 to 65 models, relative to their spread). Four times that is noise, and
# stretching it would make a random model.
NOISE = 4.0
HALF_NOISE = 1.0
ROUNDING = 1e-9  # Tolerance for sums of shares.
# A float32 sum of squares has lost precision if it is outside these bounds, or if the spread is
# this small relative to the mean. It is then recomputed in float64.
SQUARES_MIN = 1e-30
SQUARES_MAX = 1e30
SPREAD_MIN = 1e-4


@dataclass(frozen=True, slots=True)
class VarianceCorrected:
    """The mean, followed by w' = μ + (w̃ - μ)·√(t / Var w̃) for each weight tensor.

    Normalization layers and scalars are only averaged. So are tensors without a scale to restore:
    those whose target variance t is zero, and those whose mean has canceled to rounding noise.

    Attributes:
        target: How t is chosen. "received" is the weighted mean variance of the received models.
            "median" is the lower weighted median of all models, so that a peer who sends ever
            larger weights can't set the scale. Validation would not notice that, because a
            scaled-up model can still have a low loss.
        vectors: Whether to stretch vectors as well as matrices. Output biases that were learned on
            skewed data should cancel, and with so few values, one model can dominate the variance:
            an attacker's bias once stretched an honest node's by a factor of 14.
        vote_max: No model counts with a larger share than this in the median.
    """

    name = "VarianceCorrected"
    target: Target = "received"
    vectors: bool = True
    vote_max: float = 1.0

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        weights = [weight for weight, _ in received]
        steps = running_shares(local_weight, weights)
        if self.target == "median":
            votes = (min(share, self.vote_max) for share in shares([local_weight, *weights]))
            local_share, *received_shares = votes
        else:
            local_share = 0.0
            received_shares = list(shares(weights))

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
            mean = move_to_mean(
                tensor, steps, map(target.measuring, received_shares, streams, strict=False)
            )
            return stretch(
                mean, target.median if self.target == "median" else target.mean, spec.dtype
            )

        return merge_tensors(schema, local, [model for _, model in received], combine)


@dataclass(slots=True)
class WeightedVariances:
    """The variances of one tensor in several models, each paired with that model's share."""

    variances: list[tuple[float, float]]

    def measuring(self, share: float, stream: Iterator[Tensor]) -> Iterator[Tensor]:
        """Pass the blocks of a tensor through, and then record its variance with this share."""
        total = Moments(0, 0.0, 0.0)
        for block in stream:
            if share:
                total += _moments(block)
            yield block
        if share:
            self.variances.append((total.variance, share))

    @property
    def mean(self) -> float:
        """The weighted mean. The shares must add up to 1."""
        return sum(variance * share for variance, share in self.variances)

    @property
    def median(self) -> float:
        """The lower weighted median, or 0 if there are no variances."""
        left = (0.5 - ROUNDING) * sum(share for _, share in self.variances)
        for variance, share in sorted(self.variances):
            left -= share
            if left <= 0:
                return variance
        return 0.0


@dataclass(frozen=True, slots=True)
class Moments:
    """A count, a mean, and the sum of squared deviations from that mean."""

    count: int
    mean: float
    squares: float

    @property
    def variance(self) -> float:
        """The population variance. The authors' PyTorch code uses n - 1, with the same ratios."""
        return self.squares / self.count

    def __add__(self, other: Moments) -> Moments:
        """Combine the moments of two sets (Chan, Golub and LeVeque 1979, equation 2.1)."""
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
    """Scale `mean` in place to the variance `target`, if possible in the model's `dtype`."""
    actual = moments(mean)
    noise = max(NOISE * torch.finfo(mean.dtype).eps, HALF_NOISE * torch.finfo(dtype).eps)
    max_magnitude = abs(actual.mean) + math.sqrt(
        actual.count * target
    )  # An upper bound on any result.
    if not (
        target > 0
        and actual.variance > noise * noise * target
        and max_magnitude < torch.finfo(dtype).max
    ):
        return mean
    scale = math.sqrt(target / actual.variance)
    if abs(scale - 1) > torch.finfo(mean.dtype).eps:
        # Interpolate each element toward the center, or away from it if 1 - scale < 0.
        mean.lerp_(mean.new_tensor(actual.mean), 1 - scale)
    return mean


def _moments(block: Tensor) -> Moments:
    """Return the moments of a block. The second pass finds the data in the cache."""
    count = block.numel()
    mean = float(block.sum()) / count
    difference = block - mean
    squares = float(torch.dot(difference, difference))
    spread_min = SPREAD_MIN * mean
    if max(SQUARES_MIN, count * spread_min * spread_min) < squares < SQUARES_MAX:
        return Moments(count, mean, squares)
    # Repeat in float64, relative to the first element, so that a constant block gives exactly 0.
    first = float(block[0])
    difference = block.cpu().double() - first
    total = float(difference.sum())
    squares = float(torch.dot(difference, difference)) - total * total / count
    return Moments(count, first + total / count, max(squares, 0.0))
