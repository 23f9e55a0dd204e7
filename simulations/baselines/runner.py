"""Run a baseline: each node alone, one machine with all data, or a synchronous method.

Baselines use the same shards, initial weights and number of steps as the swarm. No node waits and
no message is lost, which favors them. Each tunes its own learning rate, because the task's may suit
only swarms. Of all faults, a method can suffer only `gone`, and it learns of each loss at once.

A method starts all nodes from one model, even if the swarm's nodes start from different ones. Nodes
keep their optimizers between rounds. Only methods spend privacy budgets.
"""

import math
import time
from collections.abc import Sequence
from dataclasses import fields, replace
from itertools import cycle, islice
from statistics import fmean

from torch import nn

from p2pnode.protocols.encoding import PLAIN
from p2pnode.simulations.baselines.methods import DEFAULT_GRAPH
from p2pnode.simulations.baselines.mixer import Mixer
from p2pnode.simulations.environment.topology import draw_graph
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.faults.schedule import schedule
from p2pnode.simulations.result import NodePoint, Point, Result, find_failures, pack_weights
from p2pnode.simulations.scenarios.groups import RunKeys, Workload
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.learners import Learners

# What a baseline takes from the swarm, apart from `RunKeys`.
BASELINE_KEYS = (
    *(key.name for key in fields(Workload)),
    *("local_steps", "steps", "epochs", "step_s", "topology", "degree"),
    *("baseline_rounds", "baseline_lr_factors"),
)
EVALUATIONS = 20  # At most, at the ends of rounds.


def run_baseline(scenario: Scenario) -> Result:
    """Run `scenario.baseline`, at the learning rate that ends best in a run with the next seed."""
    began = time.perf_counter()
    variant = _variant(scenario)
    tuning = replace(variant, seed=variant.seed + 1, keep_weights=False)

    def final_quality(lr_factor: float) -> float:
        trial = _learn(tuning, lr_factor, evaluations=1)
        metric = trial.series[-1].accuracy_mean
        return -metric if trial.lower_is_better else metric

    factors = sorted(scenario.baseline_lr_factors) or [1.0]  # If the lowest diverges, all do.
    lr_factor = max(factors, key=final_quality) if len(factors) > 1 else factors[0]
    result = _learn(variant, lr_factor, evaluations=EVALUATIONS)
    return replace(result, wall_seconds=round(time.perf_counter() - began, 3))


def check_method(scenario: Scenario) -> None:
    """Raise the `ConfigError` that a wrong method or graph would cause only after other runs."""
    learners = Learners(_variant(scenario), World(scenario.seed), rows=1)
    models = [learners.local_steps(0).model] * scenario.nodes
    _mixer(scenario, learners, models, [1] * scenario.nodes).mix()


def score_alone(scenario: Scenario, steps: float) -> tuple[float, float]:
    """Score node 0 before and after its plan or else `steps` steps, at the task's learning rate."""
    seconds = max(1.0, steps) * scenario.step_s
    variant = _variant(replace(scenario.without_faults, baseline="alone", seconds=seconds))
    result = _learn(replace(variant, keep_weights=False), 1.0, evaluations=1, rows=1)
    return result.series[0].accuracy_mean, result.series[-1].accuracy_mean


def _variant(scenario: Scenario) -> Scenario:
    """Return the scenario whose learners a baseline trains."""
    names = [*(key.name for key in fields(RunKeys)), *BASELINE_KEYS]
    values = {name: getattr(scenario, name) for name in names}
    if scenario.has_method and scenario.gone:
        values |= {name: getattr(scenario, name) for name in ("gone", "gone_s", "gone_per_minute")}
    values |= {"mode": "models", "merge": "Mean", "merge_tolerance": 0.0, "encoding": PLAIN}
    if scenario.steps and scenario.baseline == "pooled":
        values["steps"] = (round(fmean(islice(cycle(scenario.steps), scenario.nodes))),)
    if scenario.baseline != "alone" and not scenario.pretrain_steps:  # That gives one model too.
        values["same_init"] = True
    values["target_accuracy"] = 0.0
    return Scenario(**values)


def _learn(scenario: Scenario, lr_factor: float, *, evaluations: int, rows: int = 0) -> Result:
    nodes = range(rows or (1 if scenario.baseline == "pooled" else scenario.nodes))
    learners = Learners(scenario, World(scenario.seed), len(nodes), lr_factor=lr_factor)
    trainers = [learners.local_steps(node) for node in nodes]
    usual_plan = max(1, round(scenario.seconds / scenario.step_s))
    plans = [learners.plan(node) or usual_plan for node in nodes]
    longest = max(plans)
    ends = _round_ends(scenario, longest)
    models = [trainer.model for trainer in trainers]
    samples = [learners.samples(node) for node in nodes]
    mixer = _mixer(scenario, learners, models, samples) if scenario.has_method else None
    done = [0] * len(nodes)
    sent = 0
    position = 0  # In the longest plan.
    present = list(nodes)
    world = World(scenario.seed)
    crashes = schedule(scenario, world.randomness("nemesis"))
    victims = world.randomness("victims")

    def evaluate() -> Point:
        points = [
            NodePoint(
                node, done[node], sent // len(nodes), learners.evaluate(node, learners.state(node))
            )
            for node in present
        ]
        return Point(position * scenario.step_s, sent, points)

    series = [evaluate()]
    for number, end in enumerate(ends, 1):
        while crashes and crashes[0].at <= position * scenario.step_s and len(present) > 1:
            crashes.pop(0)
            present.remove(victims.choice(present))
        chosen = present if mixer is None else mixer.choose(present)
        for node in chosen:
            age = plans[node] * position // longest
            steps = plans[node] * end // longest - age
            trainers[node].learn(steps, age)
            done[node] += steps
        position = end
        if mixer is not None:
            sent += mixer.mix(chosen)
        if number % math.ceil(len(ends) / evaluations) == 0 or end == longest:
            series.append(evaluate())
    return Result(
        scenario=scenario,
        wall_seconds=0.0,
        nodes=len(present),
        bytes=sent,
        series=series,
        failures=find_failures(scenario, series, has_run_ended=True),
        weights=pack_weights((node, learners.exported(learners.state(node))) for node in present)
        if scenario.keep_weights
        else {},
        lr_factor=lr_factor,
        initial=series[0].accuracy_mean if scenario.has_method else None,
        **learners.result_fields,
    )


def _round_ends(scenario: Scenario, plan: int) -> list[int]:
    """Return the steps of the longest plan at which rounds end. Other plans keep its fraction."""
    if rounds := min(plan, scenario.baseline_rounds):
        return [plan * number // rounds for number in range(1, rounds + 1)]
    return [*range(scenario.local_steps, plan, scenario.local_steps), plan]


def _mixer(
    scenario: Scenario, learners: Learners, models: Sequence[nn.Module], samples: Sequence[int]
) -> Mixer:
    world = World(scenario.seed)
    nodes = scenario.nodes
    seed = world.seed("topology")
    graph = draw_graph(scenario.topology, nodes, scenario.degree, seed)
    if graph is None:
        graph = draw_graph("k_regular", nodes, min(scenario.degree, nodes - 1), seed)
        graph.name = DEFAULT_GRAPH
    names = [*learners.shared(0), *sorted(learners.statistics(0).names)]
    return Mixer(
        scenario.baseline, models, samples, names=names, graph=graph, seed=world.seed("method")
    )
