"""Measures the models with which the members of `models` and `modest` swarms end.

    python -m benchmarks whole_models            all rows but the largest
    python -m benchmarks whole_models --rules    all merge rules, with and without attacks

The nodes are simulated, and have skewed shards of Fashion-MNIST. The rules run the scenario
`attacks`, whose attackers go on during the last merges.
"""

from __future__ import annotations

import argparse
import math
from dataclasses import replace
from functools import partial
from typing import Any

from torch import nn
from torch.optim import SGD

import p2pnode
from benchmarks.common.records import Record, cell, markdown
from benchmarks.common.simulation import simulate
from p2pnode.protocols.merging import RULES
from p2pnode.simulations.result import Result
from p2pnode.tasks.images import plain_fashion_mnist

ATTACKS = ("", "flip10", "alie")


def make_task(
    shard: p2pnode.Shard, *, rate: float, horizon: float = math.inf, has_norm: bool = False
) -> p2pnode.Task:
    """Return a task whose learning rate reaches 0 at the `horizon`, along a cosine."""
    task = replace(
        plain_fashion_mnist(shard, is_small=True),
        optimizer=partial(SGD, lr=rate, momentum=0.9),
        schedule=lambda step: (1 + math.cos(math.pi * min(1, step / horizon))) / 2,
        batch_size=32,
    )
    if has_norm:
        task.model = nn.Sequential(
            *(nn.Conv2d(1, 8, 3, 2, 1), nn.BatchNorm2d(8), nn.ReLU()),
            *(nn.Conv2d(8, 16, 3, 2, 1), nn.BatchNorm2d(16), nn.ReLU()),
            *(nn.Flatten(), nn.Linear(256, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10)),
        )
    return task


_DEVICES = {
    "task": partial(make_task, rate=0.05),
    "nodes": 100,
    "alpha": 0.5,
    "node_samples": 60,
    "step_s": 0.2,
    "local_steps": 10,
    "cycle_s": 2.0,
}
_NORM = {
    "task": partial(make_task, rate=0.1, horizon=200, has_norm=True),
    "nodes": 8,
    "alpha": 0.1,
    "steps": 200,
}
_PLANNED = {"task": partial(make_task, rate=0.2, horizon=400), "alpha": 0.3, "steps": 400}
_FEDAVG = {"baseline": "fedavg(clients=10)", "baseline_lr_factors": 1}
ROWS: dict[str, dict[str, Any]] = {
    "models-100": _DEVICES | {"mode": "models", "seconds": 70.0, "quiet_s": 28.0},
    "modest-100": _PLANNED | {"mode": "modest", "nodes": 100},
    "models-batchnorm": _NORM | {"mode": "models"},
    "modest-batchnorm": _NORM | {"mode": "modest"},
    "modest-300": _PLANNED | {"mode": "modest", "nodes": 300},
    "fedavg-300": _PLANNED | _FEDAVG | {"nodes": 300},
    "modest-1000": _PLANNED | {"mode": "modest", "nodes": 1000},
    "fedavg-1000": _PLANNED | _FEDAVG | {"nodes": 1000},
}


def figures(run: Result) -> Record:
    """Return the accuracies at the end in percent, the distinct models, and the traffic."""
    end = run.series[-1]
    return {
        "mean": 100 * end.accuracy_mean,
        "worst": 100 * end.accuracy_min,
        "models": len(set(run.weights.values())),
        "sent_mb": end.bytes / run.scenario.nodes / 1e6,
    }


def measure(row: str, seed: int) -> Record:
    """Run one of `ROWS`."""
    keys = {"seconds": 600.0, "evaluate_s": 1e6, "seed": seed} | ROWS[row]
    (run,) = simulate(keys.pop("task"), **keys).values()
    return figures(run)


def measure_rule(rule: str, attack: str, seed: int) -> Record:
    """Run the scenario `attacks`, followed by the last merges."""
    keys = {"merge": rule, "attack": attack, "seconds": 17.0, "quiet_s": 6.0, "evaluate_s": 1e6}
    (run,) = simulate(scenario="attacks", seed=seed, **keys).values()
    return figures(run)


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks whole_models", description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS)[:-2])
    parser.add_argument("--rules", nargs="*", choices=RULES)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    options = parser.parse_args()
    rows = []
    if options.rules is not None:
        header = ["worst node, %", *(attack or "no attack" for attack in ATTACKS)]
        for rule in options.rules or RULES:
            cases = [[measure_rule(rule, each, seed) for seed in options.seeds] for each in ATTACKS]
            rows.append([rule, *(cell(runs, "worst") for runs in cases)])
    else:
        header = ["row", "mean, %", "worst node, %", "distinct models", "MB sent by each node"]
        for row in options.rows:
            runs = [measure(row, seed) for seed in options.seeds]
            rows.append([row, *(cell(runs, name) for name in runs[0])])
    print(markdown(header, rows))


if __name__ == "__main__":
    main()
