"""Baselines for a swarm: each node alone, a FedAvg server, and one machine with all data.

They use the same shards, initial weights and number of steps as the swarm. No node waits and
nothing is lost, which favors the server. Each baseline tunes its own learning rate, because the
task's may suit only swarms.

The server runs FedAvg (McMahan et al. 2017, arXiv 1602.05629) with all nodes in every round,
weighted by their samples. It starts all nodes from one model, even if the swarm's nodes start from
different ones. Nodes keep their momentum between rounds.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import mean

from p2pnode.protocols.encoding import PLAIN
from p2pnode.protocols.merging import rule_named
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.result import Point
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.learners import Learners

ALONE = "each node alone"
SERVER = "a server (FedAvg)"
POOLED = "all data on one machine"
ROUNDS_PER_EVALUATION = 3
# Multiples of the task's learning rate. The lowest is first: if it diverges, so do the others.
LR_FACTORS = (0.25, 0.5, 1.0)


def baselines(
    scenario: Scenario, steps: int, *, marks: Sequence[int] = (), lower_is_better: bool = False
) -> Iterator[tuple[str, float, list[Point]]]:
    """Yield each baseline's name, learning rate factor and curve over `steps` local steps.

    The factor is the one in `LR_FACTORS` with the best mean test metric in a run with the next
    seed. For each of `marks`, the curve includes the result of a run that ends at that step, so
    the server is never evaluated in the middle of a round.
    """
    faultless = replace(scenario.control, mode="models", encoding=PLAIN, byzantine_max=0)
    # Pretraining already gives all nodes one model.
    server = faultless if scenario.pretrain_steps else replace(faultless, same_init=True)
    samples = scenario.node_samples * scenario.nodes
    pooled = replace(
        server,
        nodes=1,
        bootstraps=1,
        split="labels",
        alpha=0.0,
        node_samples=samples,
        topology="overlay",
        repair=False,
    )
    for name, variant in ((ALONE, faultless), (SERVER, server), (POOLED, pooled)):
        tuning = replace(variant, seed=variant.seed + 1)
        scores = {
            factor: mean(
                point.accuracy_mean
                for point in _learn(tuning, steps, factor, averages=name == SERVER)
            )
            for factor in LR_FACTORS
        }
        factor = (min if lower_is_better else max)(scores, key=scores.__getitem__)
        series = _learn(variant, steps, factor, averages=name == SERVER)
        for mark in set(marks) - {point.steps for point in series}:
            series.append(_learn(variant, mark, factor, averages=name == SERVER)[-1])
        yield name, factor, sorted(series, key=lambda point: point.steps)


def nearest_point(series: Sequence[Point], steps: int) -> Point:
    """Return the evaluation closest to `steps`. Interpolation would understate a coarse curve."""
    return min(series, key=lambda point: abs(point.steps - steps))


def _learn(scenario: Scenario, steps: int, lr_factor: float, *, averages: bool) -> list[Point]:
    """Train all nodes for `steps`. If `averages`, a server averages them after every round."""
    learners = Learners(scenario, World(scenario.seed), scenario.nodes, lr_factor=lr_factor)
    fleet = learners.fleet
    nodes = range(scenario.nodes)
    done = 0
    sent = 0

    def evaluate() -> Point:
        scores = learners.accuracies([fleet.row(node) for node in nodes])
        return Point(
            done * scenario.step_s, sent, done, sum(scores) / len(scores), min(scores), max(scores)
        )

    series = [evaluate()]
    while done < steps:
        count = min(scenario.local_steps, steps - done)
        for node in nodes:
            fleet.enqueue(node, count, done)
        for node in nodes:
            fleet.trained(node)
        done += count
        if averages and len(nodes) > 1:
            blobs = [learners.blob(node) for node in nodes]
            (weight, first), *others = [
                (learners.samples(node), learners.decode(blobs[node])) for node in nodes
            ]
            merged = rule_named("FedAvg").merge(learners.schema, first, weight, others)
            for node in nodes:
                fleet.put(node, merged)
            sent += 2 * sum(map(len, blobs))  # To the server and back.
        if done // scenario.local_steps % ROUNDS_PER_EVALUATION == 0 or done == steps:
            series.append(evaluate())
    return series
