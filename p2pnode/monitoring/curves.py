"""Turn nodes' histories into curves of a metric against steps, the plan, time or bytes."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.monitoring.directories import directories_containing, latest_run_directory
from p2pnode.storage.directory import RUNS
from p2pnode.storage.history import DOWNSAMPLED, NEWEST, PREVIOUS, Row, read, total_bytes

# The keys of a history row that can be plotted, besides the task's metric.
BUILTIN_METRICS = (
    "test_loss",
    "train_loss",
    "merges",
    "merges_refused",
    "peers",
    "members_absent",
    "learning",
    "exchanging",
    "age",
)


class XAxis(StrEnum):
    """The quantity on the horizontal axis."""

    STEPS = "steps"
    PLAN = "plan"
    TIME = "time"
    BYTES = "bytes"


AXIS_LABELS = {
    XAxis.STEPS: "local steps",
    XAxis.PLAN: "percent of the plan",
    XAxis.TIME: "minutes",
    XAxis.BYTES: "megabytes sent and received",
}


@dataclass(frozen=True, slots=True)
class Curve:
    """One line of a plot.

    Attributes:
        x: Positions, in the unit that `AXIS_LABELS` names.
        alone: True for the baseline: a copy of the node's model that never merges.
    """

    name: str
    x: Sequence[float]
    y: Sequence[float]
    alone: bool = False


def with_history(directories: Iterable[Path]) -> list[Path]:
    """Return the directories with a history among `directories` or directly inside them.

    A data directory stands for its latest run.

    Raises:
        ConfigError: One of `directories` has none.
    """
    file_names = (NEWEST, PREVIOUS, DOWNSAMPLED)
    patterns = [*file_names, *(f"{RUNS}/*/{name}" for name in file_names)]
    found = directories_containing(patterns, directories, description="history")
    return [latest_run_directory(directory) for directory in found]


def curves(
    directories: Sequence[Path], metric: str | None, x_axis: XAxis
) -> tuple[str, list[Curve]]:
    """Return the name of the plotted metric and each node's curves.

    Args:
        directories: The directories of the runs.
        metric: What to plot. None selects the task's metric, or the test loss if it has none.
        x_axis: What to plot it against.

    Raises:
        ConfigError: No history contains the metric, or a node has no plan to plot it against.
    """
    histories = [
        [row for row in read(directory) if row["event"] in ("start", "test")]
        for directory in directories
    ]
    all_rows = [row for rows in histories for row in rows]
    names = [name for row in all_rows for name in row.get("metrics", {})]
    names += [name for name in BUILTIN_METRICS if any(name in row for row in all_rows)]
    if not names:
        raise ConfigError(
            "no model has been evaluated yet",
            "wait for the first evaluation",
            code=ErrorCode.NO_NODE_DATA,
        )
    if metric is None:
        metric = names[0]
    if metric not in names:
        raise ConfigError(
            f"unknown metric '{metric}': expected one of {', '.join(dict.fromkeys(names))}",
            code=ErrorCode.UNKNOWN_NAME,
            subject="--metric",
        )
    nodes = [_node_name(rows) for rows in histories]
    result: list[Curve] = []
    for directory, node, rows in zip(directories, nodes, histories, strict=True):
        label = node if nodes.count(node) == 1 else f"{directory.name} {node}"
        result += _node_curves(label, rows, metric, x_axis)
    return metric, result


def _node_name(rows: Sequence[Row]) -> str:
    return next((str(row["name"]) for row in reversed(rows) if "name" in row), "?")


def _node_curves(name: str, rows: Sequence[Row], metric: str, x_axis: XAxis) -> Iterator[Curve]:
    """Yield a node's curve and its baseline, unless they are empty."""
    positions = _positions(rows, x_axis)
    for alone in (False, True):
        xs = []
        ys = []
        for position, row in zip(positions, rows, strict=True):
            value = row.get("alone", {}).get(metric) if alone else _value(row, metric)
            if isinstance(value, int | float):
                xs.append(position)
                ys.append(float(value))
        if xs:
            yield Curve(f"{name} alone" if alone else name, xs, ys, alone=alone)


def _value(row: Row, metric: str) -> Any:
    if metric in row.get("metrics", {}):
        return row["metrics"][metric]
    return row.get(metric) if metric in BUILTIN_METRICS and row["event"] == "test" else None


def _plan(rows: Sequence[Row]) -> int:
    for row in reversed(rows):
        if row.get("plan"):
            return int(row["plan"])
    raise ConfigError(
        f"the run of {_node_name(rows)} has no plan",
        "plot it against steps",
        code=ErrorCode.INVALID_VALUE,
        subject="--against",
    )


def _positions(rows: Sequence[Row], x_axis: XAxis) -> list[float]:
    if x_axis == XAxis.TIME:
        return [(row["time"] - rows[0]["time"]) / 60 for row in rows]
    if x_axis == XAxis.STEPS:
        return [float(row.get("steps", 0)) for row in rows]
    if x_axis == XAxis.PLAN:
        plan = _plan(rows)
        return [100 * row.get("steps", 0) / plan for row in rows]
    positions = []
    earlier_starts = 0
    previous = 0
    for current in map(total_bytes, rows):
        if current < previous:  # The counters restart with the node.
            earlier_starts += previous
        previous = current
        positions.append((earlier_starts + current) / 1e6)
    return positions
