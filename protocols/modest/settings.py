"""Settings of `modest` mode."""

from dataclasses import dataclass
from typing import ClassVar

MIN_TRAINERS = 2  # A single trainer would lead every round and learn only from its local data.


@dataclass(frozen=True, slots=True, kw_only=True)
class ModestSettings:
    """How many members train in a round, and for how long.

    Attributes:
        trainers: Trainers per round, including the aggregator. The paper uses 10.
        local_steps: Optimizer steps per trainer. The paper uses 5; the default matches `models`
            mode.
        adapts_steps: As in `models` mode.
        cycle_s: Minimum time between the starts of two rounds. `Limits.round_s_min` also applies.
    """

    mode: ClassVar[str] = "modest"

    trainers: int = 10
    local_steps: int = 20
    adapts_steps: bool = False
    cycle_s: float = 0.0

    def __post_init__(self) -> None:
        if self.trainers < MIN_TRAINERS:
            raise ValueError(f"trainers must be at least {MIN_TRAINERS}, got {self.trainers}")
        if self.local_steps < 1 or self.cycle_s < 0:
            raise ValueError("local_steps must be at least 1, and cycle_s not negative")
