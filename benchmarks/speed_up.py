"""Do four members with IID text beat one machine that takes half as many steps again?

Scripts train a character transformer in virtual time. Each run completes its learning-rate
schedule. A figure is a loss on held-out text, of the worst saved file.
"""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

from torch.optim import AdamW

from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, cell, markdown
from benchmarks.workloads import baselines, models, recipe, sites
from benchmarks.workloads.launcher import Launch
from benchmarks.workloads.recipe import Recipe
from benchmarks.workloads.workload import Workload

STEPS = 500
ALONE_FACTORS = {"alone": 1.0, "alone_longer": 1.5}  # Of the steps.

TRANSFORMER = Workload(
    title="a transformer, IID text",
    recipe=Recipe(
        model=models.Transformer,
        optimizer=partial(AdamW, lr=3e-3, fused=True),
        schedule=recipe.briefly_warm_cosine,
        epochs=1,
        epoch_steps=STEPS,
        repeats=True,
        batch_size=8,
        clip_norm=1.0,
    ),
    sites=partial(sites.passages, members=4, size=8000, context=32),
)


def measure(workload: Workload, seed: int) -> Record:
    """Return the loss of the swarm, and of its first member alone."""
    launch = Launch(workload, seed)
    figures = {"together": launch.run()["loss"]}
    first_site = launch.sites.only(slice(1))
    for name, factor in ALONE_FACTORS.items():
        alone = replace(workload.recipe, epoch_steps=round(factor * STEPS))
        figures[name] = alone.held_out_loss(
            baselines.pooled(alone, first_site, seed), launch.sites.test
        )
    return figures


def table(results: Mapping[str, Runs]) -> str:
    """Return the losses."""
    columns = ("together", *ALONE_FACTORS)
    rows = [
        [f"`{name}`", *(cell(runs, each, digits=3) for each in columns)]
        for name, runs in results.items()
    ]
    return markdown(["model", "four members", "one machine", "with 1.5 times the steps"], rows)


MEASUREMENTS = [
    Measurement(name="speed_up/transformer", run=partial(measure, TRANSFORMER), seeds=[], minutes=1)
]
