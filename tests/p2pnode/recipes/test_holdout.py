"""When a member's data changes, no example that was trained on becomes a validation example."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

pytest.importorskip("pandas")
pytest.importorskip("lightgbm")

import pandas as pd

from p2pnode.errors import ErrorCode
from p2pnode.recipes.examples import Examples
from p2pnode.recipes.local_table import TableReader, describe
from tests.support.errors import raises

GENERATOR = np.random.default_rng(0)
ROWS = pd.DataFrame(
    {
        "x": GENERATOR.permutation(220) + 0.5,  # Identifies the row.
        "age": GENERATOR.integers(20, 80, size=220),
        "weight": GENERATOR.normal(75, 9, size=220),
        "smokes": GENERATOR.random(220) < 0.5,
        "y": GENERATOR.choice(["sick", "well"], size=220),
    }
)
OLD = ROWS[:200]
CHANGES = {
    "appended.csv": ROWS,
    "removed.csv": OLD[20:],
    "reordered.csv": OLD.iloc[::-1, ::-1],
    "duplicated.csv": pd.concat([OLD, OLD[50:]]),
    "corrected.csv": OLD.assign(y=np.roll(OLD["y"], 1)),
    "integers-become-floats.csv": pd.concat([OLD, ROWS[200:201].assign(age=np.nan)]),
    "unused-column.csv": OLD.assign(exported="2026-02-01"),
    "converted.parquet": OLD.astype({"weight": "float32"}),
}


class Site:
    """A member that has created a swarm with these rows."""

    def __init__(self, directory: Path, rows: Any) -> None:
        self._directory = directory
        data = TableReader("y").read(self._write(rows, "first.csv"), None, seed=0)
        self._schema = data.schema()
        sums, count = data.statistics()
        totals = {name: torch.tensor(value) for name, value in sums.items()}
        self.description = describe(self._schema, totals, count)
        self.training, self.validation = data.tensors(self.description)

    def resume(self, rows: Any, name: str = "next.csv") -> tuple[Examples, Examples]:
        data = TableReader().read(self._write(rows, name), self._schema, seed=0)
        return data.tensors(self.description)

    def _write(self, rows: Any, name: str) -> Path:
        write = rows.to_csv if name.endswith(".csv") else rows.to_parquet
        write(self._directory / name, index=False)
        return self._directory / name


def first_inputs(examples: Examples) -> set[float]:
    return set(examples.inputs[:, 0].tolist())


@pytest.mark.parametrize("name", CHANGES)
def test_rows_keep_their_role_when_the_table_changes(name: str, tmp_path: Path) -> None:
    site = Site(tmp_path, OLD)
    training, validation = site.resume(CHANGES[name], name)
    assert 0.15 < len(validation) / len(training) < 0.35
    assert not first_inputs(validation) & first_inputs(site.training)
    assert not first_inputs(training) & first_inputs(site.validation)


@pytest.mark.parametrize("labels", [["sick", "well"] * 200, np.arange(400) + 0.5])
def test_frequent_inputs_are_never_held_out_entirely(labels: Any, tmp_path: Path) -> None:
    rows = pd.DataFrame({"dose": np.arange(400) % 20, "y": labels})
    site = Site(tmp_path, rows)
    assert len(first_inputs(site.training)) == 20
    _, validation = site.resume(rows[::-1])
    assert sorted(validation.targets.tolist()) == sorted(site.validation.targets.tolist())


@pytest.mark.parametrize("ids", [np.arange(200) // 4, [f"P-{row // 4}" for row in range(200)]])
def test_the_visits_of_one_patient_share_their_role(ids: Any, tmp_path: Path) -> None:
    visits = OLD.assign(patient_id=ids, doctor_id=np.arange(200) % 25, x=np.arange(200) // 4 + 0.5)
    site = Site(tmp_path, visits)
    assert len(site.validation) > 16
    assert not first_inputs(site.training) & first_inputs(site.validation)
    _, validation = site.resume(visits[::-2])
    assert first_inputs(validation) == first_inputs(site.validation)


def test_a_class_of_one_subject_is_still_learned(tmp_path: Path) -> None:
    cows = np.arange(200) // 8
    site = Site(tmp_path, OLD.assign(cow_id=cows, y=[f"breed {cow}" for cow in cows]))
    assert len(site.training.targets.unique()) == 25


def test_five_rows_make_a_class_whichever_are_held_out(tmp_path: Path) -> None:
    site = Site(tmp_path, OLD.assign(y=[f"class {row // 5}" for row in range(200)]))
    assert len(site.description.classes) == len(site.training.targets.unique()) == 40


def test_table_without_training_rows_is_refused(tmp_path: Path) -> None:
    rows = OLD.assign(y=OLD["x"])
    site = Site(tmp_path, rows)
    with raises(ErrorCode.INVALID_TABLE):
        site.resume(rows[rows["y"].isin(site.validation.targets.tolist())])
