"""Short and long plans, whose updates travel as long as ResNet-18's would at 20 Mbit/s."""

from dataclasses import replace
from functools import partial

from torch.optim import SGD, AdamW

from benchmarks.workloads import models, recipe, sites
from benchmarks.workloads.recipe import Recipe
from benchmarks.workloads.workload import RESNET18_PARAMETERS, Links, Workload

IMAGES = Recipe(
    model=models.mlp,
    optimizer=partial(SGD, lr=0.02, momentum=0.9, weight_decay=5e-4, fused=True),
    schedule=recipe.briefly_warm_cosine,
    epochs=5,
)
TEXT = Recipe(
    model=models.character_model,
    optimizer=partial(AdamW, lr=0.004, weight_decay=0.05, fused=True),
    schedule=recipe.briefly_warm_cosine,
    epochs=1,
)

_workload = partial(
    Workload,
    sites=partial(sites.skewed_images, count=24_000),
    step_s=0.015,
    slowness=[1.0],
    links=Links(parameters=RESNET18_PARAMETERS),
    fedavg_rounds="same bytes",
    minutes=1.5,
)

WORKLOADS = {
    "skewed-short": _workload(
        title="label skew, about 300 steps", recipe=replace(IMAGES, epochs=1)
    ),
    "skewed": _workload(title="label skew, about 1,500 steps", recipe=IMAGES),
    "skewed-long": _workload(
        title="label skew, 7,500 to 11,700 steps",
        recipe=replace(IMAGES, epochs=15),
        sites=partial(sites.skewed_images, count=48_000),
        minutes=4,
    ),
    "batchnorm": _workload(
        title="`skewed` with BatchNorm",
        recipe=replace(IMAGES, model=partial(models.mlp, has_norm=True)),
    ),
    "unequal-links": _workload(
        title="`skewed` with uplinks of 100, 50, 20 and 5 Mbit/s",
        recipe=IMAGES,
        links=Links(mbit=(100, 50, 20, 5), parameters=RESNET18_PARAMETERS),
        seeds=[1],
    ),
    "sixteen": _workload(
        title="sixteen sites, label skew, about 1,000 steps",
        recipe=replace(IMAGES, epochs=6),
        sites=partial(sites.skewed_images, count=48_000, members=16),
        seeds=[1],
        minutes=8,
    ),
    "text-short": _workload(
        title="IID text, 300 steps",
        recipe=TEXT,
        sites=partial(sites.characters, sizes=[9600] * 4),
        seeds=[1],
    ),
    "text": _workload(
        title="IID text, 1,500 steps",
        recipe=TEXT,
        sites=partial(sites.characters, sizes=[48_000] * 4),
        seeds=[1],
    ),
}
