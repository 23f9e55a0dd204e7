"""`p2pnode simulate` with a task whose metric is not an accuracy."""

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from p2pnode.cli import commands
from p2pnode.errors import ErrorCode
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation
from tests.simulations.tasks import ERROR, SCORE
from tests.support.errors import raises

QUICK = ("nodes=3", "seconds=2", "evaluate_s=1", "grace_s=3", "start_s=0.1")


def simulate(*flags: str, changes: tuple[str, ...] = QUICK) -> str:
    given = [flag for change in (*changes, "target_accuracy=0") for flag in ("--set", change)]
    done = CliRunner().invoke(commands.application(), ["simulate", "gossip", *given, *flags])
    assert done.exit_code == 0, done.output
    return done.stdout


@pytest.mark.long
@pytest.mark.usefixtures("without_workers")
def test_baselines_show_the_tasks_metric() -> None:
    head, *lines = simulate("--set", f"task={ERROR}", "--baselines").splitlines()
    assert head.split() == ["run", "steps", "mean", "error", "worst", "best", "traffic"]
    alone = next(line for line in lines if line.startswith("alone"))
    mean, worst, best = map(float, alone.split()[2:5])
    assert best < mean < worst, "the worst has the largest error"


@pytest.mark.quality
@pytest.mark.parametrize("changes", [("nodes=1",), ("nodes=6", "split=classes")])
@pytest.mark.usefixtures("without_workers")
def test_baselines_work_with_any_split(changes: tuple[str, ...]) -> None:
    document = json.loads(simulate("--baselines", "--json", changes=(*QUICK, *changes)))
    assert [run["label"] for run in document["runs"]] == ["gossip", "alone", "fedavg", "pooled"]


def test_attacks_show_the_tasks_metric() -> None:
    head, line, *_ = simulate(
        "--set", f"task={ERROR}", "--set", "attack=flip", "--set", "attackers=0.34"
    ).splitlines()
    assert "mean error" in head
    assert "%" not in line.split()[2]


@pytest.mark.long
@pytest.mark.usefixtures("without_workers")
def test_compares_runs_with_different_metrics(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    answer = simulate("--compare", f"task=digits,{ERROR}", "--plot", str(tmp_path / "both.png"))
    heads = [line for line in answer.splitlines() if line.startswith("run")]
    assert ["accuracy" in heads[0], "mean error" in heads[1]] == [True, True]


@pytest.mark.parametrize("mode", ["models", "sparse"])
def test_negative_score_is_not_a_failure(mode: str) -> None:
    parsed: dict[str, Any] = json.loads(
        simulate("--set", f"task={SCORE}", "--json", changes=(*QUICK, f"mode={mode}"))
    )
    assert (parsed["metric"], parsed["is_share"], parsed["failures"]) == ("score", False, [])


@pytest.mark.usefixtures("without_workers")
def test_refuses_a_metric_whose_outputs_are_too_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pnode.tasks.metrics.KEPT_BYTES_MAX", 2000)  # More than one batch.
    with raises(ErrorCode.TRIAL_FAILED, "metric"):
        Simulation(Scenario(task=ERROR, nodes=3)).run()
