"""Write and read the metric history of a run, in JSON Lines format.

The history is bounded by rotation through three files. `metrics.jsonl` holds the newest rows. When
it is full, it becomes `metrics.1.jsonl`, whose previous content is downsampled into
`metrics.2.jsonl`. The history therefore reaches back to the run's first days, however long it
lasts.

A kill or a full disk can truncate the last line. The next write removes that line, and readers
skip any line that they cannot parse. docs/how-to/monitoring.md lists the keys of a row.
"""

import json
import math
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from p2pnode.paths import exists
from p2pnode.storage.durable import write_atomically

NEWEST = "metrics.jsonl"
PREVIOUS = "metrics.1.jsonl"
DOWNSAMPLED = "metrics.2.jsonl"
FILE_BYTES_MAX = 4 << 20  # About 12,000 rows: half a day if a node merges every two seconds.
LINE_BYTES_MAX = 64 << 10  # A typical row has a few hundred bytes.
_CURVE_EVENTS = (b'"event": "start"', b'"event": "test"')  # Only these survive downsampling.

Row = dict[str, Any]


def append(directory: Path, rows: Iterable[Mapping[str, Any]]) -> None:
    """Append rows to the history, omitting values that are None, NaN or infinite.

    Raises:
        OSError: The history cannot be written.
    """
    lines = [json.dumps(_without_unknowns(row), ensure_ascii=False) + "\n" for row in rows]
    with (directory / NEWEST).open("a+b") as file:
        _remove_partial_line(file)
        file.write("".join(lines).encode())
        is_full = file.tell() >= FILE_BYTES_MAX
    if is_full:
        _rotate(directory)


def _without_unknowns(row: Mapping[str, Any]) -> Row:
    result = {}
    for key, value in row.items():
        if isinstance(value, Mapping):
            value = _without_unknowns(value) or None
        is_nonfinite = isinstance(value, float) and not math.isfinite(value)
        if value is not None and not is_nonfinite:
            result[key] = value
    return result


def _remove_partial_line(file: IO[bytes]) -> None:
    size = file.seek(0, os.SEEK_END)
    tail_start = file.seek(max(0, size - LINE_BYTES_MAX))
    end_of_last_line = tail_start + file.read().rfind(b"\n") + 1
    file.truncate(end_of_last_line)
    file.seek(end_of_last_line)


def _rotate(directory: Path) -> None:
    previous = directory / PREVIOUS
    downsampled = directory / DOWNSAMPLED
    if exists(previous):
        older = downsampled.read_bytes().splitlines(keepends=True) if exists(downsampled) else []
        lines = previous.read_bytes().splitlines(keepends=True)
        # Equal last lines mean that an earlier rotation was killed between its two steps.
        if older[-1:] != lines[-1:]:
            write_atomically(downsampled, _downsample(older + lines))
    (directory / NEWEST).replace(previous)


def _downsample(lines: list[bytes]) -> list[bytes]:
    """Keep the rows that curves need and halve them until they fit. The last line always stays."""
    kept = [line for line in lines[:-1] if any(event in line for event in _CURVE_EVENTS)]
    kept += lines[-1:]
    while sum(map(len, kept)) > FILE_BYTES_MAX:
        kept = kept[(len(kept) - 1) % 2 :: 2]
    return kept


class HistoryReader:
    """Follows the history in a run's directory, even while the node writes and rotates it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._offsets: dict[int, int] = {}  # Keyed by inode, because rotation renames files.

    def read_new(self) -> list[Row]:
        """Return the rows that this reader has not returned yet, oldest first."""
        previous_offsets = self._offsets
        self._offsets = {}
        names = (PREVIOUS, NEWEST) if previous_offsets else (DOWNSAMPLED, PREVIOUS, NEWEST)
        rows: list[Row] = []
        for name in names:
            with (
                suppress(FileNotFoundError, IsADirectoryError),
                (self._directory / name).open("rb") as file,
            ):
                info = os.fstat(file.fileno())
                if info.st_ino in self._offsets:  # It was renamed during this call.
                    continue
                offset = previous_offsets.get(info.st_ino, 0)
                start = file.seek(offset if offset <= info.st_size else 0)
                data = file.read()
                complete_lines = data[: data.rfind(b"\n") + 1]
                self._offsets[info.st_ino] = start + len(complete_lines)
                rows += filter(None, map(_parse_row, complete_lines.splitlines()))
        return rows


def read(directory: Path, since: float = 0.0) -> list[Row]:
    """Return the rows that are newer than the Unix time `since`, oldest first."""
    return [row for row in HistoryReader(directory).read_new() if row["time"] > since]


def total_bytes(row: Row) -> int:
    """Return the bytes sent plus the bytes received since the node's last start."""
    return (row.get("bytes_sent") or 0) + (row.get("bytes_received") or 0)


def _parse_row(line: bytes) -> Row | None:
    try:
        row = json.loads(line)
    except ValueError, RecursionError:
        return None
    match row:
        case {"time": int() | float(), "event": str()}:
            return dict(row)
    return None
