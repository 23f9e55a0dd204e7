"""`join` works on a GPU, even if the model gets there, or is cast, only afterwards."""

import math
from copy import deepcopy
from functools import partial
from pathlib import Path
from statistics import median

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pnode.errors import ErrorCode
from tests.p2pnode.loop.joining import learn_all_classes, learn_one_parity
from tests.support.device_sessions import CLASSES, FEATURES, table
from tests.support.errors import raises
from tests.support.gpu import gpu_process, record_traffic
from tests.support.sites import Site, at_once, take_step, weights_of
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


def share_gradients(directory: Path) -> None:
    """One member has a GPU and a loss scale, and the other has a CPU."""
    inputs, labels = table()
    torch.manual_seed(0)
    initial = nn.Linear(FEATURES, CLASSES)

    def script(site: Site, device: str, rows: torch.Tensor) -> nn.Module:
        model = deepcopy(initial).to(device)
        optimizer = torch.optim.Adam(model.parameters(), 0.05)
        scaler = torch.amp.GradScaler(device, enabled=device == "cuda")
        options = {"min_members": 2, "share_gradients": True, "max_grad_norm": 1.0}
        with site.join(40, model, samples=int(rows.sum()), **options) as swarm:
            for _ in range(40):
                loss = cross_entropy(model(inputs[rows].to(device)), labels[rows].to(device))
                optimizer.zero_grad()
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()
                swarm.step(loss)
            assert swarm.status().gradients.shared_steps == 40
        return model.cpu()

    ann = Site(directory / "ann")
    bob = Site(directory / "bob", ann)
    with virtual_time(directory):
        first, second = at_once(
            partial(script, ann, "cuda", labels % 2 == 0),
            partial(script, bob, "cpu", labels % 2 == 1),
        )
    assert torch.equal(weights_of(first), weights_of(second))
    assert (first(inputs).argmax(1) == labels).float().mean() > 0.75


def test_members_share_gradients_between_a_gpu_and_a_cpu(tmp_path: Path) -> None:
    with gpu_process() as process:
        process.run(share_gradients, tmp_path)
