"""Short runs in virtual time, on the digits that come with p2pnode.

Most end before they converge, because a worse rule would otherwise catch up.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from torch.optim import SGD, Adam

from benchmarks.common.data import small_digits
from benchmarks.common.records import Record
from benchmarks.common.simulation import simulate
from benchmarks.workloads import models, recipe, sites
from benchmarks.workloads.launcher import Launch
from benchmarks.workloads.recipe import Recipe
from benchmarks.workloads.sites import Split
from benchmarks.workloads.study import restart
from benchmarks.workloads.workload import RESNET18_PARAMETERS, Links, Workload

WITH_ADAM = Recipe(
    model=partial(models.mlp, side=8),
    optimizer=partial(Adam, lr=1e-3),
    schedule=recipe.cosine,
    epochs=5,
    batch_size=16,
)
WITH_SGD = replace(WITH_ADAM, optimizer=partial(SGD, lr=0.005, momentum=0.9))

IID = partial(sites.drawn, source=small_digits, split=Split.SIMILAR, sizes=(720, 480, 240))
SKEWED = partial(IID, split=Split.SKEWED)
DISJOINT = partial(IID, split=Split.DISJOINT)


def _scripts(seed: int, **workload: object) -> Record:
    figures = Launch(Workload(title="", **workload), seed).run()
    kept = ("loss", "sent_mb", "seconds", "files", "models")
    return {
        "accuracy": figures["worst_file"],
        **{name: figures[name] for name in kept},
        "warnings": len(figures["warnings"]),
    }


def _daemons(seed: int, **keys: object) -> Record:
    nodes = 4
    runs = simulate("digits", nodes=nodes, alpha=0.5, fidelity="faithful", seed=seed, **keys)
    end = runs["swarm"].series[-1]
    return {
        "accuracy": round(100 * end.accuracy_min, 4),
        "loss": round(max(node.score.loss for node in end.nodes), 4),
        "sent_mb": round(end.bytes / nodes / 1e6, 4),
        "seconds": round(end.t, 4),
        "steps": end.steps,  # `scalars` has no plans, so waiting costs it steps instead of time.
    }


RUNS: dict[str, Callable[[int], Record]] = {
    "iid-adam": partial(_scripts, recipe=WITH_ADAM, sites=IID),
    "skewed-adam": partial(
        _scripts,
        script="best_epoch",
        recipe=replace(WITH_ADAM, clip_norm=1.0, monitors_loss=True),
        sites=partial(sites.with_validation, source=SKEWED),
    ),
    "disjoint-sgd": partial(_scripts, recipe=WITH_SGD, sites=DISJOINT),
    "batchnorm": partial(
        _scripts,
        recipe=replace(WITH_SGD, model=partial(models.mlp, side=8, has_norm=True)),
        sites=SKEWED,
    ),
    "slow-link": partial(
        _scripts,
        recipe=WITH_SGD,
        sites=SKEWED,
        links=Links(mbit=(50, 50, 5), parameters=RESNET18_PARAMETERS),
    ),
    "restart": partial(_scripts, recipe=WITH_ADAM, sites=SKEWED, story=restart(at=0.5, down_s=5)),
    "open-ended": partial(
        _scripts,
        script="open_ended",
        recipe=replace(WITH_SGD, schedule=recipe.constant),
        sites=partial(SKEWED, sizes=[960] * 3),
        slowness=[1.0, 1.1, 1.2],
    ),
    # Independent initial weights need the variance correction.
    "models": partial(
        _daemons, mode="models", same_init=False, steps=100, lr=0.02, local_steps=5, step_s=0.1
    ),
    "scalars": partial(_daemons, mode="scalars", seconds=24.0, quiet_s=3.0, step_s=0.05),
}
