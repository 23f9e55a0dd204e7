"""Two loops learn from each other by sparse updates, with BatchNorm and in half precision."""

from __future__ import annotations

import math

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode.loop.swarm import Swarm
from p2pnode.tasks.digits import digits
from p2pnode.tasks.task import Shard
from tests.support.sites import Site, take_step
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long


def cnn(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Unflatten(1, (1, 8, 8)),
        nn.Conv2d(1, 8, 3),
        nn.BatchNorm2d(8),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(8 * 6 * 6, 10),
    )


def learn_one_parity(swarm: Swarm, parity: int, inputs: Tensor, labels: Tensor) -> float:
    """Train a little, wherever the model is. Return the shared model's accuracy on all classes."""
    model = swarm.model.train()
    rows = (labels % 2 == parity).nonzero()[:128, 0]
    inputs = inputs.to(next(model.parameters()))
    labels = labels.to(inputs.device)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for _ in range(20):
        take_step(swarm, optimizer, cross_entropy(model(inputs[rows]), labels[rows]))
    with swarm.shared():
        return float((model.eval()(inputs).argmax(1) == labels).float().mean())


def learn_all_classes(swarms: list[Swarm], data: tuple[Tensor, Tensor], *, accuracy: float) -> None:
    def lowest_accuracy() -> float:
        return min(learn_one_parity(swarm, parity, *data) for parity, swarm in enumerate(swarms))

    wait_for(lambda: lowest_accuracy() > accuracy, "more than the half that each has seen")


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_loops_with_batch_norm_learn_each_others_classes(
    dtype: torch.dtype, ann: Site, bob: Site
) -> None:
    with ann.join(math.inf, cnn(0).to(dtype)) as creator, bob.join(math.inf, cnn(1)) as newcomer:
        assert creator.status().mode == "sparse"
        learn_all_classes([creator, newcomer], digits(Shard()).train_data, accuracy=0.7)
        assert newcomer.close().is_shared
    assert creator.model[1].weight.dtype == dtype
