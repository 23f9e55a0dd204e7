"""`python -m benchmarks quick` passes unchanged learning, and fails worse learning."""

import math
from dataclasses import replace
from pathlib import Path

import pytest
from torch import nn

from benchmarks import RESULTS, store
from benchmarks.common.data import Images
from benchmarks.quick import __main__ as quick
from benchmarks.quick import methods
from benchmarks.quick.workloads import MLP, WORKLOADS, Workload
from p2pnode import Shard
from p2pnode.tasks.digits import digits


@pytest.mark.parametrize(
    ("values", "sign", "expected"),
    [
        ([0.78, 0.79, 0.80], 1, False),
        ([0.77, 0.78, 0.79], 1, True),
        ([0.77, 0.78, 0.79], -1, False),
        ([0.81, 0.82, 0.83], -1, True),
        ([0.80, 0.80, 0.10], 1, True),
        ([0.80, 0.80, math.nan], -1, True),
    ],
)
def test_only_a_decline_beyond_the_noise_is_worse(
    values: list[float], sign: int, expected: bool
) -> None:
    assert quick.is_worse(values, [0.79, 0.80, 0.81], sign=sign) == expected


@pytest.mark.parametrize("factor", [0.125, 1, 8])
def test_tuning_finds_the_best_rate(factor: float) -> None:
    workload = WORKLOADS["gpt"]
    best = factor * workload.recipe.rate
    assert methods.tune(lambda _, seed, rate: {"loss": abs(rate - best)}, workload) == best


def test_every_workload_has_stored_results() -> None:
    rows = store.read_rows(RESULTS / "quick.jsonl")
    seeds = {(row.case["workload"], row.case["method"]): tuple(row.seeds) for row in rows}
    every_method = (quick.TOGETHER, *quick.BASELINES)
    assert seeds == {(name, method): quick.SEEDS for name in WORKLOADS for method in every_method}


def test_reports_missing_data(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("P2PNODE_DATA", raising=False)
    assert quick.main(["hospitals"]) == quick.MISSING_DATA
    assert "P2PNODE_DATA" in capsys.readouterr().err


@pytest.mark.quality
def test_fails_if_the_swarm_learns_less(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    task = digits(Shard())
    images = Images(task.train_data, task.test_data)
    recipe = replace(MLP, model=lambda: nn.Linear(64, 10), source=lambda: images, steps=60)
    arguments = ["digits", "--results", str(tmp_path / "results.jsonl")]
    monkeypatch.setitem(WORKLOADS, "digits", Workload(recipe=recipe, members=2))
    assert quick.main([*arguments, "--save"]) == 0
    assert quick.main([*arguments, "--only", "together"]) == 0
    monkeypatch.setitem(WORKLOADS, "digits", Workload(recipe=replace(recipe, rate=1e-4), members=2))
    assert quick.main([*arguments, "--only", "together"]) == quick.REGRESSION
