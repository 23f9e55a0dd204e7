"""Short runs on non-IID data, where a swarm is furthest from pooled training."""

from functools import partial

from torch.optim import SGD, AdamW

from benchmarks.workloads import models, recipe, sites
from benchmarks.workloads.recipe import Recipe
from benchmarks.workloads.sites import Split
from benchmarks.workloads.workload import Workload

_workload = partial(Workload, fedavg_rounds=100)  # As many as a swarm has.

WORKLOADS = {
    "three-epochs": _workload(
        title="the `Trainer`'s default recipe, label skew, sizes 1:2:4",
        recipe=Recipe(
            model=models.mlp,
            optimizer=partial(AdamW, lr=3e-3, weight_decay=0.0, fused=True),
            schedule=recipe.linear,
            epochs=3,
            clip_norm=1.0,
        ),
        sites=partial(
            sites.drawn,
            source=sites.clothes,
            split=Split.SKEWED,
            sizes=(640, 1280, 2560),
            foreign_odds=0.05,
        ),
    ),
    "clip": _workload(
        title="five sites with two classes each, clipped AdamW",
        recipe=Recipe(
            model=models.small_cnn,
            optimizer=partial(AdamW, lr=3e-3, fused=True),
            schedule=recipe.warm_cosine,
            clip_norm=1.0,
        ),
        sites=partial(sites.by_class, members=5),
    ),
    "one-class": _workload(
        title="ten sites with one class each, SGD",
        recipe=Recipe(
            model=models.small_cnn, optimizer=partial(SGD, lr=0.01, momentum=0.9, fused=True)
        ),
        sites=partial(sites.by_class, members=10),
        minutes=3,
    ),
}
