"""Simulates an open-ended run in `sparse` mode on digits, and records the published updates.

The attacks get only what every member has: the initial weights, and the updates as decoded from the
ledger's entries. They never see a local model.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from benchmarks import BenchmarkError
from p2pnode import Private, Shard, Task
from p2pnode.protocols.api.events import Event
from p2pnode.protocols.api.jobs import LedgerJob, StepsTaken
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.sparse.model import UNIT
from p2pnode.protocols.sparse.quantization import decode
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation
from p2pnode.simulations.swarm.node import SimulatedNode
from p2pnode.simulations.swarm.observer import Observer
from p2pnode.tasks.digits import digits

ALPHA = 0.3  # The label skew of a swarm, as a Dirichlet concentration.
VICTIM = 0
STEP_S = 0.05
TIME_FACTOR = 2  # Leaves time to apply updates between the steps.
LAST_UPDATES_S = 5.0

Images = tuple[Tensor, Tensor]  # Pixels of shape (images, 64), and labels.


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """One published update. `change` is flat, and is zero if the author has dropped the round."""

    author: int
    change: Tensor


@dataclass(frozen=True, slots=True, kw_only=True)
class Recording:
    """A finished run.

    Attributes:
        initial: The flat initial weights.
        updates: Those of all members, in the order of their publication.
        classes: Each member's number of images by class, for scoring an attack.
        accuracy: Of the members' final models, in percent.
    """

    initial: Tensor
    updates: list[Update]
    classes: list[dict[int, int]]
    accuracy: float

    def updates_of(self, author: int) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the shared model before each of an author's updates, and the update's change."""
        shared = self.initial
        for update in self.updates:
            if update.author == author:
                yield shared, update.change
            shared = shared + update.change


class _Recorder(Observer[SimulatedNode]):
    def __init__(self, code: SparseCode) -> None:
        assert code.slices == 1, "each entry must be a whole update"
        self.updates: list[Update] = []
        self._code = code

    def on_job_done(self, node: SimulatedNode, job: LedgerJob, result: Event) -> None:
        if isinstance(result, StepsTaken) and result.codes:
            values = decode(self._code, result.codes, torch.device("cpu"))
            change = values[: self._code.parameters].float() * UNIT
            self.updates.append(Update(author=node.index, change=change))


def victim_images(count: int, seed: int) -> Images:
    """Return the images of the victim in `record_pair`. The other member has none of them."""
    pixels, labels = digits(Shard(VICTIM, 2, seed)).train_data
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed))
    return pixels[order[:count]], labels[order[:count]]


def record_pair(*, images: int, private: Private | None, steps: int, seed: int) -> Recording:
    """Run a victim with a few images, and a member with half of the data set and no budget."""

    def make_task(shard: Shard) -> Task:
        task = digits(shard)
        if shard.index != VICTIM:
            return task
        return replace(task, train_data=victim_images(images, seed), private=private)

    return _record(steps, task=make_task, nodes=2, alpha=0.0, seed=seed)


def record_swarm(*, members: int, private: Private | None, steps: int, seed: int) -> Recording:
    """Run members that divide the data set with label skew, and all have the same budget."""
    return _record(steps, nodes=members, alpha=ALPHA, private=private, seed=seed)


def _record(steps: int, **keys: Any) -> Recording:
    """Train until each member has taken `steps` steps. Raises `BenchmarkError`."""
    seconds = TIME_FACTOR * steps * STEP_S + LAST_UPDATES_S
    scenario = Scenario(seconds=seconds, evaluate_s=seconds, step_s=STEP_S, start_s=0.0, **keys)
    simulation = Simulation(scenario)
    swarm = simulation.swarm
    learners = simulation.learners
    initial = torch.cat([tensor.flatten() for tensor in learners.shared(0).values()])
    recorder = _Recorder(SparseCode(len(initial)))
    swarm.observer = recorder

    def is_done() -> bool:
        return min(map(swarm.steps, swarm.alive)) >= steps

    def stop_when_done() -> None:
        if is_done():
            swarm.stop_training()
        else:
            simulation.world.after(STEP_S, stop_when_done)

    simulation.world.after(STEP_S, stop_when_done)
    result = simulation.run()
    if result.failures:
        raise BenchmarkError(result.failures[0])
    if not is_done():  # An unspent budget would make the attacks look weak.
        raise BenchmarkError(f"a member took fewer than {steps} steps", "use fewer members")
    return Recording(
        initial=initial,
        updates=recorder.updates,
        classes=[learners.classes(member) for member in range(scenario.nodes)],
        accuracy=100 * result.series[-1].accuracy_mean,
    )
