"""Settings of gossip learning. Defaults name their source."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar


@dataclass(frozen=True, slots=True)
class GossipSettings:
    """Length of a round's training, number of offers, and size of a merge."""

    mode: ClassVar[str] = "models"

    # optimizer steps between two exchanges, fewer while the model is young (MoDeST uses 5, the
    # variance paper 1; guess)
    local_steps: int = 20
    # Active peers that get an offer after each round (gossip learning: 1; epidemic learning: log2
    # n).
    fan_out: int = 2
    merge_inputs_max: int = 4  # received models in one merge: a full active view but one
    # Minimum time between the starts of two rounds; 0: `Limits.round_s_min` applies.
    cycle_s: float = 0.0
    # Training goes on between two rounds, as in a user's own loop: a merge directly follows each
    # copy.
    trains_continuously: bool = False
    # Own share of a merge in (0, 1); None: by age, like the others.
    self_weight: float | None = None

    def __post_init__(self) -> None:
        if min(self.local_steps, self.fan_out, self.merge_inputs_max) < 1 or self.cycle_s < 0:
            raise ValueError(
                "local_steps, fan_out and merge_inputs_max must be at least 1, cycle_s not negative"
            )
        if self.self_weight is not None and not 0 < self.self_weight < 1:
            raise ValueError("self_weight must be between 0 and 1")
