"""Measures the cost of `p2pnode.join`: time in `swarm.step`, and accuracy with late merges.

    python benchmarks/measure_custom_loop.py times      # step time at 0.1 M and 25 M parameters
    python benchmarks/measure_custom_loop.py staleness  # accuracy when merges arrive late
    python benchmarks/measure_custom_loop.py merges     # effect of unit alignment and momentum

`staleness` simulates eight loops with skewed shards of the digits (Dirichlet 0.3), over five seeds.
They merge in pairs every 20 steps. A merge is at most one round late, because `LoopTrainer` waits
for it before copying the model again.
"""

import socket
import statistics
import sys
import tempfile
import threading
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pnode import Shard
from p2pnode.loop import models_learner
from p2pnode.loop.model import LoopModel
from p2pnode.loop.trainer import LoopTrainer
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.merging import rule_named
from p2pnode.protocols.merging.adaptive import Adaptive
from p2pnode.protocols.merging.merger import without_alignment
from p2pnode.tasks.digits import digits
from p2pnode.training.messages import (
    Merge,
    MergeInput,
    Request,
    Result,
    Start,
    Train,
    TrainerSettings,
)
from p2pnode.training.service import Connection

NODES = 8
ROUND = 20
ROUNDS = 40
SEEDS = 5
LATE = (0, 5, 10, 15, 19)
LOOPS = 4
MERGES = 15
MERGE_SEEDS = 8
STEP_S = 0.001
WAYS = {
    "alone": (False, 0.0),
    "plain": (False, 0.0),
    "with matching": (True, 0.0),
    "with both": (True, 0.4),
}


def times() -> None:
    """Measure the longest step of each kind, in microseconds."""
    torch.set_num_threads(1)
    for width, layers in ((256, 2), (2500, 4)):
        model = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))
        loop = LoopModel(model, frozenset(tensors.parameters_of(model)))
        ours, node = socket.socketpair()
        with tempfile.TemporaryDirectory() as directory, node:
            trainer = LoopTrainer(
                Connection(ours, lambda: None),
                loop,
                schema=tensors.schema_of(model),
                initial=loop.copy(),
            )
            first = trainer.answer(Start(TrainerSettings("custom-loop"), Path(directory)))
            print(f"{first.parameters / 1e6:.1f} million parameters")
            other = Merge(1.0, (MergeInput(first.digest, 1.0),))
            for name, request in (
                ("nothing to do", None),
                ("a copy for peers", Train(1)),
                ("a merge", other),
            ):
                work = threading.Thread(
                    target=trainer.answer if request else int, args=(request,) if request else ()
                )
                work.start()
                taken = []
                while work.is_alive() or len(taken) < 1000:
                    began = time.perf_counter()
                    loop.step(0.5)
                    taken.append(time.perf_counter() - began)
                work.join()
                print(
                    f"  {name}: median {statistics.median(taken) * 1e6:.1f} µs, longest "
                    f"{max(taken) * 1e6:,.0f} µs"
                )


def staleness() -> None:
    """Measure the accuracy for each delay between copying the model and merging."""
    torch.set_num_threads(1)
    for late in LATE:
        found = [_accuracy(late, seed) for seed in range(SEEDS)]
        error = statistics.stdev(found) / SEEDS**0.5
        print(
            f"{late:3d} steps late: accuracy {statistics.mean(found):.3f} ± {error:.3f}", flush=True
        )


def _accuracy(late: int, seed: int) -> float:
    """Return the mean accuracy of the loops' merged models."""
    random = torch.Generator().manual_seed(seed)
    merge = without_alignment(rule_named("Adaptive")).merge
    torch.manual_seed(seed)
    tasks = [digits(Shard(node, NODES, seed, 0.3)) for node in range(NODES)]
    schema = tensors.schema_of(tasks[0].model)
    lives = [tensors.state_of(task.model) for task in tasks]
    for live in lives[1:]:
        for name, value in live.items():
            value.copy_(lives[0][name])
    optimizers = [task.optimizer(task.model.parameters()) for task in tasks]
    merged = []
    due = {}
    for step in range(ROUNDS * ROUND + late):
        for task, optimizer in zip(tasks, optimizers, strict=True):
            batch = torch.randint(len(task.train_data[1]), (task.batch_size,), generator=random)
            loss = cross_entropy(task.model(task.train_data[0][batch]), task.train_data[1][batch])
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        if step % ROUND == ROUND - 1:
            offers = [{name: value.clone() for name, value in live.items()} for live in lives]
            pairs = torch.randperm(NODES, generator=random).tolist()
            partner = dict(zip(pairs, pairs[1:] + pairs[:1], strict=True))
            merged = [
                merge(schema, offers[node], 1.0, [(1.0, offers[partner[node]])])
                for node in range(NODES)
            ]
            due[step + late] = merged, offers
        if step in due:
            for live, new, old in zip(lives, *due.pop(step), strict=True):
                for name, value in live.items():
                    value.add_(new[name] - old[name])
    inputs, labels = tasks[0].test_data
    right = []
    with torch.no_grad():
        for task, live, new in zip(tasks, lives, merged, strict=True):
            for name, value in live.items():
                value.copy_(new[name])
            right.append(float((task.model(inputs).argmax(1) == labels).float().mean()))
    return statistics.mean(right)


class Loop:
    """A training loop on one part of the digits, with its trainer.

    `seed` selects the initial weights.
    """

    def __init__(
        self, node: int, seed: int, data_seed: int, directory: Path, settings: TrainerSettings
    ) -> None:
        torch.manual_seed(seed)
        self.task = digits(Shard(node, LOOPS, data_seed, 0.3))
        self.random = torch.Generator().manual_seed(node)
        for module in self.task.model.modules():
            if isinstance(module, nn.Linear):
                module.reset_parameters()
        self.optimizer = self.task.optimizer(self.task.model.parameters())
        self.loop = LoopModel(self.task.model, frozenset(tensors.parameters_of(self.task.model)))
        ours, self.node = socket.socketpair()
        schema = tensors.schema_of(self.task.model)
        self.trainer = LoopTrainer(
            Connection(ours, lambda: None),
            self.loop,
            schema=schema,
            samples=len(self.task.train_data[1]),
            initial=self.loop.copy(),
        )
        self.trainer.answer(Start(settings, directory))

    def does(self, request: Request[Result]) -> Result:
        """Take steps until the trainer has replied."""
        answers: list[Result] = []
        work = threading.Thread(target=lambda: answers.append(self.trainer.answer(request)))
        work.start()
        while work.is_alive():
            batch = torch.randint(
                len(self.task.train_data[1]), (self.task.batch_size,), generator=self.random
            )
            loss = cross_entropy(
                self.task.model(self.task.train_data[0][batch]), self.task.train_data[1][batch]
            )
            loss.backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.loop.step(loss)
            time.sleep(STEP_S)  # otherwise the loop runs far ahead before a merge arrives
        return answers[0]


def merges() -> None:
    """Return the mean accuracy of the last merged models, and its standard error.

    The loops start from either shared or separate initial weights.
    """
    torch.set_num_threads(1)
    for alike in (True, False):
        for name, (aligning, momentum) in WAYS.items():
            rule = Adaptive(aligning=aligning)
            models_learner.rule_named = lambda _, rule=rule: rule
            found = [
                _merged_accuracy(seed, momentum, alike=alike, alone=name == "alone")
                for seed in range(10, 10 + MERGE_SEEDS)
            ]
            error = statistics.stdev(found) / MERGE_SEEDS**0.5
            print(
                f"{'alike' if alike else 'apart'}, {name}: accuracy {statistics.mean(found):.3f} "
                f"± {error:.3f}",
                flush=True,
            )


def _merged_accuracy(seed: int, momentum: float, *, alike: bool, alone: bool) -> float:
    settings = TrainerSettings("custom-loop", merge_momentum=momentum, encoding="plain")
    with tempfile.TemporaryDirectory() as name:
        seeds = [seed if alike else 100 * seed + node for node in range(LOOPS)]
        loops = [Loop(node, own, seed, Path(name), settings) for node, own in enumerate(seeds)]
        random = torch.Generator().manual_seed(seed)
        for _ in range(MERGES):
            blobs = [loop.does(Train(ROUND)).digest for loop in loops]
            pairs = torch.randperm(LOOPS, generator=random).tolist()
            for member, other in zip(pairs, pairs if alone else pairs[1:] + pairs[:1], strict=True):
                loops[member].does(Merge(1.0, (MergeInput(blobs[other], 1.0),)))
        right = []
        for loop in loops:
            inputs, labels = loop.task.test_data
            state = loop.trainer.merged_weights() or loop.loop.copy()
            outputs = torch.func.functional_call(loop.task.model, state, (inputs,))
            right.append(float((outputs.argmax(1) == labels).float().mean()))
            loop.node.close()
        return statistics.mean(right)


if __name__ == "__main__":
    {"times": times, "staleness": staleness, "merges": merges}[sys.argv[1]]()
