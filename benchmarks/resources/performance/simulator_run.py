"""Runs one measurement of the simulator or of gossipy, and prints a JSON document.

`python -m benchmarks performance simulate` starts these processes one at a time, so that each has
its own peak memory. Speeds use wall-clock time and torch's default number of threads. Nothing is
downloaded.

In both simulators, an update merges one received model and then runs one epoch of SGD. Evaluation
is not timed. Gossipy (`gossipy-dfl`, Polato 2022) passes models in memory, and simulates no
network, signatures or churn. Its nodes are initialized independently; ours share initial weights.
"""

from __future__ import annotations

import json
import logging
import resource
import sys
import time
from functools import cache
from types import ModuleType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode.simulations.fast import FastSimulation
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.simulation import Simulation
from p2pnode.tasks.task import Shard, Task

# values of a sample; numbers of classes, and of kinds of samples in each class
INPUTS = 784
CLASSES = 10
KINDS = 3
# Between two kinds in each value, in units of the noise: few samples don't tell the kinds apart.
APART = 0.2
TEST_SAMPLES = 2000
BATCH = 32
RATE = 0.05
BLOCK = 1000  # samples that are made at a time
# of each node: the length of a round, and the part of it that its local steps take
ROUND_S = 1.0
TRAINED_S = 0.1
# Of each node: those of Fashion-MNIST among 100 and among 1,000.
SAMPLES = {"mlp": 600, "logreg": 60}


@cache
def samples(count: int) -> tuple[Tensor, Tensor]:
    """Return `count` samples and their labels; the last `TEST_SAMPLES` are for testing."""
    chance = torch.Generator().manual_seed(0)
    centres = APART * torch.randn(CLASSES * KINDS, INPUTS, generator=chance)
    kinds = torch.randint(len(centres), (count,), generator=chance)
    inputs = torch.randn(count, INPUTS, generator=chance)
    for some, their_kinds in zip(
        torch.split(inputs, BLOCK), torch.split(kinds, BLOCK), strict=True
    ):
        # Generate in blocks, because a single allocation would hide the nodes' peak memory.
        some += centres[their_kinds]
    return inputs, kinds % CLASSES


def _task(shard: Shard, each: int, model: nn.Module) -> Task:
    inputs, labels = samples(shard.count * each + TEST_SAMPLES)
    shard_slice = slice(shard.index * each, (shard.index + 1) * each)
    tested = slice(shard.count * each, None)
    test = (inputs[tested], labels[tested])
    return Task(
        model,
        (inputs[shard_slice], labels[shard_slice]),
        test,
        cross_entropy,
        lambda parameters: torch.optim.SGD(parameters, lr=RATE),
        BATCH,
    )


def mlp(shard: Shard) -> Task:
    """Make a perceptron 784-100-10: 79,510 parameters."""
    return _task(
        shard,
        SAMPLES["mlp"],
        nn.Sequential(nn.Linear(INPUTS, 100), nn.ReLU(), nn.Linear(100, CLASSES)),
    )


def logreg(shard: Shard) -> Task:
    """Make a logistic regression: 7,850 parameters."""
    return _task(shard, SAMPLES["logreg"], nn.Linear(INPUTS, CLASSES))


def ours(kind: str, nodes: int, rounds: int, fidelity: str) -> dict[str, Any]:
    """Measure our simulator on this workload."""
    steps = -(-SAMPLES[kind] // BATCH)
    samples(nodes * SAMPLES[kind] + TEST_SAMPLES)
    before_mib = _peak_mib()
    began = time.perf_counter()
    scenario = build(
        {
            "name": kind,
            "task": f"{__name__}:{kind}",
            "nodes": nodes,
            "mode": "models",
            "fidelity": fidelity,
            "seconds": (rounds + 1) * ROUND_S,
            "start_s": ROUND_S,
            "cycle_s": ROUND_S,
            "local_steps": steps,
            "step_s": TRAINED_S / steps,
            "same_init": True,
            "threads": torch.get_num_threads(),
            "step_jitter": 0.0,
            "fan_out": 1,
            "merge_inputs_max": 1,
            "merge": "FedAvg",
            "merge_tolerance": 0.0,
            "merge_momentum": 0.0,
            "evaluate_s": 1e6,
            "test_samples": TEST_SAMPLES,
            "checkpoint_every_s": 0.0,
        }
    )
    simulation = FastSimulation(scenario) if fidelity == "fast" else Simulation(scenario)
    settled: list[tuple[float, int]] = []  # seconds and local steps from the middle of the run on

    def look(running: Simulation) -> None:
        if running.world.now >= scenario.seconds / 2:
            settled.append(
                (time.perf_counter(), sum(node.steps_done for node in running.nodes.values()))
            )

    ready = time.perf_counter()
    result = simulation.run(watch=look) if isinstance(simulation, Simulation) else simulation.run()
    run_s = time.perf_counter() - ready - simulation.learners.evaluation_s
    last = result.series[-1]
    later = {}
    if settled:
        (middle_s, before) = settled[0]
        (end_s, after) = settled[-1]
        later["settled_updates_per_s"] = round((after - before) / steps / (end_s - middle_s), 1)
    return {
        **_figures(kind, nodes, last.steps * nodes / steps, run_s, last.accuracy_mean, before_mib),
        "setup_s": round(ready - began, 1),
        "events_per_s": round(result.events / run_s),
        "parameters": result.parameters,
        **later,
    }


def theirs(kind: str, nodes: int, rounds: int) -> dict[str, Any]:
    """Measure gossipy on the same workload. Raises ImportError where it isn't installed."""
    # gossipy needs this only for downloads, and it is compatible with few torch builds.
    sys.modules.setdefault("torchvision", ModuleType("torchvision"))
    from gossipy import LOG, set_seed, simul
    from gossipy.core import AntiEntropyProtocol, ConstantDelay, CreateModelMode, StaticP2PNetwork
    from gossipy.data import DataDispatcher
    from gossipy.data.handler import ClassificationDataHandler
    from gossipy.model.handler import TorchModelHandler
    from gossipy.model.nn import LogisticRegression, TorchMLP
    from gossipy.node import GossipNode

    LOG.setLevel(logging.ERROR)
    set_seed(1)
    inputs, labels = samples(nodes * SAMPLES[kind] + TEST_SAMPLES)
    before_mib = _peak_mib()
    began = time.perf_counter()
    data = ClassificationDataHandler(
        inputs[:-TEST_SAMPLES],
        labels[:-TEST_SAMPLES],
        inputs[-TEST_SAMPLES:],
        labels[-TEST_SAMPLES:],
    )
    dispatcher = DataDispatcher(data, n=nodes, eval_on_user=False)
    dispatcher.has_test = lambda: False  # it would test after every round, which we don't measure
    net = (
        TorchMLP(INPUTS, CLASSES, (100,)) if kind == "mlp" else LogisticRegression(INPUTS, CLASSES)
    )
    handler = TorchModelHandler(
        net,
        torch.optim.SGD,
        {"lr": RATE},
        nn.CrossEntropyLoss(),
        1,
        BATCH,
        create_model_mode=CreateModelMode.MERGE_UPDATE,
    )
    length = 100  # of its time steps in a round
    members = GossipNode.generate(dispatcher, StaticP2PNetwork(nodes), handler, length, True)
    simulator = simul.GossipSimulator(
        members, dispatcher, length, AntiEntropyProtocol.PUSH, delay=ConstantDelay(1)
    )
    simulator.init_nodes(1)
    simul.track = lambda steps, **_: _Steps(steps)
    ready = time.perf_counter()
    simulator.start(rounds)
    run_s = time.perf_counter() - ready
    with torch.no_grad():
        found = [
            node.model_handler.model(inputs[-TEST_SAMPLES:]).argmax(1) == labels[-TEST_SAMPLES:]
            for node in members.values()
        ]
    accuracy = float(torch.stack(found).float().mean())
    updates = nodes * (rounds + 1)  # each node made one while it was set up
    figures = _figures(kind, nodes, updates, run_s, accuracy, before_mib)
    return {
        **figures,
        "updates_per_s": round(nodes * rounds / run_s, 1),
        "setup_s": round(ready - began, 1),
    }


class _Steps(list[int]):
    """Replaces gossipy's progress bar."""

    def close(self) -> None:
        """Do nothing."""


def _figures(
    kind: str, nodes: int, updates: float, run_s: float, accuracy: float, before_mib: float
) -> dict[str, Any]:
    return {
        "work": kind,
        "nodes": nodes,
        "updates": round(updates),
        "updates_per_s": round(updates / run_s, 1),
        "accuracy": round(accuracy, 3),
        "peak_mib": round(_peak_mib()),
        "growth_mib": round(_peak_mib() - before_mib),
    }


def _peak_mib() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (
        1 << 20 if sys.platform == "darwin" else 1 << 10
    )


def main(side: str, kind: str, nodes: str, rounds: str) -> None:
    """Print one measurement. `side`: faithful, fast or gossipy."""
    measured = (
        theirs(kind, int(nodes), int(rounds))
        if side == "gossipy"
        else ours(kind, int(nodes), int(rounds), side)
    )
    print(json.dumps(measured))


if __name__ == "__main__":
    # Imported once more, by the name under which its tasks are found.
    from benchmarks.resources.performance import simulator_run

    simulator_run.main(*sys.argv[1:])
