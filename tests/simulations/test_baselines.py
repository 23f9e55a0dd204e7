"""The baselines that a swarm is compared with."""

import csv
import json
import re
from dataclasses import replace
from pathlib import Path

import networkx as nx
import pytest
import torch
from typer.testing import CliRunner

import p2pnode
from p2pnode.cli import commands
from p2pnode.errors import ErrorCode
from p2pnode.simulations.experiment.plot import mean_curve
from p2pnode.simulations.result import Result
from p2pnode.simulations.scenarios.groups import DEFAULT_BASELINES, METHODS
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import run
from tests.simulations.tasks import ERROR, SCORE
from tests.support.commands import command
from tests.support.errors import printed_code, raises

LR_FACTORS = Scenario.baseline_lr_factors
UNTUNED = {"nodes": 4, "baseline_lr_factors": 1}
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
    alone, server, pooled = (baseline(name).series for name in ("alone", "fedavg", "pooled"))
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
        {
            name: baseline(name, steps=5, mode="models", same_init=value).series
            for name in DEFAULT_BASELINES
        }
        for value in (True, False)
    )
    assert independent["fedavg"] == same["fedavg"]
    assert independent["pooled"] == same["pooled"]
    assert independent["alone"] != same["alone"]


@pytest.mark.quality
def test_each_baseline_tunes_its_learning_rate() -> None:
    assert baseline("pooled", lr=1.0, momentum=0.9).lr_factor == min(LR_FACTORS)
    assert {baseline(name, lr=0.01).lr_factor for name in DEFAULT_BASELINES} == {max(LR_FACTORS)}


@pytest.mark.parametrize("task", [ERROR, SCORE], ids=["lower is better", "higher is better"])
def test_tuning_follows_the_direction_of_the_metric(task: str) -> None:
    """The tasks' own learning rate is far too low."""
    assert baseline("fedavg", steps=10, task=task, nodes=3, alpha=0.0).lr_factor == max(LR_FACTORS)


@pytest.mark.long
@pytest.mark.usefixtures("without_workers")
def test_command_prints_swarm_and_baselines() -> None:
    keys = SMALL | {"seconds": 4.0, "evaluate_s": 1.0, "target_accuracy": 0}
    flags = [f"--set={key}={json.dumps(value)}" for key, value in keys.items()]
    done = command("simulate", "gossip", *flags, "--baselines")
    assert done.returncode == 0
    rows = [re.split(r" {2,}", line) for line in done.stdout.splitlines()[1:5]]
    assert [row[0] for row in rows] == ["small", "alone", "fedavg", "pooled"]
    assert len({row[1] for row in rows}) == 1, "all take the same number of steps"


def test_refuses_baselines_that_would_get_other_data() -> None:
    islands = ["--set=islands=2", "--set=disjoint_classes=true"]
    done = command("simulate", "gossip", *islands, "--baselines")
    assert printed_code(done.stderr) is ErrorCode.CONFLICTING_SETTINGS


@pytest.mark.slow
def test_modes_and_methods_take_the_same_steps_on_every_node() -> None:
    """In `modest` mode, a plan counts the steps of the shared model instead."""
    arms = {mode: {"mode": mode} for mode in ("sparse", "models")}
    keys = UNTUNED | {"alpha": 0.5, "epochs": 4, "local_steps": 5}
    result = p2pnode.simulate(arms=arms, baselines=list(METHODS), **keys)
    ends = [runs[0].series[-1] for runs in result.runs.values()]
    [plans] = {tuple(node.steps for node in end.nodes) for end in ends}
    assert len(ends) == 8
    assert len(set(plans)) > 1
    assert min(end.accuracy_mean for end in ends) > 0.7


@pytest.mark.slow
def test_a_node_of_models_mode_takes_no_step_beyond_its_plan() -> None:
    def weights(**keys: object) -> dict[str, torch.Tensor]:
        return p2pnode.simulate(nodes=1, mode="models", steps=7, **keys).weights()

    torch.testing.assert_close(weights(local_steps=20), weights(local_steps=7))


@pytest.mark.quality
@pytest.mark.usefixtures("without_workers")
def test_command_compares_a_method_from_a_file(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text("def median(r):\n    return r.models.median(0).values, 100\n")
    own = f"{tmp_path}/own.py:median"
    files = {"out": "curves.csv", "plot": "steps.png", "plot-bytes": "bytes.png"}
    flags = [f"--{flag}={tmp_path / name}" for flag, name in files.items()]
    flags += [f"--baseline={name}" for name in (own, "alone", "fedavg(momentum=0.5)")]
    flags += [f"--set={each}" for each in ("nodes=2", "steps=60", "target_accuracy=0")]
    done = CliRunner().invoke(commands.application(), ["simulate", "quickstart", *flags])
    assert done.exit_code == 0, done.output
    assert all((tmp_path / name).exists() for name in files.values())
    rows = csv.DictReader((tmp_path / "curves.csv").read_text().splitlines())
    last = {row["arm"]: row for row in rows}
    assert [row["steps"] for row in last.values()] == ["60"] * 4
    assert int(last[own]["bytes"]) == 3 * 100 // 2


@pytest.mark.parametrize(
    ("method", "code"),
    [
        ("fedavgg", ErrorCode.UNKNOWN_NAME),
        ("fedavg(momentum=2)", ErrorCode.TASK_FAILED),
        (object, ErrorCode.TASK_FAILED),
        (lambda round: round.models, ErrorCode.INVALID_VALUE),
        (lambda round: (round.models.T, 0), ErrorCode.INVALID_VALUE),
    ],
)
def test_refuses_a_wrong_method_before_any_run(method: object, code: ErrorCode) -> None:
    with raises(code, "baseline"):
        p2pnode.simulate(nodes=2, seconds=1e6, baselines=[method])


@pytest.mark.parametrize("keys", [{"baseline": "dpsgd"}, {"baselines": ["dpsgd"]}])
def test_a_method_refuses_faults(keys: dict[str, object]) -> None:
    with raises(ErrorCode.CONFLICTING_SETTINGS, "loss"):
        p2pnode.simulate(loss=0.1, **keys)


def test_only_sgp_takes_a_directed_graph() -> None:
    keys = UNTUNED | {"topology": nx.cycle_graph(4, nx.DiGraph), "steps": 2, "baseline_rounds": 2}
    [result] = p2pnode.simulate(baseline="sgp", **keys).runs["swarm"]
    assert result.bytes == 2 * 4 * 4 * (result.parameters + 1)
    with raises(ErrorCode.TASK_FAILED, "baseline"):
        p2pnode.simulate(baseline="dpsgd", **keys)


@pytest.mark.slow
def test_curves_never_run_backward_with_churn() -> None:
    keys = {"nodes": 4, "seconds": 16, "step_s": 0.2, "evaluate_s": 1}
    runs = p2pnode.simulate(join_per_minute=5, **keys).runs["swarm"]
    means = [point.steps for point in runs[0].series]
    assert means != sorted(means)
    assert mean_curve(runs, "steps") == sorted(mean_curve(runs, "steps"))


@pytest.mark.slow
@pytest.mark.parametrize(("lr", "warnings"), [(1e-6, 1), (0.1, 0)])
def test_reports_a_swarm_that_has_learned_nothing(lr: float, warnings: int) -> None:
    # A fitted last layer gets 94% even on untrained features.
    assert len(p2pnode.simulate(nodes=2, steps=60, lr=lr, refit=False).warnings) == warnings


@pytest.mark.slow
def test_planned_gossip_waits_for_all_to_start_and_ignores_spare_time() -> None:
    keys = {"nodes": 3, "mode": "models", "steps": 40, "start_s": 10}
    [short], [long] = p2pnode.simulate(compare={"seconds": [30, 3000]}, **keys).runs.values()
    assert short.nodes == 3
    assert short.bytes == long.bytes


def test_local_steps_set_the_rounds_of_a_baseline_beside_sparse_mode() -> None:
    keys = UNTUNED | {"steps": 4, "compare": {"local_steps": [1, 2]}}
    *_, often, rarely = p2pnode.simulate(baselines=["dpsgd"], **keys).summary
    assert often["bytes"] == 2 * rarely["bytes"]


@pytest.mark.quality
@pytest.mark.parametrize("steps", [50, 110])
def test_a_short_plan_at_a_high_rate_beats_training_alone(steps: int) -> None:
    result = p2pnode.simulate(nodes=4, steps=steps, alpha=0.5, step_s=0.2, seeds=[11, 12, 13])
    assert result.summary[0]["mean"] > 0.88
    assert not result.warnings
