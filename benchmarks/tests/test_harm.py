"""The report of `benchmarks.harm` finds missed targets, and keeps the ablation apart."""

import pytest

from benchmarks.harm import report
from benchmarks.store import Record

GOOD_RUN = {
    "has_rules": True,
    "seed": 1,
    "worst_member": 90.0,
    "without_culprit": 91.0,
    "models": 1,
    "refused": [],
    "dropped_rounds": [0, 0],
    "warnings": [],
    **dict.fromkeys(report.BASELINES, 80.0),
}


@pytest.mark.parametrize(
    ("row", "figures", "is_missed"),
    [
        ("rotated", {"warnings": ["a warning"]}, True),
        ("changing", {"warnings": ["a warning"]}, False),
        ("rotated", {"refused": [1]}, True),
        ("rate", {"refused": [1]}, False),
        ("rate", {"worst_member": 88.0}, True),
        ("labels", {"worst_member": 50.0}, False),
        ("labels", {"models": 2}, True),
    ],
)
def test_targets_depend_on_the_row(row: str, figures: Record, *, is_missed: bool) -> None:
    missed = list(report.missed_targets([{**GOOD_RUN, "row": row, **figures}]))
    assert missed == [(row, figure) for figure in figures if is_missed]


def test_ablation_has_its_own_column_and_no_target() -> None:
    run = {**GOOD_RUN, "row": "rate"}
    results = [run, {**run, "has_rules": False, "worst_member": 10.0}]
    cells = report.fault_table(results).splitlines()[-1].split(" | ")
    assert [float(cell.split()[0]) for cell in cells[1:4]] == [90, 91, 10]
    assert not list(report.missed_targets(results))
