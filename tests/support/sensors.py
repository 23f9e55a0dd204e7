"""A task with a `SampleBuffer`, and samples for it."""

import itertools
import time
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn

from p2pnode import Node, SampleBuffer, Shard, Task, Weights
from p2pnode.protocols.sparse.sync_interval import ROUND_STEPS

GATED_STEP_S = 0.5


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 2))


def sensor_task(shard: Shard, capacity: int = 200) -> Task:
    samples = SampleBuffer(torch.zeros(4), 0, capacity=capacity)
    optimizer = partial(torch.optim.Adam, lr=0.02)
    return Task(network(), samples.train, samples.test, nn.CrossEntropyLoss(), optimizer)


def gated_task(shard: Shard, gate: Path) -> Task:
    """While the file `armed` exists, the steps wait for `open`, and the first round cannot end."""
    task = sensor_task(shard)
    steps = itertools.count(1)

    def wait(model: nn.Module, inputs: object) -> None:
        if not (model.training and (gate / "armed").exists()):
            return
        is_last = next(steps) >= ROUND_STEPS
        (gate / "waiting").touch()
        while (gate / "armed").exists():
            time.sleep(GATED_STEP_S)
            if (gate / "open").exists() and not is_last:
                return

    task.model.register_forward_pre_hook(wait)
    return task


def readings(count: int, *, seed: int, is_flipped: bool = False) -> tuple[Tensor, Tensor]:
    inputs = torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))
    return inputs, ((inputs[:, 0] > inputs[:, 1]) ^ is_flipped).long()


def feed(node: Node, count: int, *, seed: int = 0, is_flipped: bool = False) -> None:
    for inputs, label in zip(*readings(count, seed=seed, is_flipped=is_flipped), strict=True):
        node.add_sample(inputs, label)


def accuracy(weights: Weights, *, is_flipped: bool = False) -> float:
    with torch.device("meta"):  # This draws no random numbers beside a trainer's thread.
        model = network()
    model.load_state_dict(weights.to_torch(), assign=True)
    inputs, labels = readings(500, seed=99, is_flipped=is_flipped)
    return float((model(inputs).argmax(1) == labels).float().mean())
