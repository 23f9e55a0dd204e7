"""`p2pnode.simulate` runs a researcher's own code, and reports its faults before the run."""

import json
import math
import multiprocessing
import random
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import networkx
import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.errors import ErrorCode
from p2pnode.simulations.experiment import runner
from p2pnode.simulations.scenarios.loading import build
from p2pnode.tasks.digits import digits
from tests.fuzzer.checked import CheckedSimulation
from tests.project.house_rules import ROOT
from tests.support.commands import command
from tests.support.errors import raises

SMALL: dict[str, Any] = {"nodes": 3, "seconds": 3, "start_s": 0.2, "evaluate_s": 1, "step_s": 0.1}
MODELS: dict[str, Any] = SMALL | {"mode": "models", "local_steps": 5}


def final_means(result: p2pnode.SimulationResult) -> dict[str, float]:
    return {row["arm"]: row["mean"] for row in result.summary}


@pytest.mark.parametrize("mode", ["sparse", "models"])
def test_weights_have_the_loss_and_accuracy_of_their_last_row(mode: str) -> None:
    before = torch.get_rng_state()
    result = p2pnode.simulate(digits, **SMALL, alpha=0.3, mode=mode)
    assert torch.equal(torch.get_rng_state(), before)

    task = digits(p2pnode.Shard())
    inputs, labels = task.test_data
    last = [row for row in result.curves if row["time"] == 3]
    assert [row["node"] for row in last] == [0, 1, 2]
    for row in last:
        task.model.load_state_dict(result.weights(row["node"]))
        outputs = task.model(inputs).detach()
        assert row["loss"] == pytest.approx(float(cross_entropy(outputs, labels)), rel=1e-4)
        assert row["accuracy"] == pytest.approx(float((outputs.argmax(1) == labels).float().mean()))
        assert min(row["steps"], row["bytes"]) > 0
    with raises(ErrorCode.UNKNOWN_NAME, "node"):
        result.weights(3)


@pytest.mark.slow
def test_compares_own_rule_on_own_graph_and_split() -> None:
    instances = set()

    class Deaf:
        def merge(self, schema: Any, local: Any, local_weight: float, received: Any) -> Any:
            instances.add(self)
            return local

    result = p2pnode.simulate(
        **MODELS,
        topology=networkx.path_graph("abc"),
        split=lambda labels, nodes, rng: np.array_split(labels.argsort(), nodes),
        compare={"merge": [Deaf(), "Mean"]},
    )
    means = final_means(result)
    assert means["merge=Deaf"] < 0.41 < means["merge=Mean"], "each node has four classes"
    assert len(instances) >= 3, "no two nodes share a rule's state"
    json.dumps(result.runs["merge=Deaf"][0].document())


def test_hub_has_all_of_its_links() -> None:
    values = {"mode": "models", "topology": networkx.star_graph(49), "seconds": 8, "step_s": 100}
    simulation = CheckedSimulation(build(values | {"grace_s": 0, "evaluate_s": 100}))
    assert simulation.run().ok
    assert simulation.network.links_of(simulation.nodes[0]) == 49


@pytest.mark.slow
def test_each_workload_gets_its_baselines_with_standard_errors(tmp_path: Path) -> None:
    compare = {"alpha": [0.0, 0.1]}
    result = p2pnode.simulate(**MODELS, compare=compare, seeds=2, baselines=["alone"])
    means = final_means(result)
    assert means["alone for alpha=0.1"] < min(means["alpha=0.1"], means["alone for alpha=0.0"])
    ends = [row for row in result.curves if row["arm"] == "alpha=0.0" and row["time"] == 3]
    by_seed = [fmean(row["accuracy"] for row in ends if row["seed"] == seed) for seed in (1, 2)]
    assert result.summary[0]["standard_error"] == pytest.approx(stdev(by_seed) / math.sqrt(2))
    if find_spec("matplotlib"):
        assert len(result.plot(tmp_path / "curves.png").lines) == 4


@pytest.mark.slow
def test_pooled_baseline_has_the_data_of_a_task_that_splits_by_itself() -> None:
    def site(shard: p2pnode.Shard) -> p2pnode.Task:
        task = digits(p2pnode.Shard())
        inputs, labels = task.train_data
        is_local = labels % 3 == shard.index
        task.train_data = (inputs[is_local], labels[is_local])
        return task

    assert final_means(p2pnode.simulate(site, **MODELS, baselines=["pooled"]))["pooled"] > 0.8


def test_own_faults_stop_and_separate_nodes() -> None:
    def outage(plan: p2pnode.FaultPlan) -> None:
        plan.crash(1, at=0.5, until=1.5)
        plan.partition([2], at=0)

    rows = p2pnode.simulate(**MODELS, faults=outage).curves
    assert [row["time"] for row in rows if row["node"] == 1] == [2, 3]
    assert [row["bytes"] > 0 for row in rows if row["time"] == 3] == [True, True, False]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "compare"),
    [
        (
            MODELS | {"attackers": 0.34},
            {"attack": ["flip", lambda view: {name: -each for name, each in view.learned.items()}]},
        ),
        (SMALL, {"outlier_kind": ["opposite", torch.neg]}),
    ],
)
def test_own_attack_equals_the_built_in_one(keys: dict[str, Any], compare: Any) -> None:
    [built_in], [own] = p2pnode.simulate(**keys, compare=compare).runs.values()
    assert own.trace_hash == built_in.trace_hash


def test_own_mode_replaces_gossip() -> None:
    modes = ["models", f"{ROOT}/examples/research/random_walk.py:RandomWalk"]
    [gossip], [walk] = p2pnode.simulate(
        **SMALL, local_steps=5, compare={"mode": modes}
    ).runs.values()
    assert walk.merges > 0
    assert walk.bytes < gossip.bytes


@pytest.mark.parametrize("mode", ["scalars", f"{ROOT}/examples/research/random_walk.py:RandomWalk"])
def test_unequal_plans_need_no_pacing(mode: str) -> None:
    result = p2pnode.simulate(nodes=3, mode=mode, steps=[15, 70, 45], seconds=60.0)
    [[run]] = result.runs.values()
    assert result.ok
    assert [node.steps for node in run.series[-1].nodes] == [15, 70, 45]


def with_swapped_labels(shard: p2pnode.Shard) -> p2pnode.Task:
    task = digits(shard)
    inputs, labels = task.train_data
    return replace(task, train_data=(inputs, labels if shard.index else 9 - labels))


@pytest.mark.parametrize("seed", [0, 1])
def test_a_daemon_with_other_labels_is_outvoted(seed: int) -> None:
    result = p2pnode.simulate(with_swapped_labels, nodes=3, alpha=0.0, steps=300, seed=seed)
    [[run]] = result.runs.values()
    assert run.series[-1].accuracy_min > 0.93


def test_whole_models_have_the_daemons_encoding() -> None:
    for mode in ("models", "modest"):
        default, int8 = p2pnode.simulate(
            **SMALL, mode=mode, compare={"encoding": ["auto", "int8"]}
        ).runs.values()
        assert default[0].bytes == int8[0].bytes


@pytest.mark.third_party
@pytest.mark.parametrize("keys", [SMALL, MODELS])
def test_nodes_stay_within_their_privacy_budget(keys: dict[str, Any]) -> None:
    pytest.importorskip("opacus")
    private = p2pnode.Private(epsilon=2, steps=12)
    result = p2pnode.simulate(**keys, private=private, baselines=["alone", "fedavg"])
    last = {row["arm"]: row for row in result.curves}
    for arm in ("swarm", "fedavg"):
        assert last[arm]["steps"] == 12
        assert 1.9 < last[arm]["epsilon"] <= 2
        assert last[arm]["accuracy"] < last["alone"]["accuracy"], "only shared data needs noise"


@pytest.mark.parametrize(
    ("key", "value", "code"),
    [
        ("merge", 3, ErrorCode.INVALID_VALUE),
        ("merge", "missing.py:Rule", ErrorCode.TASK_NOT_FOUND),
        ("merge", lambda local: local, ErrorCode.TASK_FAILED),
        ("merge", lambda *_: None, ErrorCode.INVALID_VALUE),
        ("merge", lambda *_: {}, ErrorCode.INVALID_VALUE),
        (
            "merge",
            lambda _, local, *rest: {k: v / 0 for k, v in local.items()},
            ErrorCode.INVALID_VALUE,
        ),
        ("topology", networkx.path_graph(4), ErrorCode.CONFLICTING_SETTINGS),
        ("topology", networkx.empty_graph(3), ErrorCode.CONFLICTING_SETTINGS),
        ("topology", networkx.DiGraph([(0, 1), (1, 2)]), ErrorCode.CONFLICTING_SETTINGS),
        ("topology", [(0, 1), (1, 2)], ErrorCode.CONFLICTING_SETTINGS),
        ("split", lambda labels, nodes, rng: [[0], [1], [-1]], ErrorCode.CANNOT_SPLIT_DATA),
        ("mode", dict, ErrorCode.INVALID_VALUE),
        ("task", lambda: None, ErrorCode.INVALID_TASK),
        ("faults", {"loss": 0.1}, ErrorCode.INVALID_VALUE),
    ],
)
def test_wrong_code_in_a_later_arm_fails_before_any_run(
    key: str, value: object, code: ErrorCode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "run", lambda *_: pytest.fail("a run has started"))
    with raises(code, key):
        p2pnode.simulate(**MODELS, arms={"right": {}, "wrong": {key: value}})


def test_failed_check_warns() -> None:
    with pytest.warns(RuntimeWarning, match="below 1"):
        assert not p2pnode.simulate(**MODELS, target_accuracy=1).ok


@pytest.mark.parametrize("key", ["epsilon", "momentum", "self_weight", "attackers", "partition_s"])
def test_key_without_an_effect_is_refused(key: str) -> None:
    with raises(ErrorCode.UNUSED_SETTING, key):
        p2pnode.simulate(**SMALL | {key: 0.5})


@pytest.mark.slow
def test_summary_tells_instances_apart_and_reports_refused_merges() -> None:
    class Scaled:
        def __init__(self, factor: float) -> None:
            self.factor = factor

        def merge(self, schema: Any, local: Any, *_: Any) -> Any:
            return {name: self.factor * value for name, value in local.items()}

    rows = p2pnode.simulate(**MODELS, compare={"merge": [Scaled(1), Scaled(-100)]}).summary
    assert {row["merge"]: row["refused_merges"] for row in rows} == {"Scaled": 0, "Scaled #2": 1}


@pytest.mark.quality
def test_workers_equal_one_process_and_refuse_code_that_they_cannot_load() -> None:
    others = set(multiprocessing.active_children())
    here, apart = (p2pnode.simulate(digits, **MODELS, seeds=2, workers=each) for each in (1, 2))
    assert apart.curves == here.curves
    with raises(ErrorCode.INVALID_TASK, "workers"):
        p2pnode.simulate(**MODELS, faults=lambda plan: None, seeds=4, workers=2)
    assert set(multiprocessing.active_children()) <= others


def test_unseeded_split_holds_out_the_same_samples_on_all_nodes() -> None:
    held_out = set()

    def noisy_loss(outputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        factor = np.random.uniform(0.5, 1) * random.uniform(0.5, 1)
        return cross_entropy(outputs, labels) * factor

    def make_task(shard: p2pnode.Shard) -> p2pnode.Task:
        held_out.add((*np.random.permutation(100), random.random()))
        return replace(digits(shard), loss=noisy_loss)

    before = random.getstate()
    first, second = (p2pnode.simulate(make_task, **SMALL) for _ in range(2))
    assert len(held_out) == 1
    assert first.curves == second.curves
    assert random.getstate() == before
    assert "test data of node 0" in str(first)


@pytest.mark.slow
def test_says_if_the_swarm_did_worse_than_alone() -> None:
    class Zeros:
        def merge(self, schema: Any, local: Any, local_weight: float, received: Any) -> Any:
            return {name: torch.zeros_like(value) for name, value in local.items()}

    result = p2pnode.simulate(**MODELS, merge_tolerance=0, compare={"merge": [Zeros(), "Mean"]})
    (warning,) = result.warnings
    assert warning.startswith("merge=Zeros: the swarm did worse than node 0 alone")
    assert warning in str(result)


@pytest.mark.parametrize(
    ("key", "fault"),
    [
        ("partition_s", {"partition_for_s": 2}),
        ("absent_s", {"absent": 0.5}),
        ("disaster_s", {"loss_fraction": 0.5}),
        ("gone_s", {"gone": 0.5}),
    ],
)
def test_refuses_a_fault_after_the_end(key: str, fault: dict[str, Any]) -> None:
    with raises(ErrorCode.CONFLICTING_SETTINGS, key):
        p2pnode.simulate(digits, **SMALL, **fault, **{key: 20})


def test_refuses_an_own_fault_after_the_end() -> None:
    with pytest.raises(p2pnode.ConfigError, match="before the run's end"):
        p2pnode.simulate(digits, **SMALL, faults=lambda plan: plan.partition([0], at=20))


def test_warns_if_a_plan_ends_before_its_fault() -> None:
    keys = SMALL | {"seconds": 60, "steps": [20], "partition_s": 50, "partition_for_s": 2}
    assert "partition_s" in "".join(p2pnode.simulate(digits, **keys).warnings)


def test_the_command_simulates_a_task_without_a_scenario() -> None:
    task = "tests/support/tasks.py:make_task"
    result = command("simulate", "--task", task, "--set", "nodes=2", "--set", "seconds=3", "--json")
    assert result.returncode == 0, result.stderr
    assert task in result.stdout
    assert "--task" in command("simulate", task).stderr
    assert command("simulate").returncode == 2
