"""The hyperparameters that turn a ledger into model parameters, as integers shared by all nodes.

Learning rate and probe distance are converted to integers once. No float decides what is
added to a sum, so two nodes with the same config digest always add the same integers.

In units of 2^-shift, the unit of the sum, an entry's *weight* (the coefficient of its direction) is

    -round(integer(code) * peak / 2^(UNIT_BITS + PEAK_BITS))
    peak = round(lr * scale * 2^(shift + PEAK_BITS))

Halves round away from zero. Code (24 bits) and peak (up to 31 + 8 bits) are multiplied exactly
before anything is rounded, so precision is limited only by the resolution of the sum. With the
usual shift of 24 a unit is 6e-8, about the resolution of float32 at 1 and far finer than bfloat16;
parameters can move by up to 128 before the sum wraps.

An author applies the decay of the learning rate before it encodes a gradient, so peers need not
reproduce it.
"""

import math
import struct
from dataclasses import dataclass, field
from fractions import Fraction
from hashlib import sha256

import numpy as np

from p2pnode.protocols.spsa.codes import UNIT_BITS, Code, Integers, code_named

SHIFT_MAX = 30  # 1.0 must fit into the sum's 31 bits.
HORIZON_MAX = 1 << 32  # Entries: a century at one per second.
PEAK_BITS = 8  # Extra fractional bits, for small learning rates.
WEIGHT_MAX = (1 << 31) - 1  # The largest int32.
DECAY_MIN = 1 / 32  # Smaller gradients would leave the range of the codes.


@dataclass(frozen=True, slots=True)
class ScalarsConfig:
    """Hyperparameters of `scalars` mode.

    By default, the swarm's creator calibrates them, and its log shows the result. To tune
    them, start from those values. Lower `lr` if the loss jumps.

    Attributes:
        lr: Learning rate of SGD along a direction whose elements are +1 or -1.
        epsilon: Size of the perturbation, in each direction, that estimates a gradient.
        scale: Gradient magnitude of the largest code. Larger gradients are clipped.
        code: How gradients are quantized: "log", "sign" or "float32".
        horizon: After the swarm has made n entries, the rate is lr / sqrt(1 + n / horizon), and at
            least lr / 32. With 0 it doesn't decay, which "sign" requires. Except with "sign", it
            also warms up over the first 200 entries after each start.
        shift: Updates are accumulated in fixed point, in units of 2^-shift.

    Raises:
        ValueError: A value is invalid, or too small or large for the sum's unit.
    """

    lr: float
    epsilon: float
    scale: float
    code: str = "log"
    horizon: int = 0
    shift: int = 24
    # `epsilon` in the sum's unit.
    amount: int = field(init=False, repr=False, compare=False)
    # Weight of the largest code, times 2^PEAK_BITS.
    peak: int = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        self._check_fields()
        object.__setattr__(self, "amount", round(Fraction(self.epsilon) * (1 << self.shift)))
        object.__setattr__(
            self,
            "peak",
            round(Fraction(self.lr) * Fraction(self.scale) * (1 << self.shift + PEAK_BITS)),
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
        if self.horizon and self.code == "sign":
            raise ValueError("the code 'sign' has no magnitude that could decay; set horizon to 0.")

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
        largest = _rounded(self.peak, PEAK_BITS)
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

    @property
    def distance(self) -> float:
        """Distance between the two sides of a probe, in units of the parameters, exactly."""
        return 2.0 * self.amount * 2.0**-self.shift

    @property
    def digest(self) -> bytes:
        """SHA-256 of the derived integers. Configs with the same effect have the same digest."""
        numbers = struct.pack(
            ">QQQQd", self.peak, self.amount, self.horizon, self.shift, self.scale
        )
        # The words are part of the protocol.
        return sha256(f"p2pnode/1 recipe {self.code} constant ".encode() + numbers).digest()

    def encode(self, gradient: float, age: int = 0, *, factor_max: float = 1.0) -> bytes:
        """Return the entry for `gradient`, measured on a sum of `age` entries.

        The rate is at most `factor_max` times `lr`, unless the code is `sign`.

        Raises:
            ValueError: The gradient is not finite.
        """
        decay = max(DECAY_MIN, 1 / math.sqrt(1 + age / self.horizon)) if self.horizon else 1.0
        if math.isfinite(gradient):
            gradient = min(decay, factor_max) * max(-self.scale, min(gradient, self.scale))
        return self.rule.encode(gradient, self.scale)

    def weights(self, codes: bytes) -> Integers:
        """Return the coefficient of each entry's direction."""
        integers = self.rule.integers(codes)
        return -np.sign(integers) * _rounded(np.abs(integers) * self.peak, UNIT_BITS + PEAK_BITS)


def _rounded[N: (int, Integers)](number: N, bits: int) -> N:
    """Divide a non-negative `number` by 2^bits, rounding halves up.

    An int64 array must leave room for adding the half.
    """
    return number + (1 << bits - 1) >> bits
