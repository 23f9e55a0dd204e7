"""The result of a run, as a record, a JSON document (docs/reference/cli.md) and a table."""

from __future__ import annotations

import csv
import importlib.util
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import mean, stdev
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.ledger_checks import LedgerResult
from p2pnode.simulations.training.members import MemberResult
from p2pnode.simulations.violations import InvariantViolation, format_violations

Document = dict[str, Any]  # A JSON object.


@dataclass(frozen=True, slots=True)
class Point:
    """The swarm at virtual time `t`: bytes sent, mean local steps, and the nodes' test metric."""

    t: float
    bytes: int
    steps: float
    accuracy_mean: float
    accuracy_min: float
    accuracy_max: float
    # With a backdoor attack: its success rate on marked images, averaged over the nodes.
    trigger: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The result of a run. `isolated` lists the nodes that ended without a peer."""

    scenario: Scenario
    trace_hash: str
    virtual_seconds: float
    wall_seconds: float
    nodes: int
    parameters: int
    events: int
    messages: int
    bytes: int
    merges: int
    merges_refused: int
    violations: list[InvariantViolation]
    violations_omitted: int = 0  # Those beyond `VIOLATIONS_MAX`.
    series: list[Point]
    lost: int = 0
    dropped: int = 0
    joined: int = 0
    left: int = 0
    isolated: list[int] = field(default_factory=list)
    components: int = 1
    faults: dict[str, int] = field(default_factory=dict)
    metric: str = "accuracy"  # What the `accuracy_*` fields of the series measure.
    lower_is_better: bool = False
    is_share: bool = True  # The metric is a fraction, and is shown as a percentage.
    ledger: LedgerResult | None = None  # Only in the ledger modes.
    members: list[MemberResult] = field(default_factory=list)  # Only with `compare_members`.
    # Time from a disaster, or from the end of a partition, until the overlay was connected for
    # good. Nodes younger than `grace_s` don't count, and the resolution is `CHECK_S`. None if there
    # was no such fault, or if the overlay is not connected at the end.
    rejoined_s: float | None = None
    # Distance between the models at the end of the healed phase; see `spread.spread`.
    spread: float | None = None
    spread_control: float | None = None  # The same for the control run, if there was one.
    # How often each random fault happened.
    injected_faults: dict[str, int] = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        """True if every check passed."""
        return not self.violations

    @property
    def num_violations(self) -> int:
        """Number of violations, including those that were only counted."""
        return len(self.violations) + self.violations_omitted

    @property
    def violation_messages(self) -> list[str]:
        """The violations, formatted for the user."""
        return format_violations(self.violations, self.violations_omitted)

    def document(self) -> Document:
        """Return the run as one JSON document."""
        document = asdict(self) | {
            "scenario": self.scenario.name,
            "seed": self.scenario.seed,
            "isolated": len(self.isolated),
            "violations": self.violation_messages,
            "events_per_second": round(self.events / self.wall_seconds)
            if self.wall_seconds
            else None,
            "settings": self.scenario.values,
        }
        del document["violations_omitted"]
        for optional in ("ledger", "members"):
            if not document[optional]:
                del document[optional]
        return document


# --- many runs ------------------------------------------------------------------------------------


def mean_series(runs: Sequence[Result]) -> list[Point]:
    """Average the series of several runs. Minimum and maximum become the mean ± standard error."""
    series = []
    for points in zip(*(run.series for run in runs), strict=False):
        values = [point.accuracy_mean for point in points]
        middle = mean(values)
        error = stdev(values) / len(values) ** 0.5
        steps = mean(point.steps for point in points)
        sent = round(mean(point.bytes for point in points))
        triggers = [point.trigger for point in points if point.trigger is not None]
        trigger = mean(triggers) if triggers else None
        series.append(
            Point(points[0].t, sent, steps, middle, middle - error, middle + error, trigger)
        )
    return series


def steps_to(series: list[Point], accuracy: float) -> float | None:
    """Return the steps per node at which the mean accuracy first reached `accuracy`, if it did."""
    return next((point.steps for point in series if point.accuracy_mean >= accuracy), None)


def check_table(path: Path) -> None:
    """Raise `ConfigError` now if `write_table` would not support `path` after a long run."""
    if path.suffix.lower() not in (".csv", ".parquet"):
        raise ConfigError(
            f"invalid --out file {path.name}: expected a .csv or .parquet file.",
            code=ErrorCode.INVALID_VALUE,
            subject="--out",
        )
    if path.suffix.lower() == ".parquet" and importlib.util.find_spec("pyarrow") is None:
        raise ConfigError(
            "a .parquet file needs pyarrow; pip install pyarrow, or write a .csv file.",
            code=ErrorCode.MISSING_PACKAGE,
            subject="pyarrow",
        )


def write_table(results: Sequence[Result], keys: Sequence[str], path: Path) -> None:
    """Write one row per point of each run, with columns for the seed and the scenario `keys`."""
    lines = [
        {key: _value(result, key) for key in [*keys, "seed"]} | asdict(point)
        for result in results
        for point in result.series
    ]
    if path.suffix.lower() == ".csv":
        with path.open("w", newline="", encoding="utf-8") as file:
            writer = csv.DictWriter(file, list(lines[0]))
            writer.writeheader()
            writer.writerows(lines)
        return
    import pyarrow
    from pyarrow import parquet

    parquet.write_table(pyarrow.Table.from_pylist(lines), path)


def _value(result: Result, key: str) -> Any:
    """Return a scenario's value as one cell."""
    table, _, name = key.partition(".")
    value = result.scenario.limits.get(name) if name else getattr(result.scenario, table)
    return " ".join(map(str, value)) if isinstance(value, tuple) else value
