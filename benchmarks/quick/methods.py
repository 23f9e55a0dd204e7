"""Trains a workload together, alone or pooled, and scores it on the same held-out data.

The baselines are plain PyTorch loops, so a change to p2pnode's learners can't move them.
"""

from __future__ import annotations

import gc
import json
import math
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache, partial
from itertools import islice
from statistics import fmean

import numpy as np
from torch import nn

from benchmarks.common.processes import run_members
from benchmarks.quick.recipes import CPU, RECIPES, Recipe, Score
from benchmarks.quick.workloads import Workload
from p2pnode import Shard
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation
from p2pnode.tasks.samples import Samples, Shuffled

STEP_S = 0.1
SECONDS_MAX = 3600.0  # Of simulated time. A run ends with its members' plans.
TUNING_SEED = 0
RATE_FACTOR = 2

Figures = dict[str, float]
Baseline = Callable[[Workload, int, float], Figures]


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """What real members are told. `recipe` is a key of `RECIPES`, and `steps` are per member."""

    recipe: str
    steps: int
    members: int
    seed: int


def together(workload: Workload, seed: int) -> Figures:
    """Train in a swarm with default settings, at the recipe's learning rate.

    Raises:
        RuntimeError: A member has failed, or the simulation has.
    """
    if workload.real_recipe is None:
        return _simulate(workload, seed)
    steps = workload.recipe.steps
    run = Run(recipe=workload.real_recipe, steps=steps, members=workload.members, seed=seed)
    return _train_in_processes(run)


def alone(workload: Workload, seed: int, rate: float) -> Figures:
    """Train each member on its own data."""
    recipe = replace(workload.recipe, rate=rate)
    shards = [Shard(index, workload.members, seed) for index in range(workload.members)]
    return _mean([_train(recipe, shard) for shard in shards]) | {"rate": rate}


def pooled(workload: Workload, seed: int, rate: float) -> Figures:
    """Train one model on all data, with as many steps as all members together."""
    recipe = replace(workload.recipe, rate=rate, steps=workload.members * workload.recipe.steps)
    return _train(recipe, Shard(seed=seed))._asdict() | {"rate": rate}


def tune(baseline: Baseline, workload: Workload) -> float:
    """Return a learning rate that is no worse than its half and its double, with `TUNING_SEED`."""

    @cache
    def quality(rate: float) -> float:
        value = baseline(workload, TUNING_SEED, rate)[workload.metric]
        return workload.sign * value if math.isfinite(value) else -math.inf

    rate = workload.recipe.rate
    for factor in (RATE_FACTOR, 1 / RATE_FACTOR):
        while quality(rate * factor) > quality(rate):
            rate *= factor
    return rate


def _simulate(workload: Workload, seed: int) -> Figures:
    recipe = workload.recipe
    scenario = Scenario(
        task=partial(recipe.task, steps=recipe.steps),  # type: ignore[arg-type]
        nodes=workload.members,
        seed=seed,
        step_s=STEP_S,
        steps=(recipe.steps,),
        seconds=SECONDS_MAX,
        evaluate_s=SECONDS_MAX,
        **workload.scenario,
    )
    gc.collect()  # Frees the previous simulation.
    simulation = Simulation(scenario)
    result = simulation.run()
    if not result.ok:
        raise RuntimeError(f"the simulation has failed: {result.failures[0]}")
    scores = [recipe.score(node.model()) for node in simulation.swarm.alive]
    received_mb = result.bytes / workload.members / 1e6
    return _mean(scores) | {"received_mb": received_mb, "steps": result.series[-1].steps}


def _train_in_processes(run: Run) -> Figures:
    """Score the models that real members hold after leaving."""
    outcomes = run_members("benchmarks.quick.member", json.dumps(asdict(run)), members=run.members)
    states, received = zip(*outcomes, strict=True)
    scores = [RECIPES[run.recipe].score(state) for state in states]
    return _mean(scores) | {"received_mb": fmean(received) / 1e6}


def _train(recipe: Recipe, shard: Shard) -> Score:
    task = recipe.task(shard, recipe.steps)
    optimizer = task.optimizer(task.model.parameters())
    samples = Samples.of(task, "train_data", CPU)
    rng = np.random.default_rng([shard.seed, shard.index])
    for indices in islice(Shuffled(lambda: len(samples), task.batch_size, rng), recipe.steps):
        batch = samples.take(indices)
        task.loss(task.model(batch.inputs), batch.targets).backward()
        if task.clip_norm is not None:
            nn.utils.clip_grad_norm_(task.model.parameters(), task.clip_norm)
        optimizer.step()
        optimizer.zero_grad()
    return recipe.score(task.model.state_dict())


def _mean(scores: Sequence[Score]) -> Figures:
    return Score(*map(fmean, zip(*scores, strict=True)))._asdict()
