"""Does a slow link or a data cap cost an open-ended run its model?

Daemons train at a constant rate in the simulator, most of them in a ring. Member 0 has the
slow link, in both directions, or the cap. A score is a member's mean over the last quarter of the
run. A run fails if it exceeds the cap.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean
from typing import Any

import torch
from torch.nn.functional import cross_entropy

from benchmarks.common import data
from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, cell, markdown
from benchmarks.workloads import models, sites
from benchmarks.workloads.recipe import accuracy
from p2pnode import Shard, Task
from p2pnode.protocols.api.events import BandwidthAllowed
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation

STEP_S = 0.05
START_S = 0.1
VALIDATION_SAMPLES = 64
TEXT_SAMPLES = 100_000  # Of each member.
SCORED_FRACTIONS = (0.76, 0.82, 0.88, 0.94, 1.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """Member 0's link is `slowness` times slower from `slow_from_s` on."""

    is_text: bool = False
    members: int = 5
    topology: str = "ring"
    seconds: float = 150.0
    mbit: float = 0.6
    slowness: float = 1.0
    slow_from_s: float = 3.0
    cap_bytes_per_s: float = 0.0

    def task(self, shard: Shard) -> Task:
        """Return one member's task."""
        torch.manual_seed(shard.seed)
        if self.is_text:
            text = sites.characters(shard.seed, sizes=[TEXT_SAMPLES] * shard.count)
            inputs, targets = text.training[shard.index]
            model = models.character_model(width=150)
            optimizer = partial(torch.optim.AdamW, lr=0.002, fused=True)
        else:
            images, labels = data.fashion_mnist().training
            rows = torch.from_numpy(replace(shard, alpha=sites.SKEW_ALPHA).split(labels.numpy()))
            inputs, targets = images[rows], labels[rows]
            model = models.mlp(side=28)
            optimizer = partial(torch.optim.SGD, lr=0.01, momentum=0.9, fused=True)
        validation = torch.randint(len(targets), (VALIDATION_SAMPLES,))
        return Task(
            model=model,
            train_data=(inputs, targets),
            test_data=(inputs[validation], targets[validation]),
            loss=cross_entropy,
            optimizer=optimizer,
            batch_size=32 if self.is_text else 16,
        )


CASES = {
    "fast": Case(mbit=100, seconds=50),
    "fast-text": Case(mbit=100, seconds=50, is_text=True),
    "all-slow": Case(mbit=0.012, seconds=300),
    "capped": Case(cap_bytes_per_s=3700),
    "one-slow": Case(slowness=20),
    "one-slow-text": Case(slowness=30, is_text=True),
    "overlay": Case(
        members=8, topology="overlay", mbit=1.2, slowness=10, slow_from_s=30, seconds=120
    ),
    "suddenly-slow": Case(slowness=20, slow_from_s=25, seconds=120),
}


class Downlink:
    """Counts and delays the frames for member 0, because the simulator limits only uploads."""

    def __init__(self, simulation: Simulation) -> None:
        self.received_bytes = 0
        self._simulation = simulation
        self._free_at = 0.0
        self._deliver = simulation.network._deliver
        simulation.network._deliver = self._queue

    def _queue(self, end: Any, frame: bytes) -> None:
        simulation = self._simulation
        self.received_bytes += len(frame) if end.endpoint.index == 0 else 0
        if (fraction := simulation.network.bandwidth_fractions.get(end.endpoint.index)) is None:
            self._deliver(end, frame)
            return
        seconds = 8e-6 * len(frame) / (fraction * simulation.scenario.bandwidth_mbit)
        self._free_at = max(self._free_at, simulation.world.now) + seconds
        simulation.world.at(self._free_at, partial(self._deliver, end, frame))


def measure(case: Case, seed: int) -> Record:
    """Return the scores of member 0 and of a distant member, and their traffic."""
    model = case.task(Shard(0, case.members, seed)).model
    if case.is_text:
        inputs, targets = sites.characters(seed, sizes=[]).test
    else:
        inputs, targets = data.fashion_mnist().held_out
    scenario = Scenario(
        task=case.task,
        nodes=case.members,
        seed=seed,
        step_s=STEP_S,
        start_s=START_S,
        seconds=case.seconds,
        evaluate_s=1e6,
        bandwidth_mbit=case.mbit,
        topology=case.topology,
    )
    simulation = Simulation(scenario)
    downlink = Downlink(simulation)
    network = simulation.network
    simulation.world.run(START_S)
    if case.cap_bytes_per_s:
        simulation.nodes[0].handle(BandwidthAllowed(case.cap_bytes_per_s))
    if case.slowness > 1:
        simulation.world.run(case.slow_from_s)
        network.bandwidth_fractions[0] = 1 / case.slowness

    def score(index: int) -> float:
        model.load_state_dict(simulation.nodes[index].model())
        return accuracy(model(inputs), targets)

    first, distant = [], []
    for fraction in SCORED_FRACTIONS:
        simulation.world.run(fraction * case.seconds)
        first.append(score(0))
        distant.append(score(case.members // 2))
    first_bytes = max(downlink.received_bytes, network.bytes_by_sender[0])
    if 0 < case.cap_bytes_per_s < first_bytes / case.seconds:
        raise RuntimeError(f"member 0 has exceeded its cap, with {first_bytes} bytes")
    return {
        "distant": fmean(distant),
        "first": fmean(first),
        "first_bytes_per_s": first_bytes / case.seconds,
        "sent_mb": network.bytes / case.members / 1e6,
    }


MEASUREMENTS = [
    Measurement(name=f"open_ended/{name}", run=partial(measure, case), seeds=[13], minutes=1)
    for name, case in CASES.items()
]


def table(results: Mapping[str, Runs]) -> str:
    """Return the accuracy of two members, and the traffic."""
    rows = [
        [f"`{name}`", *(cell(runs, figure) for figure in ("first", "distant", "sent_mb"))]
        for name, runs in results.items()
    ]
    return markdown(["case", "first member, %", "distant member, %", "MB sent by each"], rows)
