"""`join` works on a GPU, even if the model gets there, or is cast, only afterwards."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import ExitStack
from copy import deepcopy
from pathlib import Path
from statistics import median

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.errors import ErrorCode
from p2pnode.loop.swarm import Swarm
from tests.p2pnode.loop.test_swarm import ALONE
from tests.support.device_sessions import CLASSES, FEATURES, table
from tests.support.errors import raises
from tests.support.gpu import GpuProcess, gpu_process, record_traffic
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def gpu() -> Iterator[GpuProcess]:
    with gpu_process() as process:
        yield process


class Member:
    """Learns the classes of one parity, wherever its model is."""

    def __init__(self, parity: int, device: str) -> None:
        torch.manual_seed(0)
        self.model = nn.Linear(FEATURES, CLASSES).to(device)
        self._parity = parity
        self._optimizer = torch.optim.SGD(self.model.parameters(), 0.1)

    def train(self, swarm: Swarm) -> None:
        inputs, labels = table()
        is_local = labels % 2 == self._parity
        weight = self.model.weight
        for _ in range(10):
            outputs = self.model(inputs[is_local].to(weight))
            loss = cross_entropy(outputs, labels[is_local].to(weight.device))
            loss.backward()  # type: ignore[no-untyped-call]
            self._optimizer.step()
            self._optimizer.zero_grad()
            swarm.step(loss)

    def accuracy(self) -> float:
        inputs, labels = table()
        predictions = self.model(inputs.to(self.model.weight)).argmax(1).cpu()
        return float((predictions == labels).float().mean())


def learn_together(directory: Path) -> None:
    first = Member(0, "cuda")
    second = Member(1, "cpu")
    config = {**ALONE, "cycle_s": 0.05}
    with (
        p2pnode.join(
            first.model, steps=math.inf, data_dir=directory / "a", config=config
        ) as creator,
        p2pnode.join(
            second.model,
            steps=math.inf,
            invitation=creator.invite(),
            data_dir=directory / "b",
            config=config,
        ) as newcomer,
    ):

        def both_know_all_classes() -> bool:
            accuracies = []
            for member, swarm in ((first, creator), (second, newcomer)):
                member.train(swarm)
                with swarm.shared():
                    accuracies.append(member.accuracy())
            return min(accuracies) > 0.75

        second.model.to("cuda", torch.bfloat16)
        wait_for(both_know_all_classes, "more than the half that each has seen")
        assert newcomer._member.loop.parameters.device.type == "cuda"
        assert set(newcomer._member.loop.parameters.half_dtypes) == {"weight", "bias"}
        newcomer.close()
        assert second.model.weight.is_cuda
        assert second.model.weight.dtype == torch.bfloat16

        first.model.double()
        with raises(ErrorCode.UNSUPPORTED_MODEL):
            wait_for(lambda: first.train(creator), "the next exchange")
        with pytest.warns(UserWarning, match="since join"):
            creator.close()


def count_waits(directory: Path) -> list[int]:
    """Return how often `Swarm.step` waits for the device, in each step of a settled pair."""
    inputs, labels = table()
    torch.manual_seed(0)
    blocks = (
        nn.Sequential(nn.Linear(FEATURES, FEATURES), nn.BatchNorm1d(FEATURES)) for _ in "abcd"
    )
    model = nn.Sequential(*blocks, nn.Linear(FEATURES, CLASSES))
    models = [deepcopy(model).to("cuda"), model]
    optimizers = [torch.optim.SGD(each.parameters(), 0.01) for each in models]
    waits = []
    with ExitStack() as stack:
        swarms: list[Swarm] = []
        for index, each in enumerate(models):
            swarm = p2pnode.join(
                each,
                steps=math.inf,
                invitation=swarms[0].invite() if swarms else None,
                data_dir=directory / str(index),
                config=ALONE,
            )
            swarms.append(stack.enter_context(swarm))
        while len(waits) < 100 or swarms[0].status().merges < 5:
            with record_traffic() as traffic:
                for each, optimizer, swarm in zip(models, optimizers, swarms, strict=True):
                    device = next(each.parameters()).device
                    loss = cross_entropy(each(inputs.to(device)), labels.to(device))
                    loss.backward()  # type: ignore[no-untyped-call]
                    optimizer.step()
                    optimizer.zero_grad()
                    swarm.step(loss)
            in_steps = ("loop.", "learning.hooks.optimizer_hook", "learning.running_statistics")
            waits.append(sum(n for line, n in traffic.waits.items() if line.startswith(in_steps)))
    return waits


def test_steps_wait_for_the_device_only_a_few_times_in_an_exchange(tmp_path: Path) -> None:
    with gpu_process(is_emulated=True) as process:
        waits = process.run(count_waits, tmp_path)
    assert median(waits) == 0
    assert 0 < median(count for count in waits if count) <= 5, "whatever the number of layers"


def test_a_model_may_be_moved_and_cast_after_join(gpu: GpuProcess, tmp_path: Path) -> None:
    gpu.run(learn_together, tmp_path)
