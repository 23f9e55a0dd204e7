"""`join` works on a GPU, even if the model gets there, or is cast, only afterwards."""

from __future__ import annotations

import math
from copy import deepcopy
from pathlib import Path
from statistics import median

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pnode.errors import ErrorCode
from tests.p2pnode.loop.test_any_model import learn_all_classes, learn_one_parity
from tests.support.device_sessions import CLASSES, FEATURES, table
from tests.support.errors import raises
from tests.support.gpu import gpu_process, record_traffic
from tests.support.sites import Site, take_step
from tests.virtual.inline import virtual_time

pytestmark = pytest.mark.third_party  # It needs a GPU, or a C++ compiler to emulate one.


def learn_together(directory: Path) -> None:
    torch.manual_seed(0)
    ann = Site(directory / "ann")
    bob = Site(directory / "bob", ann)
    with virtual_time(directory):
        creator = ann.join(math.inf, nn.Linear(FEATURES, CLASSES).to("cuda"))
        newcomer = bob.join(math.inf, nn.Linear(FEATURES, CLASSES))
        newcomer.model.to("cuda", torch.bfloat16)
        learn_all_classes([creator, newcomer], table(), accuracy=0.75)
        assert newcomer._member.loop.parameters.device.type == "cuda"
        assert set(newcomer._member.loop.parameters.half_dtypes) == {"weight", "bias"}
        newcomer.close()
        assert newcomer.model.weight.is_cuda
        assert newcomer.model.weight.dtype == torch.bfloat16

        creator.model.double()
        with raises(ErrorCode.UNSUPPORTED_MODEL):
            while True:  # Until the next exchange.
                learn_one_parity(creator, 0, *table())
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
    ann = Site(directory / "ann")
    bob = Site(directory / "bob", ann)
    with virtual_time(directory):
        swarms = [ann.join(math.inf, models[0]), bob.join(math.inf, models[1])]
        while len(waits) < 100 or swarms[0].status().merges < 5:
            with record_traffic() as traffic:
                for each, optimizer, swarm in zip(models, optimizers, swarms, strict=True):
                    device = next(each.parameters()).device
                    loss = cross_entropy(each(inputs.to(device)), labels.to(device))
                    take_step(swarm, optimizer, loss)
            in_steps = ("loop.", "learning.hooks.optimizer_hook", "learning.running_statistics")
            waits.append(sum(n for line, n in traffic.waits.items() if line.startswith(in_steps)))
    return waits


def test_steps_wait_for_the_device_only_a_few_times_in_an_exchange(tmp_path: Path) -> None:
    with gpu_process(is_emulated=True) as process:
        waits = process.run(count_waits, tmp_path)
    assert median(waits) == 0
    assert 0 < median(count for count in waits if count) <= 5, "whatever the number of layers"


def test_a_model_may_be_moved_and_cast_after_join(tmp_path: Path) -> None:
    with gpu_process() as process:
        process.run(learn_together, tmp_path)
