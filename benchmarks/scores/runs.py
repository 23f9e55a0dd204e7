"""Short runs in virtual time, on the digits that come with p2pnode.

Most end before they converge, because a worse rule would otherwise catch up. For that reason, they
have no refit. Its random split also moves the loss by a tenth on a CPU that rounds differently.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch.nn.functional import mse_loss
from torch.optim import SGD, Adam, AdamW

from benchmarks.common.data import small_digits
from benchmarks.common.digests import digest
from benchmarks.common.records import Record
from benchmarks.common.simulation import simulate
from benchmarks.workloads import models, recipe, sites
from benchmarks.workloads.launcher import Launch
from benchmarks.workloads.recipe import Recipe
from benchmarks.workloads.sites import Sites, Split
from benchmarks.workloads.study import restart
from benchmarks.workloads.workload import RESNET18_PARAMETERS, Links, Workload
from p2pnode import Shard, Task

WITH_ADAM = Recipe(
    model=partial(models.mlp, side=8),
    optimizer=partial(Adam, lr=1e-3),
    schedule=recipe.cosine,
    epochs=5,
    batch_size=16,
)
WITH_SGD = replace(WITH_ADAM, optimizer=partial(SGD, lr=0.005, momentum=0.9))
SHORT_PLAN = 200  # Its rounds have two steps.
SHORT = replace(WITH_SGD, epochs=1, epoch_steps=SHORT_PLAN, repeats=True)

IID = partial(sites.drawn, source=small_digits, split=Split.SIMILAR, sizes=(720, 480, 240))
SKEWED = partial(IID, split=Split.SKEWED)
DISJOINT = partial(IID, split=Split.DISJOINT)


ROW_PIXELS = 8
SHADES = 16


def _pixel_sequences(seed: int) -> Sites:
    """Return the middle rows of the digits as text, whose characters are shades."""
    images = IID(seed, sizes=[1000] * 4)
    sequences = []
    for pixels, _ in [*images.training, images.test]:
        middle = pixels.flatten(1)[:, 3 * ROW_PIXELS : 5 * ROW_PIXELS + 1].contiguous()
        shades = torch.bucketize(middle, torch.linspace(pixels.min(), pixels.max(), SHADES))
        sequences.append((shades[:, :-1], shades[:, 1:]))
    return Sites(training=sequences[:-1], test=sequences[-1])


def _autoencoder(shard: Shard) -> Task:
    data = sites.unlabeled(shard.seed, source=IID, sizes=[1000] * shard.count)
    return Task(
        model=models.autoencoder(side=ROW_PIXELS),
        train_data=data.training[shard.index],
        test_data=data.test,
        loss=mse_loss,
        metric=lambda outputs, targets: recipe.r_squared(outputs, targets) / 100,
        optimizer=partial(Adam, lr=0.005),
        schedule=lambda step: recipe.cosine(min(1.0, step / SHORT_PLAN)),
    )


def scripts(seed: int, **workload: Any) -> Record:
    """Return the figures and the trace of a `Workload`, which by default has no refit."""
    figures = Launch(Workload(title="", **{"config": {"refit": False}, **workload}), seed).run()
    kept = ("loss", "sent_mb", "seconds", "files", "models")
    score = {
        "accuracy": figures["worst_file"],
        **{name: figures[name] for name in kept},
        "warnings": len(figures["warnings"]),
    }
    return score | {"trace": digest(score, figures["weights"], figures["dropped_rounds"])}


def daemons(
    seed: int, task: object = "digits", *, nodes: int = 4, alpha: float = 0.5, **keys: object
) -> Record:
    """Return the figures and the trace of a simulation."""
    run = simulate(task, nodes=nodes, alpha=alpha, seed=seed, **keys)["swarm"]
    end = run.series[-1]
    return {
        "accuracy": round(100 * end.accuracy_min, 4),
        "loss": round(max(node.score.loss for node in end.nodes), 4),
        "sent_mb": round(end.bytes / nodes / 1e6, 4),
        "seconds": round(end.t, 4),
        "steps": end.steps,  # `scalars` has no plans, so waiting costs it steps instead of time.
        "trace": digest(run.trace_hash, run.weights),
    }


RUNS: dict[str, Callable[[int], Record]] = {
    "iid-adam": partial(scripts, recipe=WITH_ADAM, sites=IID),
    "skewed-adam": partial(
        scripts,
        script="best_epoch",
        recipe=replace(WITH_ADAM, clip_norm=1.0, monitors_loss=True),
        sites=partial(sites.with_validation, source=SKEWED),
    ),
    "disjoint-sgd": partial(scripts, recipe=WITH_SGD, sites=DISJOINT),
    "batchnorm": partial(
        scripts,
        recipe=replace(WITH_SGD, model=partial(models.mlp, side=8, has_norm=True)),
        sites=SKEWED,
    ),
    "slow-link": partial(
        scripts,
        recipe=WITH_SGD,
        sites=SKEWED,
        links=Links(mbit=(50, 50, 5), parameters=RESNET18_PARAMETERS),
    ),
    "restart": partial(scripts, recipe=WITH_ADAM, sites=SKEWED, story=restart(at=0.5, down_s=5)),
    "open-ended": partial(
        scripts,
        script="open_ended",
        recipe=replace(WITH_SGD, schedule=recipe.constant),
        sites=partial(SKEWED, sizes=[960] * 3),
        slowness=[1.0, 1.1, 1.2],
    ),
    # The next three have IID data, and once lost to plain averaging or to training alone.
    "high-rate": partial(
        scripts,
        recipe=replace(SHORT, optimizer=partial(SGD, lr=0.1, momentum=0.9)),
        sites=partial(IID, sizes=[1000] * 4),
    ),
    "autoencoder": partial(daemons, task=_autoencoder, alpha=0.0, steps=SHORT_PLAN, refit=False),
    "transformer": partial(
        scripts,
        recipe=replace(
            SHORT,
            model=partial(models.Transformer, width=32, context=2 * ROW_PIXELS, characters=SHADES),
            optimizer=partial(AdamW, lr=3e-3),
            schedule=recipe.briefly_warm_cosine,
            batch_size=8,
            clip_norm=1.0,
        ),
        sites=_pixel_sequences,
    ),
    # Independent initial weights need the variance correction.
    "models": partial(
        daemons, mode="models", same_init=False, steps=100, lr=0.02, local_steps=5, step_s=0.1
    ),
    "scalars": partial(daemons, mode="scalars", seconds=24.0, quiet_s=3.0, step_s=0.05),
}
