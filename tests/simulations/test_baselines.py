"""The baselines that a swarm is compared with."""

from __future__ import annotations

import json
import re
import sys
from dataclasses import replace

import pytest

from p2pnode.cli import main
from p2pnode.errors import ErrorCode
from p2pnode.simulations.baselines import LR_FACTORS
from p2pnode.simulations.result import Result
from p2pnode.simulations.scenarios.groups import BASELINES
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.simulation import run
from tests.simulations.test_other_metrics import ERROR, SCORE
from tests.support.errors import printed_code

SMALL = {
    "name": "small",
    "nodes": 5,
    "seconds": 7.0,
    "alpha": 0.2,
    "same_init": True,
    "local_steps": 5,
    "grace_s": 5.0,
    "step_s": 0.1,
}


def baseline(name: str, *, steps: int = 62, **changes: object) -> Result:
    scenario = build(SMALL | changes)
    return run(replace(scenario, baseline=name, seconds=steps * scenario.step_s))


@pytest.mark.slow
def test_server_beats_training_alone() -> None:
    alone, server, pooled = (baseline(name).series for name in ("alone", "server", "pooled"))
    assert [point.steps for point in alone] == [*range(0, 61, 5), 62]
    assert alone[0].accuracy_mean == server[0].accuracy_mean, "all start alike"
    assert server[-1].accuracy_min == server[-1].accuracy_max > 0.85 > alone[-1].accuracy_mean + 0.1
    assert pooled[-1].accuracy_mean > 0.8
    model = (64 * 64 + 64 + 64 * 10 + 10) * 4
    assert (alone[-1].bytes, server[-1].bytes, pooled[-1].bytes) == (0, 13 * 5 * 2 * model, 0), (
        "13 rounds there and back"
    )


@pytest.mark.slow
def test_server_starts_all_clients_from_one_model() -> None:
    same, independent = (
        {name: baseline(name, steps=5, mode="models", same_init=value).series for name in BASELINES}
        for value in (True, False)
    )
    assert independent["server"] == same["server"]
    assert independent["pooled"] == same["pooled"]
    assert independent["alone"] != same["alone"]


@pytest.mark.long
def test_each_baseline_tunes_its_learning_rate() -> None:
    assert baseline("pooled", lr=1.0, momentum=0.9).lr_factor == min(LR_FACTORS)
    assert {baseline(name, lr=0.01).lr_factor for name in BASELINES} == {max(LR_FACTORS)}


@pytest.mark.parametrize("task", [ERROR, SCORE], ids=["lower is better", "higher is better"])
def test_tuning_follows_the_direction_of_the_metric(task: str) -> None:
    """The tasks' own learning rate is far too low."""
    assert baseline("server", steps=10, task=task, nodes=3, alpha=0.0).lr_factor == max(LR_FACTORS)


@pytest.mark.long
@pytest.mark.parametrize("as_json", [False, True])
def test_command_prints_swarm_and_baselines(
    as_json: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    changes = [
        f"--set={key}={json.dumps(value)}"
        for key, value in {**SMALL, "seconds": 4.0, "evaluate_s": 1.0}.items()
    ]
    flags = ["--json"] if as_json else []
    monkeypatch.setattr(
        sys,
        "argv",
        [
            "p2pnode",
            "simulate",
            "gossip",
            *changes,
            "--set=target_accuracy=0",
            "--baselines",
            *flags,
        ],
    )
    with pytest.raises(SystemExit) as ended:
        main.main()
    answer = capsys.readouterr().out
    assert ended.value.code == 0
    names = ["small", "alone", "server (FedAvg)", "pooled"]
    if as_json:
        assert [run["label"] for run in json.loads(answer)["runs"]] == names
    else:
        rows = [re.split(r" {2,}", line) for line in answer.splitlines()[1:5]]
        assert [row[0] for row in rows] == names
        assert len({row[1] for row in rows}) == 1, "all take the same number of steps"


def test_refuses_baselines_that_would_get_other_data(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    islands = ["--set=islands=2", "--set=disjoint_classes=true"]
    monkeypatch.setattr(sys, "argv", ["p2pnode", "simulate", "gossip", *islands, "--baselines"])
    with pytest.raises(SystemExit):
        main.main()
    assert printed_code(capsys.readouterr().err) is ErrorCode.CONFLICTING_SETTINGS
