# mypy: disable-error-code="import-not-found"
"""Runs the workload in gossipy (Polato 2022).

In each round, every node pushes its model to a random peer, which averages the two and trains.
"""

from __future__ import annotations

import sys
from statistics import fmean
from types import ModuleType, SimpleNamespace

from benchmarks.common.records import Record
from benchmarks.simulator.process import total_cpu_seconds
from benchmarks.simulator.workload import accuracy, node_task, round_batches
from p2pnode.tasks.task import Task

ROUND_TICKS = 100  # As in gossipy's examples.


def run(nodes: int, rounds: int, seed: int) -> Record:
    """Return the figures of one run."""
    # gossipy imports this undeclared dependency, but needs it only for downloads.
    sys.modules.setdefault("torchvision", ModuleType("torchvision"))
    from gossipy import LOG, set_seed, simul
    from gossipy.core import AntiEntropyProtocol, StaticP2PNetwork
    from gossipy.model.handler import TorchModelHandler
    from gossipy.node import GossipNode

    steps = 0

    class Handler(TorchModelHandler):  # type: ignore[misc]
        """Trains for a number of steps instead of epochs."""

        def _update(self, task: Task) -> None:
            nonlocal steps
            for batch in round_batches(task):
                self._local_step(*batch)
                steps += 1
            self.n_updates += 1

        def get_size(self) -> int:
            return sum(parameter.numel() for parameter in self.model.parameters())

    LOG.disabled = True
    simul.track = lambda ticks, **_: (tick for tick in ticks)  # No progress bar.
    set_seed(seed)
    tasks = [node_task(index, nodes, seed) for index in range(nodes)]
    network = StaticP2PNetwork(nodes)
    members = {}
    for index, task in enumerate(tasks):
        handler = Handler(task.model, task.optimizer, {}, task.loss, copy_model=False)
        members[index] = GossipNode(index, (task, None), ROUND_TICKS, handler, network)
    no_evaluation = SimpleNamespace(has_test=lambda: False)
    simulator = simul.GossipSimulator(members, no_evaluation, ROUND_TICKS, AntiEntropyProtocol.PUSH)
    simulator.initialized = True  # `init_nodes` would replace the shared initial weights.
    simulator.start(rounds)
    return {"steps": steps, "accuracy": fmean(map(accuracy, tasks)), "cpu_s": total_cpu_seconds()}
