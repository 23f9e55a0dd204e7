"""A member's *setup*: the facts about its training that are compared before its first update.

A learning rate or an input scale that is far from the others' is almost always a mistake, and so is
a class with another number. Each would ruin the shared model within a few rounds.
"""

import math
from dataclasses import dataclass

SETUP_RATIO = 10.0  # The inputs of honest sites differ up to about fourfold.
INPUTS_MIN = 32  # Single rows often differ tenfold.


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """A fact that can't be read reliably is empty or 0, and is not compared.

    Attributes:
        optimizer: The name of the optimizer's class.
        rate: Its base learning rate.
        input_scale: The root mean square of at least `INPUTS_MIN` inputs of the first layer.
        classes: The names of its classes, by label.
    """

    optimizer: str = ""
    rate: float = 0.0
    input_scale: float = 0.0
    classes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class RefusedMember:
    """A member that reports that its setup is far from the run's."""

    id: str  # The member's peer id.
    name: str  # Its display name.
    difference: str  # Both values, for people.


def differ_greatly(first: float, second: float) -> bool:
    """Return True if both values are known, and differ by at least `SETUP_RATIO`."""
    if not (first and second):
        return False
    ratio = max(first, second) / min(first, second)
    return ratio > SETUP_RATIO or math.isclose(ratio, SETUP_RATIO)
