"""`gpu` selects, schedules and combines its cases correctly, and its tiny rows run on a CPU."""

import copy
import json
import math
from pathlib import Path

import pytest
import torch
from torch import nn

from benchmarks import BenchmarkError
from benchmarks.common.records import Record
from benchmarks.gpu.__main__ import list_cases, main, parse_arguments
from benchmarks.gpu.launcher import combine, may_start
from benchmarks.gpu.models import MODELS, count_parameters
from benchmarks.gpu.quality import take_outer_step


def run(directory: Path, *arguments: str) -> tuple[int, dict[tuple[str, str], Record]]:
    path = directory / "results.jsonl"
    status = main([*arguments, "--device", "cpu", "--jobs", "2", "--json", str(path)])
    results = map(json.loads, path.read_text().splitlines())
    return status, {(result["row"], result["arm"]): result for result in results}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "millions"),
    [("gpt11", 11), ("gpt85", 86), ("124M", 124), ("1B", 1011), ("resnet18", 11), ("resnet50", 26)],
)
def test_models_have_their_stated_sizes(name: str, millions: int) -> None:
    with torch.device("meta"):
        assert round(count_parameters(MODELS[name]()) / 1e6) == millions


@pytest.mark.parametrize("arguments", ["gpt12", "--arms diloco:1", "--arms diloco:a:b"])
def test_refuses_unknown_rows_and_arms(arguments: str) -> None:
    with pytest.raises(BenchmarkError):
        list_cases(parse_arguments(arguments.split()))


def test_timed_case_runs_alone() -> None:
    quality, *_, cost = list_cases(parse_arguments([]))
    assert may_start(cost, [], jobs=2)
    assert may_start(quality, [quality], jobs=2)
    assert not may_start(quality, [quality, quality], jobs=2)
    assert not may_start(cost, [quality], jobs=2)
    assert not may_start(quality, [cost], jobs=2)


def test_reports_the_worst_member() -> None:
    first = {"accuracy": 80.0, "loss": 1.0, "digest": "a"}
    second = {"accuracy": 70.0, "loss": 2.0, "digest": "b"}
    assert combine([first, second]) == {"accuracy": 70.0, "loss": 2.0, "is_identical": False}
    assert math.isnan(combine([first, second | {"loss": math.nan}])["loss"])


@pytest.mark.slow
def test_outer_step_with_rate_one_averages_weights_and_statistics() -> None:
    model = nn.BatchNorm1d(1)
    replicas = [copy.deepcopy(model) for _ in range(2)]
    for replica, value in zip(replicas, (2.0, 4.0), strict=True):
        replica.weight.data.fill_(value)
        replica.running_mean.fill_(value)
    take_outer_step(model, replicas, torch.optim.SGD(model.parameters(), lr=1.0))
    for module in (model, *replicas):
        assert (module.weight.item(), module.running_mean.item()) == (3.0, 3.0)


@pytest.mark.long
def test_arms_learn_and_costs_are_measured(tmp_path: Path) -> None:
    rows = ("tiny/gpt", "tiny/cost-padded")
    status, results = run(tmp_path, *rows, "--arms", "p2pnode", "diloco")
    assert status == 0
    for arm in ("p2pnode", "diloco"):
        assert results["tiny/gpt", arm]["loss"] < 4  # Guessing gives 5.5.
        assert results["tiny/gpt", arm]["sent_mb"] > 0
    assert all(results[row, "p2pnode"]["is_identical"] for row in rows)
    assert results["tiny/cost-padded", "p2pnode"]["disk_bytes_per_parameter"] > 4


@pytest.mark.long
def test_failed_arm_does_not_stop_the_others(tmp_path: Path) -> None:
    arguments = ("--arms", "p2pnode", "pooled", "--set", "no_such_setting=1")
    status, results = run(tmp_path, "tiny/resnet", *arguments)
    assert status == 1
    assert "no_such_setting" in "".join(results["tiny/resnet", "p2pnode"]["log"])
    assert results["tiny/resnet", "pooled"]["accuracy"] > 50
