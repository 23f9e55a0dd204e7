"""The settings of a run. Both environments import this module, so it has no dependencies."""

from __future__ import annotations

from dataclasses import dataclass

SYSTEMS = ("alone", "p2pnode", "hivemind", "flower", "pooled")
BASELINES = ("alone", "pooled")  # These run in one process.
MEMBERS = 4
STEPS = 400
BATCH_SIZE = 32
CURVE_INTERVAL = 40
KILL_STEP = 203
TUNING_SEED = 0
TIMEOUT_S = 600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """Everything that identifies a run.

    Attributes:
        system: One of `SYSTEMS`.
        rate: The initial learning rate.
        interval: Steps per member between averaging rounds, for hivemind and Flower.
        momentum: Flower's server momentum. Zero selects FedAvg, and other values FedAvgM.
        step_s: The minimum duration of a step, which imitates a larger model.
        kill: Whether the last member receives SIGKILL at `KILL_STEP`.
        skewed: Whether the members have no class in common. Otherwise their data is IID.
        seed: Selects the initial weights, the members' data and the batches.
    """

    system: str
    rate: float
    interval: int
    momentum: float
    step_s: float
    kill: bool
    skewed: bool
    seed: int

    @property
    def members(self) -> int:
        return 1 if self.system in BASELINES else MEMBERS

    @property
    def survivors(self) -> int:
        return self.members - 1 if self.kill else self.members
