"""Trains a drawn run with the default rule, with plain averaging, with FedAvg, and alone.

All arms have the same data, initial weights and learning rate. In an open-ended run, members start
at the same steps in all arms, and stop together. A score is that of the worst saved model.
"""

import copy
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from functools import partial

import numpy as np
from torch import nn

from benchmarks.common.records import Record
from benchmarks.grid import rates
from benchmarks.grid.runs import Run
from benchmarks.workloads import baselines
from benchmarks.workloads.launcher import Launch
from benchmarks.workloads.member import Start
from benchmarks.workloads.recipe import Recipe
from benchmarks.workloads.sites import Sites
from benchmarks.workloads.study import Study
from benchmarks.workloads.workload import UNEQUAL_MACHINES, Workload
from p2pnode import Shard, Task
from p2pnode.config.learning import AVERAGE
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation
from p2pnode.simulations.swarm.swarm import start_times

STEP_S = 0.05
QUIET_S = 6.0  # For the last updates of an open-ended run to arrive, and for a refit.
VALIDATION_SAMPLES = 256  # Of a daemon. They are among its training samples.
PLANNED_TIME_FACTOR = 20  # Only against hangs.


def measure(run: Run, seed: int) -> Record:
    """Return the run's settings and each arm's score. `seed` draws data, weights and starts."""
    rate, rate_factor = rates.choose(run)
    recipe = run.recipe(rate)
    sites = run.sites(seed)
    starts = first_steps(run, seed)
    train = partial(_swarm, run, recipe, sites, seed)
    server = partial(baselines.staggered_fedavg, starts=starts, ends=_round_ends(run))
    return {
        **asdict(run),
        "rate": rate,
        "rate_factor": rate_factor,
        "best_alone": baselines.best_alone(recipe, sites, seed),
        "fedavg": baselines.score(server, recipe, sites, seed),
        "average": train(only_averages=True)["worst_file"],
        **train(only_averages=False),
    }


def default_score(run: Run, seed: int) -> float:
    """Return the score of the default rule, without the other arms."""
    rate, _ = rates.choose(run)
    return _swarm(run, run.recipe(rate), run.sites(seed), seed, only_averages=False)["worst_file"]


def _swarm(run: Run, recipe: Recipe, sites: Sites, seed: int, *, only_averages: bool) -> Record:
    train = _daemons if run.uses_daemons else _scripts
    return train(run, recipe, sites, seed, only_averages=only_averages)


def first_steps(run: Run, seed: int) -> list[int]:
    """Return the first member's step at which each member starts."""
    scenario = Scenario(nodes=run.members, seed=seed, start_s=_start_s(run))
    return [int(seconds / STEP_S) for seconds in start_times(scenario)]


def _start_s(run: Run) -> float:
    return run.stagger * run.steps * STEP_S


def _round_ends(run: Run) -> list[int]:
    """Return the steps at which FedAvg averages.

    The schedule is fixed here, so that a change of the product leaves the baseline as it is.
    """
    if run.is_planned:
        rounds = min(run.steps, max(100, run.steps // 30))
        return [run.steps * number // rounds for number in range(1, rounds + 1)]
    ends = [0]
    while ends[-1] < run.steps:
        steps = min(30, max(5, run.members) + (len(ends) - 1) // 2)
        ends.append(min(run.steps, ends[-1] + steps))
    return ends[1:]


# Scripts


def _scripts(run: Run, recipe: Recipe, sites: Sites, seed: int, *, only_averages: bool) -> Record:
    workload = Workload(
        title="",
        recipe=recipe,
        sites=lambda _: sites,
        step_s=STEP_S,
        config={"sparse.outer_step": AVERAGE} if only_averages else {},
    )
    if not run.is_planned:
        workload = replace(
            workload,
            script="open_ended",
            slowness=[1.0],
            spare_members=run.members - 1,
            story=partial(_start_one_by_one, steps=run.steps, starts=first_steps(run, seed)),
        )
    figures = Launch(workload, seed).run()
    return {name: figures[name] for name in ("worst_file", "sent_mb", "warnings")}


async def _start_one_by_one(study: Study, *, steps: int, starts: Sequence[int]) -> None:
    """A later script takes fewer steps, and fits its schedule to them."""
    await study.start([0])
    for site in sorted(study.sites[1:], key=starts.__getitem__):
        await study.reaches(0, starts[site] / steps)
        shorten = partial(replace, epoch_steps=steps - starts[site])
        await study.start([site], Start(change_recipe=shorten))


# Daemons


def _daemons(run: Run, recipe: Recipe, sites: Sites, seed: int, *, only_averages: bool) -> Record:
    model = recipe.initial_model(seed)
    scenario = Scenario(
        task=partial(_task, recipe=recipe, sites=sites, model=model),
        mode=run.mode,
        nodes=run.members,
        seed=seed,
        step_s=STEP_S,
        start_s=_start_s(run),
        seconds=PLANNED_TIME_FACTOR * run.steps * STEP_S,
        evaluate_s=1e6,
        keep_weights=True,
    )
    if only_averages and scenario.with_ledger:
        scenario = replace(scenario, outer_step=AVERAGE)
    elif only_averages:
        scenario = replace(scenario, merge="Mean")
    if run.is_planned:
        simulation = Simulation(replace(scenario, steps=(run.steps,), slowness=UNEQUAL_MACHINES))
        if failures := simulation.run().failures:
            raise RuntimeError(failures[0])
    else:
        simulation = Simulation(scenario)
        _train_until(simulation, run.steps)
    scores = []
    for node in simulation.swarm.alive:
        model.load_state_dict(node.model())
        scores.append(recipe.score(model, sites.test))
    sent_mb = simulation.network.bytes / run.members / 1e6
    return {"worst_file": float(np.min(scores)), "sent_mb": sent_mb, "warnings": []}


def _task(shard: Shard, *, recipe: Recipe, sites: Sites, model: nn.Module) -> Task:
    inputs, targets = sites.training[shard.index]
    rows = shard.rng.permutation(len(targets))[:VALIDATION_SAMPLES]
    return Task(
        model=copy.deepcopy(model),
        train_data=(inputs, targets),
        test_data=(inputs[rows], targets[rows]),
        loss=recipe.criterion,
        optimizer=recipe.optimizer,
        batch_size=recipe.batch_size,
        clip_norm=recipe.clip_norm,
        schedule=lambda age: recipe.schedule(min(1.0, age / recipe.epoch_steps)),
    )


def _train_until(simulation: Simulation, steps: int) -> None:
    """End the run for all daemons once the first has taken its steps."""
    world = simulation.world
    swarm = simulation.swarm

    def run_until(condition: Callable[[], bool]) -> None:
        while not condition():
            if world.now > simulation.scenario.seconds:
                raise RuntimeError("the run has not ended in time")
            world.run(world.now + STEP_S)

    def progress() -> int:
        """In `modest` mode, a member takes only the steps for which it is sampled."""
        first = simulation.nodes[0]
        is_sampled = simulation.scenario.mode == "modest"
        return first.core.status(world.now).age if is_sampled else swarm.steps(first)

    world.run(STEP_S)
    run_until(lambda: progress() >= steps)
    swarm.stop_training()
    world.run(world.now + QUIET_S)
    if not simulation.scenario.with_ledger:
        run_until(lambda: all(status.may_end for _, status in swarm.statuses()))
