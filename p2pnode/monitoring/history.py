"""Writes a node's history: `metrics.jsonl` in its data directory, one JSON object a line
(docs/watching.md has the keys).

Owns the three files of a history and their bounds. `metrics.jsonl` has the newest lines; once it is
full it becomes `metrics.1.jsonl`, and its predecessor is thinned out into `metrics.2.jsonl`, which
begins with the node's first days however long it runs. Must never leave a cut line in the middle:
the next write removes a line that a kill has cut.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from p2pnode.errors import ConfigError
from p2pnode.storage.durable import write_atomically

NEWEST = "metrics.jsonl"
FULL = "metrics.1.jsonl"
THINNED = "metrics.2.jsonl"
# Each: about 12,000 lines, half a day of a node that merges every two seconds.
FILE_BYTES_MAX = 4 << 20
LINE_BYTES_MAX = 64 << 10  # an ordinary line has a few hundred
LASTING = (b'"event": "start"', b'"event": "test"')  # what curves are made of


def append(directory: Path, rows: Iterable[Mapping[str, Any]]) -> None:
    """Append `rows`. Values that are None or no finite number are left out. Raises OSError."""
    lines = b"".join(json.dumps(_known(row), ensure_ascii=False).encode() + b"\n" for row in rows)
    with (directory / NEWEST).open("a+b") as file:
        _remove_cut_line(file)
        file.write(lines)
        full = file.tell() >= FILE_BYTES_MAX
    if full:
        _rotate(directory)


def _known(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return `row` without the values that JSON can't express."""
    kept = {}
    for key, value in row.items():
        if isinstance(value, Mapping):
            value = _known(value) or None
        if value is not None and not (isinstance(value, float) and not math.isfinite(value)):
            kept[key] = value
    return kept


def _remove_cut_line(file: IO[bytes]) -> None:
    """Cut the file after its last whole line, if a kill or a full disk has left a part of a
    line.
    """
    start = file.seek(max(0, file.seek(0, os.SEEK_END) - LINE_BYTES_MAX))
    file.seek(file.truncate(start + file.read().rfind(b"\n") + 1))


def _rotate(directory: Path) -> None:
    full = directory / FULL
    thinned = directory / THINNED
    if full.exists():
        old = thinned.read_bytes().splitlines(True) if thinned.exists() else []
        lines = full.read_bytes().splitlines(True)
        # Else a kill came between the next two steps, and all of it is there already.
        if old[-1:] != lines[-1:]:
            write_atomically(thinned, _thin_out(old + lines))
    (directory / NEWEST).replace(full)


def _thin_out(lines: list[bytes]) -> list[bytes]:
    """Return the tests among `lines`, or every second, every fourth …, until they fit into a file.

    The last line always stays.
    """
    kept = [line for line in lines[:-1] if any(event in line for event in LASTING)] + lines[-1:]
    while sum(map(len, kept)) > FILE_BYTES_MAX:
        kept = kept[::-2][::-1]
    return kept


# --- reader ---------------------------------------------------------------------------------------
# Reads a node's history while the node writes it, or afterwards.
#
# Owns the order of the files, and which lines a reader has had. Never writes, and never raises for
# a line that can't be read: a kill cuts the last line, and a person who edits the file may spoil
# others.


Row = dict[str, Any]


class Reader:
    """Follows the history in a data directory: `new()` gives all rows first, later those that have
    come since, oldest first.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        # Bytes read of each file, by inode, since a full file gets another name.
        self._read: dict[int, int] = {}

    def new(self) -> list[Row]:
        """Return the rows that this reader hasn't returned yet; none without a history."""
        before = self._read
        self._read = {}
        rows: list[Row] = []
        for name in (FULL, NEWEST) if before else (THINNED, FULL, NEWEST):
            with suppress(FileNotFoundError), (self._directory / name).open("rb") as file:
                found = os.fstat(file.fileno())
                if found.st_ino not in self._read:  # else it was renamed just now
                    start = before.get(found.st_ino, 0)
                    start = file.seek(start if start <= found.st_size else 0)
                    whole = file.read()
                    whole = whole[: whole.rfind(b"\n") + 1]
                    self._read[found.st_ino] = start + len(whole)
                    rows += filter(None, map(_row, whole.splitlines()))
        return rows


def read(directory: Path, since: float = 0.0) -> list[Row]:
    """Return the rows in a data directory that are younger than `since` (Unix seconds), oldest
    first.
    """
    return [row for row in Reader(directory).new() if row["time"] > since]


def _row(line: bytes) -> Row | None:
    with suppress(ValueError, RecursionError):
        row = json.loads(line)
        if (
            isinstance(row, dict)
            and isinstance(row.get("time"), int | float)
            and isinstance(row.get("event"), str)
        ):
            return row
    return None


# --- curves ---------------------------------------------------------------------------------------
# Makes curves of histories: a figure of one or many nodes against steps, time or bytes.
#
# Owns which figures can be drawn, and the sum of counts that begin again with each start of a node.
# Draws nothing.


AXES = {"steps": "local steps", "time": "minutes", "bytes": "megabytes sent and received"}
FIGURES = (
    "test_loss",
    "train_loss",
    "merges",
    "merges_refused",
    "peers",
    "learning",
    "exchanging",
    "age",
)  # beside the task's metric


@dataclass(frozen=True, slots=True)
class Curve:
    """Line of a plot: `x` in the unit of `AXES`.

    `alone`: of a node that learns without exchange.
    """

    name: str
    x: Sequence[float]
    y: Sequence[float]
    alone: bool = False


def directories_with(names: Iterable[str], given: Iterable[Path], refusal: str) -> list[Path]:
    """Return the directories among `given` that have one of the files `names`, or else those inside
    them.

    Raises ConfigError, the directory's name and `refusal`, for a directory without any.
    """

    def has_one(directory: Path) -> bool:
        return any((directory / name).exists() for name in names)

    found: list[Path] = []
    for directory in given:
        some = [directory] if has_one(directory) else sorted(filter(has_one, directory.glob("*/")))
        if not some:
            raise ConfigError(f"{directory} {refusal}")
        found += some
    return found


def with_history(directories: Iterable[Path]) -> list[Path]:
    """Return the data directories among `directories` and inside them.

    Raises ConfigError for a directory without any history.
    """
    refusal = (
        "has no history; give the data directory of a node, or a directory of such directories"
    )
    return directories_with((NEWEST, FULL, THINNED), directories, refusal)


def curves(
    directories: Iterable[Path], metric: str | None, against: str
) -> tuple[str, list[Curve]]:
    """Return the name of the metric, and a curve for each node.

    `metric`: None is the task's, or the test loss if it has none.

    Raises ConfigError when no history has this metric.
    """
    histories = [
        [row for row in read(directory) if row["event"] in ("start", "test")]
        for directory in directories
    ]
    known = dict.fromkeys(
        name for rows in histories for row in rows for name in row.get("metrics", {})
    )
    known |= dict.fromkeys(
        name for name in FIGURES if any(name in row for rows in histories for row in rows)
    )
    if not known:
        raise ConfigError("no model was tested yet; wait for the first test")
    chosen = next(iter(known)) if metric is None else metric
    if chosen not in known:
        raise ConfigError(f"there is no figure '{chosen}'; take one of {', '.join(known)}")
    return chosen, [curve for rows in histories for curve in _of_node(rows, chosen, against)]


def _of_node(rows: Sequence[Row], metric: str, against: str) -> Iterator[Curve]:
    """Yield the node's curve, and that of its copy trained alone, unless they are empty."""
    name = next((str(row["name"]) for row in reversed(rows) if "name" in row), "?")
    for alone in (False, True):
        values = (
            row.get("alone", {}).get(metric) if alone else _value(row, metric) for row in rows
        )
        if known := [
            (x, float(y))
            for x, y in zip(_places(rows, against), values, strict=True)
            if isinstance(y, int | float)
        ]:
            yield Curve(
                f"{name} alone" if alone else name,
                [x for x, _ in known],
                [y for _, y in known],
                alone,
            )


def _value(row: Row, metric: str) -> Any:
    return row.get("metrics", {}).get(
        metric, row.get(metric) if metric in FIGURES and row["event"] == "test" else None
    )


def _places(rows: Sequence[Row], against: str) -> list[float]:
    """Return the position of each row on the axis."""
    if against == "time":
        return [(row["time"] - rows[0]["time"]) / 60 for row in rows]
    if against == "steps":
        return [float(row.get("steps", 0)) for row in rows]
    places = []
    before = 0
    last = 0
    for count in map(moved, rows):
        # counts begin again with each start
        before = before + (last if count < last else 0)
        last = count
        places.append((before + count) / 1e6)
    return places


def moved(counts: Row) -> int:
    """Return the bytes that were sent and received, of a row or a link."""
    return (counts.get("bytes_sent") or 0) + (counts.get("bytes_received") or 0)
