"""The hyperparameters that turn a ledger into model parameters, as integers shared by all nodes.

Learning rate, probe distance and schedule are converted to integers once. No float decides what is
added to a sum, so two nodes with the same config digest always add the same integers.

In units of 2^-shift, the unit of the sum, an entry of the largest code moves each parameter by
`step` = lr * scale * 2^shift at the learning rate's peak. An entry's *weight*, the coefficient of
its direction, is

    -round(integer(code) * pace(step) / 2^(UNIT_BITS + PACE_BITS))
    pace(step) = round(step * schedule(step) * 2^PACE_BITS)

Halves round away from zero. Code (24 bits) and pace (up to 31 + 8 bits) are multiplied exactly
before anything is rounded, so precision is limited only by the resolution of the sum. With the
usual shift of 24 a unit is 6e-8, about the resolution of float32 at 1 and far finer than bfloat16;
parameters can move by up to 128 before the sum wraps.

Schedules count an author's own steps, since no node knows those of all. They end at a tenth of the
peak and stay there (as in Hoffmann et al. 2022, arXiv 2203.15556): an entry of weight zero would
still be probed, signed and kept.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field, replace
from fractions import Fraction
from hashlib import sha256
from typing import TypeVar

import numpy as np

from p2pnode.protocols.spsa.codes import UNIT_BITS, Code, Integers, code_named

SHIFT_MAX = 30  # 1.0 must fit into the sum's 31 bits.
HORIZON_MAX = 1 << 32  # Entries of one author: a century at one per second.
PACE_BITS = 8  # Extra fractional bits, so that small learning rates change smoothly.
WEIGHT_MAX = (1 << 31) - 1  # The largest int32.
LEVEL_BITS = 16  # Fractional bits of a schedule's level, which ranges from 0 to 1.
FLOOR = (1 << LEVEL_BITS) // 10  # The final level of a schedule.
COSINE_POINTS = 256  # Linear interpolation errs by less than 2e-5, about one level.

N = TypeVar("N", int, Integers)

SCHEDULES = ("constant", "linear", "cosine")


@dataclass(frozen=True, slots=True)
class ScalarsConfig:
    """Hyperparameters of `scalars` mode. All nodes of a swarm must use the same config.

    `ScalarsConfig(lr=5e-4, epsilon=1e-2, scale=2)` is a good start for 5,000 to 100,000 parameters.
    Lower `lr` if the loss jumps, or with more nodes. Set `scale` near the median gradient magnitude
    at the start.

    Attributes:
        lr: Learning rate of SGD along a direction whose elements are +1 or -1.
        epsilon: Size of the perturbation, in each direction, that estimates a gradient.
        scale: Gradient magnitude of the largest code. Larger gradients are clipped.
        code: How gradients are quantized: "log", "linear", "sign" or "float32".
        schedule: "constant", "linear" or "cosine". The last two decay to a tenth of `lr`.
        horizon: Number of an author's entries over which the schedule decays.
        shift: Updates are accumulated in fixed point, in units of 2^-shift.

    Raises:
        ValueError: A value is invalid, or too small or large for the sum's unit.
    """

    lr: float
    epsilon: float
    scale: float
    code: str = "log"
    schedule: str = "constant"
    horizon: int = 0
    shift: int = 24
    # `epsilon` in the sum's unit.
    amount: int = field(init=False, repr=False, compare=False)
    # Weight of the largest code before the schedule, times 2^PACE_BITS.
    peak: int = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        self._check_fields()
        object.__setattr__(self, "amount", round(Fraction(self.epsilon) * (1 << self.shift)))
        object.__setattr__(
            self,
            "peak",
            round(Fraction(self.lr) * Fraction(self.scale) * (1 << self.shift + PACE_BITS)),
        )
        self._check_resolution()

    def _check_fields(self) -> None:
        code_named(self.code)
        for name in ("lr", "epsilon", "scale"):
            value = getattr(self, name)
            if (
                isinstance(value, bool)
                or not isinstance(value, int | float)
                or not 0 < value < float("inf")
            ):
                raise ValueError(f"{name} is {value!r}; expected a finite number above zero.")
        for name, maximum in (("shift", SHIFT_MAX), ("horizon", HORIZON_MAX)):
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= maximum:
                raise ValueError(f"{name} is {value!r}; expected an integer from 0 to {maximum}.")
        if self.schedule not in SCHEDULES:
            raise ValueError(
                f"unknown schedule '{self.schedule}'; choose from {', '.join(SCHEDULES)}."
            )
        if self.schedule != "constant" and not self.horizon:
            raise ValueError(
                f"the schedule '{self.schedule}' needs a horizon; set it to the number of entries "
                "per author over which the rate decays."
            )

    def _check_resolution(self) -> None:
        unit = f"the sum's unit of 2^-{self.shift}"
        if not self.amount:
            raise ValueError(
                f"epsilon {self.epsilon} is less than half of {unit}; raise epsilon or shift."
            )
        if self.amount > WEIGHT_MAX:
            raise ValueError(
                f"epsilon {self.epsilon} is too large for {unit}; lower epsilon or shift."
            )
        largest = _rounded(self.peak, PACE_BITS)
        if not largest:
            raise ValueError(
                f"lr {self.lr} times scale {self.scale} is less than half of {unit}; raise lr, "
                "scale or shift."
            )
        if largest > WEIGHT_MAX:
            raise ValueError(
                f"lr {self.lr} times scale {self.scale} overflows with {unit}; lower lr, scale or "
                "shift."
            )

    @property
    def rule(self) -> Code:
        """The code in which entries are written."""
        return code_named(self.code)

    def bounded(self, byzantine_max: int) -> ScalarsConfig:
        """Return a config that tolerates `byzantine_max` attackers, or this config if that is 0."""
        if not byzantine_max:
            return self
        base_code = self.code.partition("-")[0]
        return replace(self, code=f"{base_code}-{byzantine_max}")

    @property
    def distance(self) -> float:
        """Distance between the two sides of a probe, in units of the parameters, exactly."""
        return 2.0 * self.amount * 2.0**-self.shift

    @property
    def digest(self) -> bytes:
        """SHA-256 of the derived integers. Configs with the same effect have the same digest."""
        horizon = 0 if self.schedule == "constant" else self.horizon
        numbers = struct.pack(">QQQQd", self.peak, self.amount, horizon, self.shift, self.scale)
        return sha256(f"p2pnode/1 recipe {self.code} {self.schedule} ".encode() + numbers).digest()

    def encode(self, gradient: float) -> bytes:
        """Return the entry for `gradient`, or raise `ValueError` if it is not finite."""
        return self.rule.encode(gradient, self.scale)

    def weights(self, first: int, codes: bytes) -> Integers:
        """Return the coefficients of consecutive entries of one log, from position `first` on."""
        integers = self.rule.integers(codes)
        sizes = _rounded(
            np.abs(integers) * self._paces(first, len(integers)), UNIT_BITS + PACE_BITS
        )
        return -np.sign(integers) * sizes

    def _paces(self, first: int, count: int) -> Integers:
        if self.schedule == "constant":
            return np.full(count, self.peak, np.int64)
        steps = np.minimum(
            min(first, self.horizon) + np.arange(count, dtype=np.int64), self.horizon
        )
        return _rounded(self.peak * _levels(self.schedule, steps, self.horizon), LEVEL_BITS)


def _levels(schedule: str, steps: Integers, horizon: int) -> Integers:
    """Return each step's fraction of the peak, times 2^LEVEL_BITS.

    The fraction falls from 1 at step 0 to the floor at the horizon.
    """
    along = (steps << LEVEL_BITS) * COSINE_POINTS // horizon  # In points, times 2^LEVEL_BITS.
    if schedule == "linear":
        height = (1 << LEVEL_BITS) - along // COSINE_POINTS
    else:
        point = along >> LEVEL_BITS
        rest = along & (1 << LEVEL_BITS) - 1
        left = _COSINE[point]
        right = _COSINE[np.minimum(point + 1, COSINE_POINTS)]
        height = left - _rounded((left - right) * rest, LEVEL_BITS)
    return FLOOR + _rounded(height * ((1 << LEVEL_BITS) - FLOOR), LEVEL_BITS)


def _rounded(number: N, bits: int) -> N:
    """Divide a non-negative `number` by 2^bits, rounding halves up.

    An int64 array must leave room for adding the half.
    """
    return number + (1 << bits - 1) >> bits


# (1 + cos) / 2, times 2^LEVEL_BITS. No value is within 1e-3 of a half, so every machine's cosine
# rounds to the same integers.
_HEIGHTS = (1 + np.cos(np.linspace(0, np.pi, COSINE_POINTS + 1))) * (1 << LEVEL_BITS - 1)
_COSINE = np.rint(_HEIGHTS).astype(np.int64)
