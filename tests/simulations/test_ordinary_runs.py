"""Ordinary runs on which the default rule once lost to plain averaging, without a warning."""

import math
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss

import p2pnode
from p2pnode import Shard, Task
from p2pnode.protocols.api.jobs import Drift
from p2pnode.simulations.result import Result
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation
from p2pnode.tasks.digits import digits

PIXELS = 64
STEPS = 200
OPEN_ENDED = {"seconds": 25.0, "quiet_s": 3.0}  # About 400 steps.


def cosine(step: int, *, steps: int = STEPS) -> float:
    return (1 + math.cos(math.pi * min(1, step / steps))) / 2


def explained(outputs: Tensor, targets: Tensor) -> Tensor:
    return 1 - mse_loss(outputs, targets) / targets.var()


def autoencoder(shard: Shard, *, steps: int = STEPS) -> Task:
    task = digits(shard)
    images, test_images = task.train_data[0], task.test_data[0]
    return Task(
        model=nn.Sequential(nn.Linear(PIXELS, 32), nn.ReLU(), nn.Linear(32, PIXELS)),
        train_data=(images, images),
        test_data=(test_images, test_images),
        loss=mse_loss,
        metric=explained,
        optimizer=partial(torch.optim.Adam, lr=0.02),
        schedule=partial(cosine, steps=steps),
    )


def body(norm: Any = nn.BatchNorm1d) -> nn.Sequential:
    return nn.Sequential(nn.Linear(PIXELS, 32), norm(32), nn.ReLU())


def classifier(shard: Shard, *, norm: Any = nn.BatchNorm1d, **changes: Any) -> Task:
    model = nn.Sequential(body(norm), nn.Linear(32, 10))
    usual = {
        "model": model,
        "loss": cross_entropy,
        "optimizer": partial(torch.optim.Adam, lr=0.005),
    }
    return replace(digits(shard), schedule=None, **usual | changes)


def simulate(task: Any, **keys: Any) -> Result:
    results = p2pnode.simulate(task, progress=False, **{"nodes": 4, "evaluate_s": 1e6} | keys)
    [[result]] = results.runs.values()
    return result


def worst(task: Any, **keys: Any) -> float:
    return simulate(task, **keys).series[-1].accuracy_min


def learners(simulation: Simulation) -> list[Any]:
    return [node.ledger_jobs.model.learner for node in simulation.swarm.alive]


@pytest.mark.slow
@pytest.mark.parametrize("alpha", [0.0, 0.1])
def test_a_high_rate_in_short_rounds_does_as_well_as_plain_averaging(alpha: float) -> None:
    keys = {"steps": STEPS, "alpha": alpha}
    assert worst(autoencoder, **keys) > worst(autoencoder, outer_step="average", **keys) - 0.02


@pytest.mark.slow
def test_the_model_stays_once_the_rate_has_reached_zero() -> None:
    result = simulate(partial(autoencoder, steps=100), alpha=0.2, seconds=30.0, evaluate_s=10.0)
    _, stopped, *_, end = result.series
    assert end.accuracy_min > stopped.accuracy_min - 0.01


@pytest.mark.slow
def test_newcomers_do_not_repeat_the_first_progress() -> None:
    """Each starts at the initial weights, and takes steps while it connects."""
    task = partial(autoencoder, steps=10**6)
    result = simulate(task, nodes=6, start_s=6.0, seconds=8.0, evaluate_s=0.25)
    best = 0.0
    for point in result.series:
        best = max(best, point.nodes[0].score.metric)
        assert point.nodes[0].score.metric > best - 0.05 or best < 0.5


@pytest.mark.slow
@pytest.mark.parametrize("start_s", [2.0, 12.0])
def test_batchnorm_without_a_plan_does_as_well_as_layernorm(start_s: float) -> None:
    keys = {"alpha": 0.05, "start_s": start_s, **OPEN_ENDED}
    layer_norm = worst(partial(classifier, norm=nn.LayerNorm), **keys)
    assert worst(classifier, **keys) > layer_norm - 0.04


@pytest.mark.slow
def test_members_that_come_after_the_freeze_hold_the_same_statistics() -> None:
    scenario = Scenario(task=classifier, nodes=4, alpha=0.05, start_s=25.0, seconds=30.0)
    simulation = Simulation(scenario)
    while not any(each.pooled_statistics.is_frozen for each in learners(simulation)):
        assert simulation.world.now < scenario.seconds
        simulation.world.run(simulation.world.now + 0.5)
    assert len(simulation.nodes) < scenario.nodes
    simulation.world.run(scenario.seconds)
    [pooled] = {each.pooled_statistics for each in learners(simulation)}
    assert pooled.is_frozen
    assert [each.vote.drift for each in learners(simulation)] == 4 * [Drift.CORRECTED]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "keys", "drift"),
    [
        ({}, {"alpha": 0.0, "seconds": 6.0}, Drift.NONE),
        ({}, {"nodes": 1}, Drift.NONE),
        ({}, {"outer_step": "average"}, Drift.ONLY_AVERAGES),
        ({"optimizer": partial(torch.optim.Adagrad, lr=0.05)}, {}, Drift.UNKNOWN_OPTIMIZER),
        ({"norm": partial(nn.BatchNorm1d, track_running_stats=False)}, {}, Drift.BATCH_STATISTICS),
        ({"share": lambda name: "running_" not in name}, {}, Drift.BATCH_STATISTICS),
    ],
)
@pytest.mark.usefixtures("uncorrected_optimizers")
def test_nothing_is_frozen_in_vain_and_the_reason_is_stated(
    changes: dict[str, Any], keys: dict[str, Any], drift: Drift
) -> None:
    usual = {"nodes": 3, "alpha": 0.05, "start_s": 0.1, "seconds": 10.0}
    simulation = Simulation(Scenario(task=partial(classifier, **changes), **usual | keys))
    simulation.run()
    found = {each.vote.drift for each in learners(simulation)}
    assert found | {Drift.NONE} == {drift, Drift.NONE}
    assert not any(each.pooled_statistics.is_frozen for each in learners(simulation))


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sparse", "models"])
@pytest.mark.parametrize(
    ("is_frozen", "whole_model", "is_kept"),
    [(True, False, True), (False, False, True), (True, True, True), (False, True, False)],
)
def test_layers_in_evaluation_mode_keep_their_statistics(
    mode: str, is_frozen: bool, whole_model: bool, is_kept: bool
) -> None:
    def make_task(shard: Shard) -> Task:
        task = classifier(shard)
        backbone = task.model[0].requires_grad_(not is_frozen)
        (task.model if whole_model else backbone).eval()
        return task

    results = p2pnode.simulate(make_task, nodes=2, seconds=4.0, mode=mode, progress=False)
    assert results.weights()["0.1.running_mean"].any() != is_kept


@pytest.mark.slow
def test_fedavg_averages_running_statistics() -> None:
    keys = {"alpha": 0.05, "steps": 40, "baseline": "fedavg", "baseline_lr_factors": 1}
    assert len(set(simulate(classifier, **keys).weights.values())) == 1
