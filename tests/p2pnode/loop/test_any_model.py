"""Two real loops learn from each other by sparse updates, with BatchNorm and in half precision."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.loop.swarm import Swarm
from p2pnode.tasks.digits import digits
from p2pnode.tasks.task import Shard
from tests.p2pnode.loop.test_swarm import ALONE
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long


class Member:
    """Trains a CNN with BatchNorm on the digits of one parity."""

    def __init__(self, parity: int, dtype: torch.dtype) -> None:
        torch.manual_seed(parity)
        self.model = nn.Sequential(
            nn.Unflatten(1, (1, 8, 8)),
            nn.Conv2d(1, 8, 3),
            nn.BatchNorm2d(8),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(8 * 6 * 6, 10),
        ).to(dtype)
        inputs, self._all_labels = digits(Shard(0, 1, 0, None)).train_data
        self._all_inputs = inputs.to(dtype)
        is_local = self._all_labels % 2 == parity
        self._inputs = self._all_inputs[is_local][:128]
        self._labels = self._all_labels[is_local][:128]
        self._optimizer = torch.optim.SGD(self.model.parameters(), 0.05)

    def train(self, swarm: Swarm, steps: int) -> None:
        self.model.train()
        for _ in range(steps):
            loss = cross_entropy(self.model(self._inputs), self._labels)
            loss.backward()  # type: ignore[no-untyped-call]
            self._optimizer.step()
            self._optimizer.zero_grad()
            swarm.step(loss)

    def accuracy(self) -> float:
        outputs = self.model.eval()(self._all_inputs)
        return float((outputs.argmax(1) == self._all_labels).float().mean())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_loops_with_batch_norm_learn_each_others_classes(
    dtype: torch.dtype, tmp_path: Path
) -> None:
    """The creator has `dtype`. The newcomer has float32."""
    first = Member(0, dtype)
    second = Member(1, torch.float32)
    config = {**ALONE, "cycle_s": 0.05}
    with (
        p2pnode.join(
            first.model, steps=math.inf, data_dir=tmp_path / "a", config=config
        ) as creator,
        p2pnode.join(
            second.model,
            steps=math.inf,
            invitation=creator.invite(),
            data_dir=tmp_path / "b",
            config=config,
        ) as newcomer,
    ):
        assert creator.status().mode == "sparse"

        def both_know_all_classes() -> bool:
            accuracies = []
            for member, swarm in ((first, creator), (second, newcomer)):
                member.train(swarm, 20)
                with swarm.shared():
                    accuracies.append(member.accuracy())
            return min(accuracies) > 0.7

        wait_for(both_know_all_classes, "more than the half that each has seen")

        assert newcomer.close().is_shared
        creator.close()
    assert first.model[1].weight.dtype == dtype
