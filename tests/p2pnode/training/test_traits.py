"""Members name how their models differ. Harmless differences and local data are never reported."""

from __future__ import annotations

import math
import random
import sys
from collections import deque
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

import p2pnode
from p2pnode import AlertCode
from p2pnode.protocols.encoding.tensors import parameters_of, schema_of
from p2pnode.protocols.encoding.traits import OUTPUTS, describe_differences, select_traits
from p2pnode.protocols.wire.codec import decode, encode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import ModelTraits, Trait
from p2pnode.training import dry_run
from p2pnode.training.traits import collect_traits
from tests.p2pnode.loop.test_swarm import ALONE
from tests.support.waiting import wait_for

Pair = Callable[[], tuple[nn.Module, nn.Module]]


class Block(nn.Module):
    """Two layers, which `body` connects in a way that no attribute reveals."""

    def __init__(self, body: Callable[[Any, Tensor], Tensor], **attributes: object) -> None:
        super().__init__()
        self.first = nn.Linear(6, 6)
        self.second = nn.Linear(6, 6)
        self.body = body
        vars(self).update(attributes)

    def forward(self, inputs: Tensor) -> Any:
        return self.second(self.body(self, self.first(inputs)))


class ConvNet(nn.Module):
    def __init__(self, pool: Callable[[Tensor, int], Tensor], dropout: float = 0.1) -> None:
        super().__init__()
        self.conv = nn.Conv2d(1, 2, 3)
        self.norm = nn.BatchNorm2d(2)
        self.dropout = nn.Dropout(dropout)
        self.head = nn.Linear(2 * 13 * 13, 3)
        self.pool = pool

    def forward(self, images: Tensor) -> Any:
        features = self.pool(functional.leaky_relu(self.norm(self.conv(images))), 2)
        return self.head(self.dropout(features.view(len(images), -1)))


def fused_attention(block: Block, x: Tensor) -> Tensor:
    return functional.scaled_dot_product_attention(x, x, x)


def manual_attention(block: Block, x: Tensor) -> Tensor:
    return (x @ x.transpose(1, 2) / math.sqrt(x.size(-1))).softmax(-1) @ x


def stack(*middle: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Linear(6, 6), *middle, nn.Linear(6, 2))


def traits_of(model: nn.Module, *, local: str = "?", is_private: bool = False) -> tuple[Trait, ...]:
    names = [name for name in parameters_of(model) if not name.startswith(local)]
    return collect_traits(model, schema_of(model, names), is_private=is_private)


def compare(here: nn.Module, there: nn.Module, *, local: str = "?") -> str:
    received = decode(encode(ModelTraits(select_traits(traits_of(there, local=local)))), LAPTOP)
    assert isinstance(received, ModelTraits)
    return describe_differences(traits_of(here, local=local), received.traits)


DIFFERENT: dict[str, Pair] = {
    "ReLU here and Tanh there": lambda: (stack(nn.ReLU()), stack(nn.Tanh())),
    "eps": lambda: (stack(nn.LayerNorm(6)), stack(nn.LayerNorm(6, eps=0.1))),
    "stride": lambda: (nn.Conv2d(1, 1, 3), nn.Conv2d(1, 1, 3, stride=2)),
    "num_heads": lambda: (nn.MultiheadAttention(6, 2), nn.MultiheadAttention(6, 3)),
    "relu here and gelu there": lambda: (
        nn.TransformerEncoderLayer(6, 2, 8),
        nn.TransformerEncoderLayer(6, 2, 8, activation="gelu"),
    ),
    "only here: relu; only there: gelu": lambda: (
        Block(lambda block, x: x.relu()),
        Block(lambda block, x: functional.gelu(x)),
    ),
    "only here: mul(2); only there: mul(4)": lambda: (
        Block(lambda block, x: block.factor * x, factor=2.0),
        Block(lambda block, x: block.factor * x, factor=4.0),
    ),
    "different outputs": lambda: (
        Block(lambda block, x: x.relu()),
        Block(lambda block, x: x + x.relu()),
    ),
    "forward()": lambda: (ConvNet(functional.max_pool2d), ConvNet(functional.avg_pool2d)),
    "only there: tanh": lambda: (
        Block(lambda block, x: x - block.mean, mean=torch.rand(6)),
        Block(lambda block, x: (x - block.mean).tanh(), mean=torch.rand(6)),
    ),
    "layer '199'": lambda: (
        stack(*[nn.ReLU() for _ in range(399)]),
        stack(*[nn.Tanh() if index == 198 else nn.ReLU() for index in range(399)]),
    ),
}
HARMLESS: dict[str, Pair] = {
    "dropout": lambda: (stack(nn.Dropout(0.5)), stack(nn.Identity())),
    "inplace": lambda: (stack(nn.ReLU()), stack(nn.ReLU(inplace=True))),
    "padding": lambda: (nn.Conv2d(1, 1, 3, padding=1), nn.Conv2d(1, 1, 3, padding="same")),
    "sync": lambda: (stack(nn.BatchNorm1d(6)), stack(nn.SyncBatchNorm(6, momentum=0.3))),
    "dtype, rate and mode": lambda: (
        ConvNet(functional.max_pool2d).eval(),
        ConvNet(functional.max_pool2d, dropout=0.4321).bfloat16(),
    ),
    "wrapper": lambda: (Block(fused_attention), nn.DataParallel(Block(fused_attention))),
    "attention": lambda: (Block(fused_attention), Block(manual_attention)),
    "approximation": lambda: (
        Block(lambda block, x: functional.gelu(x)),
        Block(lambda block, x: functional.gelu(x, approximate="tanh")),
    ),
    "exploration": lambda: (Block(fused_attention, eps=0.1), Block(fused_attention, eps=0.2)),
    "noise": lambda: (
        Block(lambda block, x: functional.dropout(x, 0.1)),
        Block(lambda block, x: functional.dropout(x, 0.5)),
    ),
}


@pytest.mark.parametrize("expected", DIFFERENT)
def test_a_difference_is_named(expected: str) -> None:
    assert expected in compare(*DIFFERENT[expected]())


@pytest.mark.parametrize("name", HARMLESS)
def test_a_harmless_difference_is_not_reported(name: str) -> None:
    here, there = HARMLESS[name]()
    assert traits_of(here)
    assert compare(here, there) == compare(there, here) == ""


def test_both_kinds_of_attention_are_really_compared() -> None:
    for body in (fused_attention, manual_attention):
        assert any(trait.name.startswith(OUTPUTS) for trait in traits_of(Block(body)))


def test_local_layers_may_differ() -> None:
    def personal(last: nn.Module) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 6), nn.ReLU(), nn.Linear(6, 2), last)

    assert compare(personal(nn.Sigmoid()), personal(nn.Tanh()))
    assert not compare(personal(nn.Sigmoid()), personal(nn.Tanh()), local="2.")


@pytest.mark.parametrize(
    "statistic",
    [
        lambda data: data.mean(0),
        lambda data: float(data.std()),
        lambda data: data.std().numpy(),
        lambda data: data.mean(0).tolist(),
        len,
    ],
)
def test_traits_do_not_depend_on_local_data(statistic: Callable[[Tensor], Any]) -> None:
    def normalizing(data: Tensor) -> nn.Module:
        value = statistic(data)
        return Block(lambda block, x: x / torch.as_tensor(value), scale=value, alpha=value)

    first, second = (traits_of(normalizing(torch.rand(rows * 37, 6))) for rows in (11, 13))
    assert first == second
    assert not any(trait.name.startswith(OUTPUTS) for trait in first)


def test_a_private_node_makes_no_dry_run() -> None:
    assert not traits_of(Block(fused_attention), is_private=True)


def test_the_model_and_the_random_state_are_left_unchanged() -> None:
    def stateful(block: Any, x: Tensor) -> Tensor:
        block.count += 1
        block.history.append(x)
        block.cache = x
        return x + torch.randn_like(x)

    model = Block(stateful, count=torch.zeros(()), history=[], cache=None)
    model.first.register_forward_hook(lambda *arguments: pytest.fail("a hook was called"))
    random_state = torch.get_rng_state()
    assert traits_of(model)
    assert (model.count, model.history, model.cache, model.training) == (0, [], None, True)
    assert torch.equal(random_state, torch.get_rng_state())


def test_objects_that_forward_updates_are_left_unchanged() -> None:
    class Normalizer:
        def __init__(self) -> None:
            self.count = 0
            self.total = np.zeros(1)

    def stateful(block: Any, x: Tensor) -> Tensor:
        block.recent.append(x)
        block.normalizer.count += 1
        block.normalizer.total += 1
        return x

    model: Any = Block(stateful, recent=deque(), normalizer=Normalizer())
    traits_of(model)
    assert (len(model.recent), model.normalizer.count, model.normalizer.total[0]) == (0, 0, 0)

    generator = torch.Generator()
    state = generator.get_state()
    traits_of(Block(lambda block, x: x + torch.rand(6, generator=block.rng), rng=generator))
    assert torch.equal(state, generator.get_state())


def test_a_config_object_is_still_read() -> None:
    def scaled(factor: int) -> nn.Module:
        config = SimpleNamespace(head=SimpleNamespace(factor=factor))
        return Block(lambda block, x: x * block.config.head.factor, config=config)

    assert "mul(2)" in compare(scaled(2), scaled(3))


@pytest.mark.parametrize("library", [random, np.random])
def test_a_random_branch_is_not_compared_and_uses_up_no_numbers(library: Any) -> None:
    model = Block(lambda block, x: x.relu() if library.random() < 0.5 else x)
    library.seed(1)
    expected = library.random()
    library.seed(1)
    assert not traits_of(model)
    assert library.random() == expected


def test_a_forward_that_never_ends_or_exits_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    def converging(block: Any, x: Tensor) -> Tensor:
        while block.tolerance < 2:  # The run sees ones in place of this tensor.
            x = x / 2
        return x

    monkeypatch.setattr(dry_run, "OPERATIONS_MAX", 100)
    assert not traits_of(Block(converging, tolerance=torch.tensor(5.0)))
    assert not traits_of(Block(lambda block, x: sys.exit("unexpected shape")))


@pytest.mark.long
def test_lora_alpha_is_named_although_the_adapter_starts_at_zero() -> None:
    peft = pytest.importorskip("peft")

    def adapted(**options: Any) -> Any:
        return peft.get_peft_model(stack(), peft.LoraConfig(r=4, target_modules=["0"], **options))

    assert "lora_alpha=32" in compare(adapted(lora_alpha=8), adapted(lora_alpha=32))
    assert not compare(
        adapted(lora_alpha=8), adapted(lora_alpha=4, use_rslora=True, lora_dropout=0.1)
    )


@pytest.mark.long
def test_both_members_are_warned(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def is_warned(swarm: p2pnode.Swarm) -> bool:
        return any(alert.code is AlertCode.MODEL_DIFFERS for alert in swarm.status().alerts)

    with p2pnode.join(stack(nn.ReLU()), data_dir=tmp_path / "a", config=ALONE) as creator:
        with p2pnode.join(
            stack(nn.Tanh()), invitation=creator.invite(), data_dir=tmp_path / "b", config=ALONE
        ) as newcomer:
            wait_for(lambda: is_warned(creator) and is_warned(newcomer), "both alerts")
            newcomer.close(keep=True)
        creator.close(keep=True)
    stderr = capsys.readouterr().err
    assert "ReLU here and Tanh there" in stderr
    assert "Tanh here and ReLU there" in stderr
