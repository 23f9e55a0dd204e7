"""Read an optimizer's learning rates, and rarely wait for a GPU to do so."""

import math
from numbers import Real
from typing import Any

from torch import Tensor

READ_INTERVAL_STEPS = 16


def read_rate(value: object) -> float:
    """Return a learning rate, or 0 if there is none. This waits for the GPU if it is on one."""
    if isinstance(value, Tensor) and value.numel() == 1:
        value = value.item()
    return float(value) if isinstance(value, Real) and 0 < float(value) < math.inf else 0.0


def scheduled_base(group: dict[str, Any]) -> object:
    """Return the rate that a scheduler scales in a parameter group, or None without a scheduler."""
    return group.get("max_lr", group.get("initial_lr"))


class RateReader:
    """Like `read_rate`, but a rate on a GPU may be `READ_INTERVAL_STEPS` old."""

    def __init__(self) -> None:
        self._steps = 0
        self._rates: dict[int, tuple[Tensor, float]] = {}  # The tensor keeps its id from reuse.

    def count_step(self) -> None:
        """Record that a step begins."""
        self._steps += 1
        if not self._steps % READ_INTERVAL_STEPS:
            self._rates.clear()

    def read(self, value: object) -> float:
        """Return a learning rate, or 0 if there is none."""
        if not isinstance(value, Tensor) or value.is_cpu:
            return read_rate(value)
        if id(value) not in self._rates:
            self._rates[id(value)] = value, read_rate(value)
        return self._rates[id(value)][1]
