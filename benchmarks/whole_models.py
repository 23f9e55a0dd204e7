"""The models with which the members of `models` and `modest` swarms end.

The nodes are simulated, and have skewed shards of Fashion-MNIST.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from torch import nn
from torch.optim import SGD

import p2pnode
from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, cell, markdown
from benchmarks.common.simulation import simulate
from p2pnode.simulations.result import Result
from p2pnode.tasks.images import plain_fashion_mnist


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
    "seconds": 70.0,
    "quiet_s": 28.0,
}
_NORM = {
    "task": partial(make_task, rate=0.1, horizon=200, has_norm=True),
    "nodes": 8,
    "alpha": 0.1,
    "steps": 200,
}
_PLANNED = {"task": partial(make_task, rate=0.2, horizon=400), "alpha": 0.3, "steps": 400}
_FEDAVG = {"baseline": "fedavg(clients=10)", "baseline_lr_factors": 1}
_MODELS = {"mode": "models"}
_MODEST = {"mode": "modest"}
# A title, the scenario's keys, and the minutes of a seed.
ROWS: dict[str, tuple[str, dict[str, Any], float]] = {
    "models-100": ("`models`, 100 nodes of 60 images", _DEVICES | _MODELS, 1),
    "modest-100": ("`modest`, 100 nodes", _PLANNED | _MODEST | {"nodes": 100}, 0.5),
    "modest-300": ("`modest`, 300 nodes", _PLANNED | _MODEST | {"nodes": 300}, 1.5),
    "modest-1000": ("`modest`, 1,000 nodes", _PLANNED | _MODEST | {"nodes": 1000}, 8),
    "fedavg-300": ("FedAvg, 10 of 300 nodes, untuned", _PLANNED | _FEDAVG | {"nodes": 300}, 0.3),
    "models-batchnorm": ("`models`, 8 nodes with BatchNorm", _NORM | _MODELS, 0.3),
    "modest-batchnorm": ("`modest`, 8 nodes with BatchNorm", _NORM | _MODEST, 0.3),
}


def figures(run: Result) -> Record:
    """Return the accuracies at the end in percent, the distinct models, and the traffic."""
    end = run.series[-1]
    return {
        "mean": round(100 * end.accuracy_mean, 2),
        "worst": round(100 * end.accuracy_min, 2),
        "models": len(set(run.weights.values())),
        "sent_mb": round(end.bytes / run.scenario.nodes / 1e6, 3),
    }


def measure(row: str, seed: int) -> Record:
    """Run one of `ROWS`."""
    keys = {"seconds": 600.0, "evaluate_s": 1e6, "seed": seed} | ROWS[row][1]
    (run,) = simulate(keys.pop("task"), **keys).values()
    return figures(run)


MEASUREMENTS = [
    Measurement(
        name=f"whole_models/{name}",
        run=partial(measure, name),
        seeds=(1,) if keys["nodes"] > 300 else (1, 2, 3),
        minutes=minutes,
    )
    for name, (_, keys, minutes) in ROWS.items()
]


def table(results: Mapping[str, Runs]) -> str:
    """Return a line for each row."""
    rows = [
        [ROWS[name][0], *(cell(runs, figure) for figure in ("mean", "worst", "models", "sent_mb"))]
        for name, runs in results.items()
    ]
    header = ["swarm", "mean, %", "worst node, %", "distinct models", "MB sent by each node"]
    return markdown(header, rows)
