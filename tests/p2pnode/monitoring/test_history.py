"""A node's history: bounded, whole after a kill, and read while it is written."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest

from p2pnode.monitoring import history
from p2pnode.monitoring.history import HistoryReader, read


def row(number: int, event: str = "test", **more: Any) -> dict[str, Any]:
    return {"time": 1000.0 + number, "event": event, "steps": number, **more}


def steps(rows: list[dict[str, Any]]) -> list[int]:
    return [one["steps"] for one in rows]


def test_it_is_bounded_and_still_begins_with_the_first_days(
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


def test_a_kill_between_two_files_repeats_nothing(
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


def test_a_line_that_a_kill_has_cut_is_skipped_and_then_removed(tmp_path: Path) -> None:
    history.append(tmp_path, [row(1)])
    with (tmp_path / "metrics.jsonl").open("a") as file:
        file.write('{"time": 3, "ev')
    assert steps(read(tmp_path)) == [1]
    history.append(tmp_path, [row(2)])
    assert [
        json.loads(line)["steps"] for line in (tmp_path / "metrics.jsonl").read_text().splitlines()
    ] == [1, 2]


def test_a_reader_gets_each_row_once_while_files_change_their_names(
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


def test_what_is_unknown_is_left_out_and_what_is_no_row_is_skipped(tmp_path: Path) -> None:
    figures = row(
        1, train_loss=math.nan, test_loss=None, metrics={"accuracy": None}, alone={"accuracy": 0.5}
    )
    history.append(tmp_path, [figures])
    with (tmp_path / "metrics.jsonl").open("a") as file:
        file.write('[1]\n{"time": "noon", "event": "test"}\nnot json\n' + "[" * 100_000 + "\n")
    assert read(tmp_path) == [row(1, alone={"accuracy": 0.5})]


def test_where_no_node_was_there_is_no_history(tmp_path: Path) -> None:
    assert read(tmp_path / "nowhere") == []
