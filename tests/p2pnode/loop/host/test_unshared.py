"""Buffers, target networks and local layers of a training loop, from `join` to a restart."""

import copy
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import p2pnode
from p2pnode.errors import ErrorCode
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.loop.host.model import LoopModel
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.tensors import State
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE
from tests.support.errors import raises
from tests.support.ranks import distribute, run_job
from tests.support.sites import Captured, Site
from tests.support.waiting import wait_for

SHARED = ["online.weight", "online.bias"]


class Shop(nn.Module):
    """A common base, a random projection, a target network, and a table of its own customers."""

    projection: Tensor
    updates: Tensor

    def __init__(self, seed: int, customers: int = 4) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.base = nn.Linear(4, 4).requires_grad_(False)
        torch.manual_seed(seed)
        self.customers = nn.Embedding(customers, 4)
        self.online = nn.Linear(4, 4)
        self.target = copy.deepcopy(self.online).requires_grad_(False)
        self.register_buffer("projection", torch.randn(4, 4))
        self.register_buffer("updates", torch.tensor(0))

    def forward(self, customers: Tensor) -> Tensor:
        outputs: Tensor = self.online(self.base(self.customers(customers)) @ self.projection)
        return outputs


def train(model: nn.Module, swarm: p2pnode.Swarm, steps: int = 5) -> None:
    shop: Any = getattr(model, "module", model)
    optimizer = torch.optim.SGD(
        [value for value in model.parameters() if value.requires_grad], 0.01
    )
    for _ in range(steps):
        (model(torch.arange(4)) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        for slow, fast in zip(shop.target.parameters(), shop.online.parameters(), strict=True):
            slow.data.lerp_(fast.data, 0.1)
        shop.updates += 1
        swarm.step()


def state(model: nn.Module) -> State:
    return {name: tensors.whole(value).clone() for name, value in tensors.named_tensors(model)}


def differences(first: State, second: State) -> set[str]:
    return {name for name, value in first.items() if not torch.equal(value, second[name])}


@pytest.mark.long
def test_newcomer_gets_all_but_local_layers_and_keeps_everything_over_restarts(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    first = Shop(1, customers=7)
    second = Shop(2)
    with ann.join(math.inf, first, share=SHARED) as creator:
        with bob.join(math.inf, second, share=SHARED) as newcomer:
            assert differences(state(first), state(second)) == {"customers.weight"}
            assert torch.equal(second.customers.weight, Shop(2).customers.weight)
            assert "swarm's: 'projection'\n" in capsys.readouterr().err
            wait_for(lambda: newcomer.status().peers, "a link")
            train(second, newcomer)
            newcomer.suspend()
        trained = state(second)

        restarted = Shop(3)
        bob.join(math.inf, restarted, share=SHARED).suspend()
        assert differences(trained, state(restarted)) <= set(SHARED)
        assert "buffers" not in capsys.readouterr().err

        # The user's own checkpoint, whose frozen target must not count as another model.
        restarted.updates += 1
        restarted.target.weight.add_(1)
        restarted.customers.weight.data.add_(1)
        with bob.join(math.inf, restarted, share=SHARED) as newcomer:
            assert differences(trained, state(restarted)) <= set(SHARED)
            wait_for(lambda: newcomer.status().peers, "a link")
            newcomer.close()
        creator.close()
    sent = CheckpointFile(creator.run.directory / INITIAL_WEIGHTS_FILE).names
    assert {name.split(".")[1] for name in sent} == {"online", "projection", "updates"}


def test_only_frozen_parameters_that_change_are_copied() -> None:
    model = Shop(1)
    loop = LoopModel(model, frozenset(SHARED))
    assert set(loop.unshared.copy()) == {"customers.weight", "projection", "updates"}
    model.target.weight.data.mul_(0.99)
    assert set(loop.unshared.copy()) - set(dict(model.named_buffers())) == {
        "customers.weight",
        "target.weight",
    }


def test_local_layers_recover_with_a_diverged_model() -> None:
    model = Shop(1)
    loop = LoopModel(model, frozenset(SHARED))
    before = state(model)
    weights = loop.parameters.copy()
    loop.unshared.copy()
    for layer in (model.customers, model.online):
        layer.weight.data.fill_(torch.nan)
    loop.replace(weights)
    assert not differences(before, state(model))


@pytest.mark.parametrize(
    "share", [["online.wait"], ["base.weight"], [], 3, [3], lambda name: False]
)
def test_rejects_an_invalid_share(share: Any, tmp_path: Path) -> None:
    with raises(ErrorCode.INVALID_VALUE, "share"):
        p2pnode.join(Shop(1), data_dir=tmp_path, share=share)


def restart_in_a_job(kind: str, site: Site) -> None:
    model = distribute(Shop(1), kind, broadcast_buffers=False)
    with site.join(math.inf, model, share=SHARED) as swarm:
        train(model, swarm)
    restarted = distribute(Shop(2), kind, broadcast_buffers=False)
    site.join(math.inf, restarted, share=SHARED, continue_finished=True).close()
    assert not differences(state(model), state(restarted))


def in_a_job(kind: str, site: Site) -> None:
    """Run in a process group that is destroyed only after the models are released."""
    torch.distributed.init_process_group("gloo")
    restart_in_a_job(kind, site)
    torch.distributed.destroy_process_group()


@pytest.mark.long
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_all_ranks_are_restored(kind: str, tmp_path: Path) -> None:
    run_job(in_a_job, kind, Site(tmp_path / "node"))
