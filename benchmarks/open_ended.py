"""Does a slow link or a data cap cost an open-ended run its model?

    python -m benchmarks open_ended [CASE...] [--seeds 11] [--save]

Daemons train at a constant rate in the faithful simulator, most of them in a ring. Member 0 has the
slow link, in both directions, or the cap. A score is a member's mean over the last quarter of the
run. The exit status is 1 if the cap is exceeded.
"""

from __future__ import annotations

import argparse
import json
import sys
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from statistics import fmean
from typing import Any

import torch

from benchmarks import RESULTS, store
from benchmarks.common import data
from benchmarks.long_runs.workloads import Text
from benchmarks.quick.recipes import Recipe
from benchmarks.quick.workloads import MLP, SKEW_ALPHA, Sites, image_sites
from p2pnode import Shard
from p2pnode.protocols.api.events import BandwidthAllowed
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation

STEP_S = 0.05
START_S = 0.1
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

    def recipe(self, seed: int) -> Recipe:
        if not self.is_text:
            shards = (Shard(index, self.members, seed, SKEW_ALPHA) for index in range(self.members))
            images = image_sites(list(map(data.fashion_mnist().part, shards)))
            return replace(MLP, source=lambda: images, final_factor=None)
        text = Text(members=self.members, steps=1, seed=seed)
        pages = Sites(list(map(text.samples, text.shards)), text.samples(text.test[::4]))
        return replace(
            MLP,
            model=text.model,
            source=lambda: pages,
            optimizer=partial(torch.optim.AdamW, fused=True),
            rate=0.002,
            batch_size=32,
            final_factor=None,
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


def measure(case: Case, seed: int) -> store.Record:
    """Return the scores of member 0 and of a distant member, and their traffic."""
    recipe = case.recipe(seed)
    scenario = Scenario(
        task=partial(recipe.task, steps=10**9),
        nodes=case.members,
        seed=seed,
        step_s=STEP_S,
        start_s=START_S,
        seconds=case.seconds,
        evaluate_s=1e6,
        bandwidth_mbit=case.mbit,
        topology=case.topology,
        fidelity="faithful",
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
        result = recipe.score(simulation.nodes[index].model())
        return result.loss if case.is_text else 100 * result.accuracy

    first, distant = [], []
    for fraction in SCORED_FRACTIONS:
        simulation.world.run(fraction * case.seconds)
        first.append(score(0))
        distant.append(score(case.members // 2))
    first_bytes = max(downlink.received_bytes, network.bytes_by_sender[0])
    return {
        "distant": fmean(distant),
        "first": fmean(first),
        "first_bytes_per_s": first_bytes / case.seconds,
        "sent_mb": network.bytes / case.members / 1e6,
    }


def main() -> int:
    """Run the command line, and return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks open_ended", description=__doc__)
    parser.add_argument("cases", nargs="*", default=list(CASES))
    parser.add_argument("--seeds", type=int, nargs="+", default=[11, 12, 13])
    parser.add_argument("--save", action="store_true", help="add the runs to the stored results")
    arguments = parser.parse_args()
    if not set(arguments.cases) <= CASES.keys():
        parser.error(f"unknown case; expected one of: {', '.join(CASES)}")
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    has_exceeded = False
    for name, seed in product(arguments.cases, arguments.seeds):
        figures = {key: round(value, 3) for key, value in measure(CASES[name], seed).items()}
        has_exceeded |= 0 < CASES[name].cap_bytes_per_s < figures["first_bytes_per_s"]
        record = {"name": name, "seed": seed} | figures
        print(json.dumps(record), flush=True)
        if arguments.save:
            store.add(RESULTS / "open_ended.jsonl", record, case=["name"])
    return int(has_exceeded)


if __name__ == "__main__":
    sys.exit(main())
