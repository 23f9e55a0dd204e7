"""The settings of a race. Both environments import this module, so it has no dependencies."""

from dataclasses import dataclass

# The variants of each system. The first is the default.
VARIANTS = {
    "alone": ("plain", "moving-average"),
    "p2pnode": ("defaults",),
    "flower": ("fedavg", "fedavgm"),
    "hivemind": ("8-bit", "float16"),
    "ddp": ("rank-2", "rank-1", "rank-4"),
}
MEMBERS = 4
SERVER = MEMBERS  # The host of Flower's server.
BATCH_SIZE = 32
STEP_S = 0.1  # Steps are padded to this duration.
STEPS = 6000  # The length of a script that is not stopped.
TARGETS = {"similar": 0.87, "skewed": 0.83}  # Test accuracies, by the division of the data.

# The model has a twentieth of 10 M parameters, and the links get a twentieth of these rates.
SCALE = 20
UP_MBITS = 20
DOWN_MBITS = 100
ROUND_TRIP_S = 0.06
QUEUE_S = 0.25


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """Everything that identifies a race.

    Attributes:
        system: A key of `VARIANTS`.
        data: A key of `TARGETS`.
        rate: Adam's learning rate.
        interval: Steps per member between two exchanges, or 0 if the system chooses.
        seed: Selects the initial weights, the members' data and the batches.
    """

    system: str
    variant: str
    data: str
    rate: float
    interval: int
    seed: int

    @property
    def members(self) -> int:
        return 1 if self.system == "alone" else MEMBERS
