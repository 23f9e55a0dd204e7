"""Stored results keep their figures and their origin."""

import json
import math
from dataclasses import replace
from pathlib import Path

from benchmarks import store

ORIGIN = store.Origin(command="run", commit="a", machine="small", date="2026-01-01")


def test_seeds_of_a_case_share_a_row_with_their_statistics(tmp_path: Path) -> None:
    path = tmp_path / "results.jsonl"
    records = [
        {"model": "m", "seed": 1, "loss": 1.0, "seconds": 5, "curve": [4, 1]},
        {"model": "m", "seed": 2, "loss": 3.0, "seconds": math.inf, "curve": [4, 3]},
    ]
    for record in records:
        store.add(path, record, case=["model"], origin=ORIGIN)
    row = json.loads(path.read_text("utf-8"))
    assert row["seeds"] == [1, 2]
    assert row["mean"] == {"loss": 2.0}
    assert row["standard_error"] == {"loss": 1.0}
    assert store.read(path) == records


def test_repeated_seed_or_other_commit_starts_a_row(tmp_path: Path) -> None:
    path = tmp_path / "results.jsonl"
    runs = [("a", 1), ("a", 1), ("b", 2), ("a", 2)]
    for commit, seed in runs:
        store.add(path, {"seed": seed}, case=[], origin=replace(ORIGIN, commit=commit))
    assert [(row.origin.commit, *row.seeds) for row in store.read_rows(path)] == runs
