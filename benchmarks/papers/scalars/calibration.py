"""Compares the calibrated step sizes with a grid search, on four simulated nodes.

The grid is searched on another seed. None of these tasks was used to choose the calibration's
constants, but the regression showed the need for the forecast.
The gain is the decrease of the test loss, or the increase of the reward.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache, partial
from statistics import fmean
from typing import Any

import p2pnode
from benchmarks import store

ARMS = ("images", "regression", "reward")
SEEDS = (1, 2, 3)
SEARCH_SEED = 11
STEPS = 1000
STEP_S = 0.025
# Factors for the rate, the perturbation and the scale. The scale's keeps the largest step.
GRID = (
    *((rate, epsilon, 1) for rate in (0.25, 0.5, 1, 2, 4) for epsilon in (0.2, 1)),
    *((rate, 1, 3) for rate in (1, 2)),
)


def make_task(shard: p2pnode.Shard, name: str) -> p2pnode.Task:
    import torch
    from sklearn import datasets, preprocessing
    from torch import nn

    from p2pnode.tasks.loading import load_task

    if name == "images":
        model = nn.Sequential(
            nn.Flatten(),
            nn.Unflatten(1, (1, 28, 28)),
            nn.Conv2d(1, 8, 4, stride=4),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(8 * 7 * 7, 10),
        )
        return replace(load_task("fashion-mnist")(shard), model=model, scalars=None)
    load = datasets.load_diabetes if name == "regression" else datasets.load_breast_cancer
    table, column = load(return_X_y=True)
    inputs = torch.tensor(preprocessing.scale(table), dtype=torch.float32)
    targets = torch.tensor(preprocessing.scale(column), dtype=torch.float32)[:, None]
    is_test = torch.arange(len(inputs)) % 3 == 0
    mine = slice(shard.index, None, shard.count)
    task = p2pnode.Task(
        nn.Sequential(nn.Linear(inputs.shape[1], 32), nn.Tanh(), nn.Linear(32, 1)),
        (inputs[~is_test][mine], targets[~is_test][mine]),
        (inputs[is_test], targets[is_test]),
    )
    if name == "regression":
        return replace(task, loss=nn.MSELoss(), optimizer=torch.optim.Adam)
    return replace(task, reward=_f1_of_malignant)


def _f1_of_malignant(outputs: Any, targets: Any) -> float:
    predicted = outputs < 0
    actual = targets < 0
    return float(2 * (predicted & actual).sum() / max(1, predicted.sum() + actual.sum()))


def _final_loss(name: str, seed: int, steps: int = STEPS, **keys: Any) -> float:
    result = p2pnode.simulate(
        partial(make_task, name=name),
        nodes=4,
        mode="scalars",
        seed=seed,
        step_s=STEP_S,
        seconds=steps * STEP_S,
        **keys,
    )
    rows = result.curves
    return fmean(row["loss"] for row in rows if row["time"] == rows[-1]["time"])


@cache
def _search(name: str) -> dict[str, Any]:
    import torch

    from p2pnode.tasks.loading import make
    from p2pnode.tasks.runner.step_sizes import calibrate_task
    from p2pnode.tasks.samples import Samples

    task = make(partial(make_task, name=name), p2pnode.Shard(0, 4), SEARCH_SEED)
    center = calibrate_task(task, Samples.of(task, "train_data", torch.device("cpu")))
    grid: list[dict[str, Any]] = [
        {
            "scalar_lr": center.lr * rate / scale,
            "epsilon": center.epsilon * epsilon,
            "scale": center.scale * scale,
            "horizon": center.horizon,
        }
        for rate, epsilon, scale in GRID
    ]
    return min(grid, key=lambda keys: _final_loss(name, SEARCH_SEED, **keys))


def measure(arm: str, seed: int) -> store.Record:
    start = _final_loss(arm, seed, steps=1, start_s=0)  # It ends before the first round.
    default = _final_loss(arm, seed)
    tuned = _final_loss(arm, seed, **_search(arm))
    share = (start - default) / (start - tuned)
    return {"start": start, "default": default, "tuned": tuned, "share": share, **_search(arm)}
