"""Choose a `ScalarsConfig` from forward passes alone, without changing the model.

A perturbation by r along a random direction changes a batch's loss by an odd part (f₊ - f₋) / 2,
which is the signal, and by an even part (f₊ + f₋) / 2 - f₀, which is the price of curvature. The
*radius* is the r at which their means are equal. For a quadratic loss it is proportional to
|gradient| / trace(Hessian), and so to the best length of a step (Malladi et al. 2023, arXiv
2305.17333, section 4). A bounded reward may never get that much worse. Its radius ends where the
signal stops growing. Neither depends on the unit or the offset of the loss.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial

import numpy as np
import torch
from torch import nn

from p2pnode.protocols.encoding.tensors import HALF_DTYPES
from p2pnode.protocols.spsa.config import SHIFT_MAX, ScalarsConfig
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.identity import PeerId, log_id

Loss = Callable[[], float]

NUM_BATCHES = 24
RADII = tuple(4.0**exponent for exponent in range(-8, 3))
PASSES_MAX = 2 * NUM_BATCHES * (len(RADII) + 3)  # Also the center, and two values of epsilon.
SATURATED = 0.7  # The fraction of the largest signal from which it counts as no longer growing.
HALF_TIE_PER_RADIUS = 0.05  # In half precision, closer perturbations tie by rounding alone.
# These were chosen together.
SMOOTH_EPSILON_PER_RADIUS = 0.2
STEPPED_EPSILON_PER_RADIUS = 0.8  # If small perturbations tie, as with an accuracy.
WIDE_EPSILON_PER_RADIUS = 5.0  # If that also costs little, as at the level of chance.
WIDE_COST_MAX = 3.0  # The even part over the odd part. A pretrained model has over 10.
STEP_PER_RADIUS = 0.08  # For the largest code.
SCALE_PER_GRADIENT = 1.5  # Relative to the mean magnitude.
HORIZON = 800
RADIUS_BITS = 21  # Of the sum's 31, so parameters can move by 1,000 radii.


@dataclass(frozen=True, slots=True, kw_only=True)
class _Response:
    """The mean changes of the loss at one distance. `signal` leaves out ties."""

    odd: float
    even: float
    signal: float
    is_mostly_worse: bool
    is_mostly_tied: bool


def calibrate(module: nn.Module, losses: Sequence[Loss]) -> ScalarsConfig:
    """Return step sizes for `module`, after about 20 evaluations of each loss.

    Args:
        module: The model. Its parameters are restored exactly, so guests need not download them.
        losses: Each computes the model's current loss on one batch, and may return NaN.

    Raises:
        ValueError: The losses don't respond to the parameters, or the model can't be trained.
    """
    provisional = ScalarsConfig(lr=1.0, epsilon=1.0, scale=1.0)
    model = SpsaModel(module.eval(), provisional, bytes(16), log_id(PeerId(bytes(32)), 0))
    with torch.no_grad():
        batches = [(loss, center) for loss in losses if np.isfinite(center := loss())]
        noise = sum(abs(loss() - center) for loss, center in batches) / max(1, len(batches))
    is_half = any(value.dtype in HALF_DTYPES for value in module.parameters())
    measure = cache(partial(_measure, model, batches))
    try:
        radius = _find_radius(measure)
        epsilon = _choose_epsilon(measure, radius, is_half=is_half)
        response = measure(epsilon) if radius else None
    finally:
        model.restore_base()
    if response is None or not response.signal:
        raise ValueError("the loss or reward is not finite, or seldom changes with the parameters")
    if noise > response.odd:
        raise ValueError("the loss or reward is mostly noise; draw random numbers only from torch")
    scale = SCALE_PER_GRADIENT * response.signal / epsilon
    return ScalarsConfig(
        lr=_rounded(STEP_PER_RADIUS * radius / scale),
        epsilon=_rounded(epsilon),
        scale=_rounded(scale),
        horizon=HORIZON,
        shift=min(SHIFT_MAX, math.floor(RADIUS_BITS - math.log2(radius))),
    )


def _find_radius(measure: Callable[[float], _Response | None]) -> float:
    """Return the radius, or 0 if there is no signal."""
    radii = [0.0]
    signals = [0.0]
    previous_ratio = 0.0
    curved_at = RADII[-1]
    for radius in RADII:
        response = measure(radius)
        if response is None:
            break
        radii.append(radius)
        signals.append(response.odd)
        ratio = response.even / response.odd if response.odd else 0.0
        # Among ties, a single changed answer would reach a ratio of 1.
        if ratio >= 1 and response.is_mostly_worse:
            curved_at = float(np.interp(1, [previous_ratio, ratio], radii[-2:]))
            break
        previous_ratio = min(ratio, 1.0)
    if not any(signals):
        return 0.0
    saturated_at = np.interp(SATURATED * max(signals), np.maximum.accumulate(signals), radii)
    return min(curved_at, float(saturated_at))


def _choose_epsilon(
    measure: Callable[[float], _Response | None], radius: float, *, is_half: bool
) -> float:
    """A stepped reward is smoothed by a wide perturbation, unless that ruins the model."""
    closest = measure(HALF_TIE_PER_RADIUS * radius if is_half else RADII[0])
    if closest is not None and not closest.is_mostly_tied:
        return SMOOTH_EPSILON_PER_RADIUS * radius
    wide = measure(WIDE_EPSILON_PER_RADIUS * radius)
    if wide is not None and wide.even < WIDE_COST_MAX * wide.odd:
        return WIDE_EPSILON_PER_RADIUS * radius
    return STEPPED_EPSILON_PER_RADIUS * radius


def _measure(
    model: SpsaModel, batches: Sequence[tuple[Loss, float]], distance: float
) -> _Response | None:
    """Return None if a loss is not finite. A batch has the same direction at every distance."""
    changes = np.array(
        [
            np.subtract(model.losses_around(step, loss, distance), center)
            for step, (loss, center) in enumerate(batches)
        ]
    )
    if not changes.size or not np.isfinite(changes).all():
        return None
    odd = np.abs(changes[:, 0] - changes[:, 1]) / 2
    even = changes.mean(1)
    return _Response(
        odd=float(odd.mean()),
        even=float(even.mean()),
        signal=float(odd.sum() / max(1, np.count_nonzero(odd))),
        is_mostly_tied=not np.median(odd),
        is_mostly_worse=bool(np.median(even) > 0),
    )


def _rounded(value: float) -> float:
    """Keep three digits, so that users can copy the value."""
    return float(f"{value:.3g}")
