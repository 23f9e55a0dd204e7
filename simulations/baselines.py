"""Baselines for a swarm: each node alone, a FedAvg server, and one machine with all data.

They use the same shards, initial weights and number of steps as the swarm. No node waits and
nothing is lost, which favors the server. Each baseline tunes its own learning rate, because the
task's may suit only swarms.

The server runs FedAvg (McMahan et al. 2017, arXiv 1602.05629) with all nodes in every round,
weighted by their samples. It starts all nodes from one model, even if the swarm's nodes start from
different ones. Nodes keep their momentum between rounds. Only the server spends privacy budgets.
"""

from __future__ import annotations

import math
import time
from dataclasses import fields, replace
from statistics import fmean

import torch

from p2pnode.protocols.encoding.tensors import working_dtype
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.result import NodePoint, Point, Result, find_failures, pack_weights
from p2pnode.simulations.scenarios.groups import RunKeys, Workload
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.learners import Learners

# What a baseline takes from the swarm, apart from `RunKeys`.
BASELINE_KEYS = (*(key.name for key in fields(Workload)), "local_steps", "step_s")
EVALUATIONS = 20  # At most, at the ends of rounds.
# Multiples of the task's learning rate. The lowest is first: if it diverges, so do the others.
LR_FACTORS = (0.25, 0.5, 1.0, 2.0)


def run_baseline(scenario: Scenario) -> Result:
    """Run `scenario.baseline`, at the learning rate that ends best in a run with the next seed."""
    began = time.perf_counter()
    variant = _variant(scenario)
    tuning = replace(variant, seed=variant.seed + 1, keep_weights=False)

    def final_quality(lr_factor: float) -> float:
        trial = _learn(tuning, lr_factor, evaluations=1)
        metric = trial.series[-1].accuracy_mean
        return -metric if trial.lower_is_better else metric

    result = _learn(variant, max(LR_FACTORS, key=final_quality), evaluations=EVALUATIONS)
    return replace(result, wall_seconds=round(time.perf_counter() - began, 3))


def score_alone(scenario: Scenario, steps: float) -> float:
    """Return the metric of node 0 after this many steps alone, at the task's learning rate."""
    seconds = max(1.0, steps) * scenario.step_s
    variant = _variant(replace(scenario.without_faults, baseline="alone", seconds=seconds))
    result = _learn(replace(variant, keep_weights=False), 1.0, evaluations=1, rows=1)
    return result.series[-1].accuracy_mean


def _variant(scenario: Scenario) -> Scenario:
    """Return the scenario whose learners a baseline trains."""
    names = [*(key.name for key in fields(RunKeys)), *BASELINE_KEYS]
    values = {name: getattr(scenario, name) for name in names}
    values |= {"mode": "models", "merge": "Mean", "merge_tolerance": 0.0, "fidelity": "auto"}
    if scenario.steps:
        values["seconds"] = fmean(map(scenario.plan, range(scenario.nodes))) * scenario.step_s
    if scenario.baseline != "alone" and not scenario.pretrain_steps:  # That gives one model too.
        values["same_init"] = True
    return Scenario(**values | {"target_accuracy": 0.0})


def _learn(scenario: Scenario, lr_factor: float, *, evaluations: int, rows: int = 0) -> Result:
    nodes = range(rows or (1 if scenario.baseline == "pooled" else scenario.nodes))
    learners = Learners(scenario, World(scenario.seed), len(nodes), lr_factor=lr_factor)
    trainers = [learners.local_steps(node) for node in nodes]
    steps = max(1, round(scenario.seconds / scenario.step_s))
    interval = scenario.local_steps * math.ceil(steps / scenario.local_steps / evaluations)
    done = 0
    sent = 0

    def evaluate() -> Point:
        scores = [learners.evaluate(node, learners.state(node)) for node in nodes]
        points = [NodePoint(node, done, sent // len(nodes), scores[node]) for node in nodes]
        return Point(scenario.seconds * (done / steps), sent, points)

    series = [evaluate()]
    while done < steps:
        count = min(scenario.local_steps, steps - done)
        for trainer in trainers:
            trainer.learn(count, done)
        done += count
        if scenario.baseline == "server":
            _average(learners, nodes)
            sent += 2 * len(nodes) * learners.model_bytes_max  # To the server and back.
        if done % interval == 0 or done == steps:
            series.append(evaluate())
    return Result(
        scenario=scenario,
        wall_seconds=0.0,
        nodes=len(nodes),
        bytes=sent,
        series=series,
        failures=find_failures(scenario, series),
        weights=pack_weights(enumerate(map(learners.state, nodes)))
        if scenario.keep_weights
        else {},
        lr_factor=lr_factor,
        **learners.result_fields,
    )


def _average(learners: Learners, nodes: range) -> None:
    """Give all nodes the mean of their models, including running statistics."""
    samples = [learners.samples(node) for node in nodes]
    total = sum(samples)
    models = [learners.shared(node) for node in nodes]
    for name, first in models[0].items():
        if first.is_floating_point():
            mean = torch.zeros_like(first, dtype=working_dtype(first.dtype))
            for count, model in zip(samples, models, strict=True):
                mean.add_(model[name], alpha=count / total)
            for model in models:
                model[name].copy_(mean)
