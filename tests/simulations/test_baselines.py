"""The baselines that a swarm is compared with."""

from __future__ import annotations

import json
import sys

import pytest

from p2pnode.cli import main
from p2pnode.errors import ErrorCode
from p2pnode.simulations.baselines import ALONE, POOLED, SERVER, baselines, nearest_point
from p2pnode.simulations.scenarios.loading import build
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


def test_server_beats_training_alone() -> None:
    curves = {name: series for name, _, series in baselines(build(SMALL), 62)}
    alone, server, pooled = (curves[name] for name in (ALONE, SERVER, POOLED))
    assert [point.steps for point in alone] == [0, 15, 30, 45, 60, 62]
    assert alone[0].accuracy_mean == server[0].accuracy_mean, "all start alike"
    assert server[-1].accuracy_min == server[-1].accuracy_max > 0.85 > alone[-1].accuracy_mean + 0.1
    assert pooled[-1].accuracy_mean > 0.8
    model = (64 * 64 + 64 + 64 * 10 + 10) * 4
    assert (alone[-1].bytes, server[-1].bytes, pooled[-1].bytes) == (0, 13 * 5 * 2 * model, 0), (
        "13 rounds there and back"
    )


def test_server_starts_all_clients_from_one_model() -> None:
    values = {**SMALL, "mode": "models"}
    same, independent = (
        {name: series for name, _, series in baselines(build({**values, "same_init": value}), 5)}
        for value in (True, False)
    )
    assert independent[SERVER] == same[SERVER]
    assert independent[POOLED] == same[POOLED]
    assert independent[ALONE] != same[ALONE]


@pytest.mark.long
def test_each_baseline_tunes_its_learning_rate() -> None:
    fast = {**SMALL, "lr": 1.0, "momentum": 0.9}
    assert {name: factor for name, factor, _ in baselines(build(fast), 62)}[POOLED] == 0.25
    slow = {**SMALL, "lr": 0.01}
    assert [factor for _, factor, _ in baselines(build(slow), 62)] == [1, 1, 1]
    assert [factor for _, factor, _ in baselines(build(slow), 62, lower_is_better=True)] == [
        0.25
    ] * 3


@pytest.mark.long
def test_marks_are_measured_like_the_end_of_a_run() -> None:
    scenario = build({**SMALL, "lr": 0.01})  # So low that both lengths choose the same factor.
    marked = [nearest_point(series, 7) for *_, series in baselines(scenario, 15, marks=[7])]
    assert marked == [series[-1] for *_, series in baselines(scenario, 7)]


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
    names = ["gossip", ALONE, SERVER, POOLED]
    if as_json:
        assert [run["label"] for run in json.loads(answer)["runs"]] == names
    else:
        head, *lines = answer.splitlines()
        assert head.count(" steps") > 1
        assert "28 steps" in head
        assert [line.split("  ")[0] for line in lines] == names


def test_refuses_baselines_that_would_get_other_data(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    islands = ["--set=islands=2", "--set=disjoint_classes=true"]
    monkeypatch.setattr(sys, "argv", ["p2pnode", "simulate", "gossip", *islands, "--baselines"])
    with pytest.raises(SystemExit):
        main.main()
    assert printed_code(capsys.readouterr().err) is ErrorCode.CONFLICTING_SETTINGS
