"""The result of a run as frozen data, and the JSON document made of it.

Owns the names of the document's keys (docs/reference-cli.md), and the columns of the table that
other programs read: the keys that differ between runs, then those of `Point`, a line for each
moment of each run. Must never measure a run: `simulation` does.
"""

from __future__ import annotations

import csv
import importlib.util
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import mean, stdev
from typing import Any

from p2pnode.errors import ConfigError
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.checks import LedgerResult
from p2pnode.simulations.training.members import MemberResult

Document = dict[str, Any]  # one JSON object


@dataclass(frozen=True, slots=True)
class Point:
    """The swarm at virtual second `t`: frame bytes sent so far, local steps per node so far, test
    accuracy over live nodes.
    """

    t: float
    bytes: int
    steps: float
    accuracy_mean: float
    accuracy_min: float
    accuracy_max: float
    # With a backdoor: the share of images with its trigger that it works on, mean over nodes.
    trigger: float | None = None


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a run.

    `violations`: sentences, `swarm.checks.VIOLATIONS_MAX` at most; `isolated`: node numbers.
    """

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
    violations: list[str]
    series: list[Point]
    lost: int = 0
    dropped: int = 0
    joined: int = 0
    left: int = 0
    isolated: list[int] = field(default_factory=list)
    components: int = 1
    faults: dict[str, int] = field(default_factory=dict)
    metric: str = "accuracy"  # name of the metric in `accuracy_*` of the series
    lower_is_better: bool = False
    is_share: bool = True  # of one, shown in percent
    ledger: LedgerResult | None = None  # in ledger mode
    members: list[MemberResult] = field(default_factory=list)  # where the scenario compares them
    # from the disaster, or the end of a partition or of islands, until the overlay was connected,
    # with every node older than `grace_s` in it, and stayed so; to a second
    # (`swarm.checks.CHECK_S`). None: no such fault, or not connected at the end
    rejoined_s: float | None = None
    # Distance between the models at the end of the healed phase (`simulation.spread`).
    spread: float | None = None
    spread_control: float | None = None  # the same in the run without faults, if there was one
    # How often each random fault happened.
    injected_faults: dict[str, int] = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        """True if every check held."""
        return not self.violations

    def document(self) -> Document:
        """Return the run as one JSON document."""
        document = asdict(self) | {
            "scenario": self.scenario.name,
            "seed": self.scenario.seed,
            "isolated": len(self.isolated),
            "events_per_second": round(self.events / self.wall_seconds)
            if self.wall_seconds
            else None,
            "settings": self.scenario.values,
        }
        return {
            key: value
            for key, value in document.items()
            if value or key not in ("ledger", "members")
        }


# --- many runs ------------------------------------------------------------------------------------


def mean_series(runs: Sequence[Result]) -> list[Point]:
    """Return the mean over runs at each moment that all have measured; in place of worst and best
    node its standard error.
    """
    found = []
    for points in zip(*(run.series for run in runs), strict=False):
        values = [point.accuracy_mean for point in points]
        middle = mean(values)
        error = stdev(values) / len(values) ** 0.5
        steps = mean(point.steps for point in points)
        sent = round(mean(point.bytes for point in points))
        triggers = [point.trigger for point in points if point.trigger is not None]
        trigger = mean(triggers) if triggers else None
        found.append(
            Point(points[0].t, sent, steps, middle, middle - error, middle + error, trigger)
        )
    return found


def steps_to(series: list[Point], accuracy: float) -> float | None:
    """Return the local steps per node at which the mean accuracy first reached `accuracy`; None
    when it never did.
    """
    return next((point.steps for point in series if point.accuracy_mean >= accuracy), None)


def check_table(path: Path) -> None:
    """Raise ConfigError when `write_table` can't make a file like `path`.

    Called before long runs.
    """
    if path.suffix.lower() not in (".csv", ".parquet"):
        raise ConfigError(f"a table is a .csv or .parquet, not {path.name}; choose another name.")
    if path.suffix.lower() == ".parquet" and importlib.util.find_spec("pyarrow") is None:
        raise ConfigError("a .parquet needs pyarrow; pip install pyarrow, or take a .csv.")


def write_table(results: Sequence[Result], keys: Sequence[str], path: Path) -> None:
    """Write the series of all runs.

    `keys`: of the scenario, in columns of their own beside the seed.
    """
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
