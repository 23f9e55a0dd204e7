"""Nodes that learn in `scalars` mode, in one process and without a network.

Every node has its own model, sum and shard. It applies its own gradients immediately. Its peers'
entries arrive one to two rounds late, as between daemons.
"""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import sha256

import numpy as np
import torch

from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.tasks.loading import make
from p2pnode.tasks.samples import Samples, Shuffled
from p2pnode.tasks.task import Shard, Task

SWARM = bytes(16)


@dataclass(frozen=True, slots=True)
class Point:
    """Mean test results of the first node, after `steps` steps per node."""

    steps: int
    loss: float
    accuracy: float


class Node:
    """One author with its own model and data."""

    def __init__(
        self,
        name: str,
        index: int,
        nodes: int,
        seed: int,
        alpha: float,
        config: ScalarsConfig | None,
    ) -> None:
        self.task: Task = make(name, Shard(index, nodes, seed, alpha), seed)
        found = config or self.task.scalars
        assert found is not None, f"task '{name}' has no ScalarsConfig"
        self.log = log_id(PeerId(sha256(b"%d %d" % (seed, index)).digest()), 0)
        self.spsa = SpsaModel(self.task.model, found, SWARM, self.log)
        self.samples = Samples(self.task.train_data, torch.device("cpu"))
        self.order = Shuffled(
            len(self.samples), self.task.batch_size, np.random.default_rng([seed, index])
        )

    def probe(self, count: int) -> EntryRange:
        """Estimate `count` gradients, and apply each immediately."""
        first = self.spsa.counts.get(self.log, 0)
        codes = b""
        for step in range(first, first + count):
            inputs, targets, _ = self.samples.take(next(self.order))
            gradient = self.spsa.probe(
                step,
                lambda: self.task.loss(self.task.model(inputs), targets),  # noqa: B023
                materialize=False,
            )
            code = self.spsa.config.encode(gradient)
            self.spsa.add(EntryRange(self.log, step, code))
            codes += code
        return EntryRange(self.log, first, codes)

    def examine(self, steps: int) -> Point:
        """Return the loss and accuracy on the test data."""
        self.spsa.materialize()
        test = Samples(self.task.test_data, torch.device("cpu"))
        loss = 0.0
        right = 0
        with torch.no_grad():
            for inputs, targets, _ in test.batches(256):
                outputs = self.task.model(inputs)
                loss += float(self.task.loss(outputs, targets)) * len(targets)
                right += int((outputs.argmax(1) == targets).sum())
        return Point(steps, loss / len(test), right / len(test))


def learn(
    name: str,
    config: ScalarsConfig | None = None,
    *,
    nodes: int = 4,
    steps: int = 1200,
    probes: int = 20,
    seed: int = 0,
    alpha: float = 0.3,
) -> tuple[list[Point], list[Node]]:
    """Train `nodes` nodes on task `name`, for `steps` entries each.

    Return five points from start to end, and the settled nodes.
    """
    crowd = [Node(name, index, nodes, seed, alpha, config) for index in range(nodes)]
    rounds = max(1, steps // probes)
    looks = {round(rounds * quarter / 4) for quarter in range(4)}
    points = []
    late = []
    for turn in range(rounds):
        if turn in looks:
            points.append(crowd[0].examine(turn * probes))
        found = [node.probe(probes) for node in crowd]
        for node in crowd:
            node.spsa.add(*late)
        late = found
    for node in crowd:
        node.spsa.add(*late)
        node.spsa.materialize()
    return [*points, crowd[0].examine(rounds * probes)], crowd
