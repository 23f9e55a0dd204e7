"""A node's history is bounded, survives a kill, and can be read while it is written."""

import json
import math
from pathlib import Path
from typing import Any

import pytest

from p2pnode.storage import history
from p2pnode.storage.history import HistoryReader, read


def row(number: int, event: str = "test", **more: Any) -> dict[str, Any]:
    return {"time": 1000.0 + number, "event": event, "steps": number, **more}


def steps(rows: list[dict[str, Any]]) -> list[int]:
    return [row["steps"] for row in rows]


def test_history_is_bounded_and_keeps_early_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "FILE_BYTES_MAX", 2000)
    for number in range(400):
        history.append(tmp_path, [row(number, "merge" if number % 2 else "test")])
        assert sum(file.stat().st_size for file in tmp_path.iterdir()) < 6200
    kept = steps(read(tmp_path))
    assert kept == sorted(set(kept))
    assert kept[0] < 40
    assert kept[-30:] == list(range(370, 400)), "the newest are all there"
    assert steps(read(tmp_path, since=1390.0)) == list(range(391, 400))


def test_interrupted_rotation_duplicates_no_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "FILE_BYTES_MAX", 500)
    history.append(tmp_path, map(row, range(10)))
    with monkeypatch.context() as killed:
        killed.setattr(Path, "replace", lambda *names: (_ for _ in ()).throw(OSError("killed")))
        killed.setattr(
            history, "write_atomically", lambda path, lines: path.write_bytes(b"".join(lines))
        )
        with pytest.raises(OSError, match="killed"):
            history.append(tmp_path, map(row, range(10, 20)))
    history.append(tmp_path, [row(20)])
    kept = steps(read(tmp_path))
    assert kept == sorted(set(kept))
    assert kept[-1] == 20


def test_truncated_line_is_skipped_then_removed(tmp_path: Path) -> None:
    history.append(tmp_path, [row(1)])
    with (tmp_path / "metrics.jsonl").open("a") as file:
        file.write('{"time": 3, "ev')
    assert steps(read(tmp_path)) == [1]
    history.append(tmp_path, [row(2)])
    assert [
        json.loads(line)["steps"] for line in (tmp_path / "metrics.jsonl").read_text().splitlines()
    ] == [1, 2]


def test_reader_gets_each_row_once_across_rotations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "FILE_BYTES_MAX", 1000)
    reader = HistoryReader(tmp_path)
    got = []
    assert reader.read_new() == []
    for number in range(200):
        history.append(tmp_path, [row(number)])
        if number % 7 == 0:
            got += reader.read_new()
    assert steps(got + reader.read_new()) == list(range(200))
    assert reader.read_new() == []


def test_omits_unknown_values_and_skips_invalid_lines(tmp_path: Path) -> None:
    figures = row(
        1, train_loss=math.nan, test_loss=None, metrics={"accuracy": None}, alone={"accuracy": 0.5}
    )
    history.append(tmp_path, [figures])
    with (tmp_path / "metrics.jsonl").open("a") as file:
        file.write('[1]\n{"time": "noon", "event": "test"}\nnot json\n' + "[" * 100_000 + "\n")
    assert read(tmp_path) == [row(1, alone={"accuracy": 0.5})]


def test_empty_directory_has_no_history(tmp_path: Path) -> None:
    assert read(tmp_path / "nowhere") == []
