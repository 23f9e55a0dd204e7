"""Settings of gossip learning."""

from dataclasses import dataclass
from typing import ClassVar


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipSettings:
    """Settings of `GossipMode`.

    Attributes:
        local_steps: Optimizer steps per round; fewer while the model is young. MoDeST
            uses 5, and the variance correction paper 1.
        adapts_steps: True if rounds grow while exchanges are costly; see `round_length`.
        fan_out: Active peers that receive an offer after each round. Gossip learning uses 1, and
            epidemic learning log2(n).
        merge_inputs_max: Received models per merge. The default is one less than the active view.
        cycle_s: Minimum time between the starts of two rounds, at least `Limits.round_s_min`.
        self_weight: Fixed share of the local model in a merge, in (0, 1). None weighs it by age.
    """

    mode: ClassVar[str] = "models"

    local_steps: int = 20
    adapts_steps: bool = False
    fan_out: int = 2
    merge_inputs_max: int = 4
    cycle_s: float = 0.0
    self_weight: float | None = None

    def __post_init__(self) -> None:
        if min(self.local_steps, self.fan_out, self.merge_inputs_max) < 1:
            raise ValueError("local_steps, fan_out and merge_inputs_max must be at least 1")
        if self.cycle_s < 0:
            raise ValueError("cycle_s must not be negative")
        if self.self_weight is not None and not 0 < self.self_weight < 1:
            raise ValueError("self_weight must be between 0 and 1")
