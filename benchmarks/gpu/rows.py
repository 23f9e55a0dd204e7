"""What the benchmark measures: its rows, and the arms of a row of quality."""

from dataclasses import dataclass, field
from typing import Any

from benchmarks import BenchmarkError

ARMS = ("p2pnode", "diloco", "fedavg", "alone", "pooled")
INTERVAL_STEPS = 30  # Between two averages of DiLoCo and FedAvg.
# DiLoCo's outer optimizer: the best of three on `quality/gpt11`. Douillard et al. 2023 (arXiv
# 2311.08105) use 0.7 and 0.9.
OUTER_RATE = 1.0
OUTER_MOMENTUM = 0.8


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A model from `models.py`, and how its members train. `batch` is that of one member."""

    model: str
    members: int
    steps: int
    batch: int


@dataclass(frozen=True, slots=True, kw_only=True)
class QualityRow(Row):
    """Compares how well the arms learn. `data` is "source", "fashion-mnist" or "digits"."""

    data: str
    rate: float
    is_iid: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class CostRow(Row):
    """Compares a loop in a swarm with the bare loop.

    Members on one GPU hide each other's pauses. With `step_s`, a step is therefore an optimizer
    step on random gradients that is padded to this time, as if each member had its own GPU.
    """

    step_s: float = 0.0


ROWS: dict[str, Row] = {
    "quality/gpt11": QualityRow(
        model="gpt11", members=4, steps=2000, batch=24, data="source", rate=1.5e-3
    ),
    "quality/resnet18": QualityRow(
        model="resnet18", members=4, steps=1500, batch=64, data="fashion-mnist", rate=0.05
    ),
    "quality/gpt85": QualityRow(
        model="gpt85", members=4, steps=1000, batch=24, data="source", rate=6e-4, is_iid=True
    ),
    "cost/resnet50": CostRow(model="resnet50", members=2, steps=400, batch=128),
    "cost/124M": CostRow(model="124M", members=2, steps=400, batch=16),
    "cost/resnet50-padded": CostRow(model="resnet50", members=4, steps=1000, batch=0, step_s=0.05),
    "cost/124M-padded": CostRow(model="124M", members=4, steps=1000, batch=0, step_s=0.05),
    "cost/1B-padded": CostRow(model="1B", members=2, steps=100, batch=0, step_s=0.5),
    # These fit a CPU too, and show the costs that a GPU doesn't hide. They run only if named.
    "host/11M": CostRow(model="gpt11", members=2, steps=200, batch=0, step_s=0.1),
    "host/124M": CostRow(model="124M", members=2, steps=30, batch=0, step_s=0.1),
    # These rehearse the program on a CPU, and run only if they are named.
    "tiny/gpt": QualityRow(model="gpt0", members=2, steps=60, batch=4, data="source", rate=3e-3),
    "tiny/gpt-iid": QualityRow(
        model="gpt0", members=2, steps=60, batch=4, data="source", rate=3e-3, is_iid=True
    ),
    "tiny/resnet": QualityRow(
        model="resnet0", members=2, steps=100, batch=16, data="digits", rate=0.05
    ),
    "tiny/cost": CostRow(model="gpt0", members=2, steps=40, batch=2),
    "tiny/cost-padded": CostRow(model="resnet0", members=2, steps=40, batch=0, step_s=0.02),
}
DEFAULT_ROWS = ("quality", "cost")


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """One arm of one row, which gives one result.

    Attributes:
        interval: The steps between two averages of DiLoCo or FedAvg.
        config: The settings of p2pnode that differ from the defaults.
    """

    row: str
    arm: str
    steps: int
    seed: int
    device: str
    interval: int = INTERVAL_STEPS
    config: dict[str, Any] = field(default_factory=dict)

    @property
    def is_timed(self) -> bool:
        """True if nothing else may run meanwhile."""
        return isinstance(ROWS[self.row], CostRow)

    @property
    def processes(self) -> int:
        """The number of scripts. A baseline trains all of its members in one."""
        return ROWS[self.row].members if self.arm == "p2pnode" else 1


def select_rows(names: list[str]) -> list[str]:
    """Return the rows with these names, or in these groups. Raises `BenchmarkError`."""
    selected = []
    for name in names or DEFAULT_ROWS:
        found = [row for row in ROWS if name in (row, row.partition("/")[0])]
        if not found:
            raise BenchmarkError(f"unknown row {name!r}", "list the rows with --list")
        selected += found
    return list(dict.fromkeys(selected))


def check_arm(arm: str) -> None:
    """Raise `BenchmarkError` unless this names an arm."""
    if arm not in ARMS:
        outer_step(arm)


def outer_step(arm: str) -> tuple[float, float]:
    """Return the outer rate and momentum of FedAvg or DiLoCo. Raises `BenchmarkError`."""
    problem = BenchmarkError(f"expected {', '.join(ARMS)} or diloco:RATE:MOMENTUM, found {arm!r}")
    match arm.split(":"):
        case ["fedavg"]:
            return 1.0, 0.0
        case ["diloco"]:
            return OUTER_RATE, OUTER_MOMENTUM
        case ["diloco", rate, momentum]:
            try:
                return float(rate), float(momentum)
            except ValueError:
                raise problem from None
    raise problem
