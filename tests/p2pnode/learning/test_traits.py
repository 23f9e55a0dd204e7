"""Members name how their models differ. Harmless differences and local data are never reported."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

import p2pnode
from p2pnode import AlertCode
from p2pnode.learning.traits import collect_traits
from p2pnode.protocols.encoding.tensors import parameters_of, schema_of
from p2pnode.protocols.encoding.traits import describe_differences, select_traits
from p2pnode.protocols.wire.codec import decode, encode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import ModelTraits, Trait
from tests.support.sites import ALONE
from tests.support.waiting import wait_for

Pair = Callable[[], tuple[nn.Module, nn.Module]]


class Block(nn.Module):
    """A user's layer with arbitrary attributes."""

    def __init__(self, **attributes: object) -> None:
        super().__init__()
        self.layers = stack(nn.ReLU())
        vars(self).update(attributes)


def stack(*middle: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Linear(6, 6), *middle, nn.Linear(6, 2))


def traits_of(model: nn.Module, *, local: str = "?") -> tuple[Trait, ...]:
    names = [name for name in parameters_of(model) if not name.startswith(local)]
    return collect_traits(model, schema_of(model, names))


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
    "relu here and silu there": lambda: (Block(act=functional.relu), Block(act=functional.silu)),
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
        stack(nn.BatchNorm1d(6), nn.Dropout(0.1)).eval(),
        stack(nn.BatchNorm1d(6), nn.Dropout(0.4)).bfloat16(),
    ),
    "wrapper": lambda: (Block(), nn.DataParallel(Block())),
    "approximation": lambda: (stack(nn.GELU()), stack(nn.GELU(approximate="tanh"))),
    "exploration": lambda: (Block(eps=0.1), Block(eps=0.2)),
}


@pytest.mark.parametrize("expected", DIFFERENT)
def test_a_difference_is_named(expected: str) -> None:
    assert expected in compare(*DIFFERENT[expected]())


@pytest.mark.parametrize("name", HARMLESS)
def test_a_harmless_difference_is_not_reported(name: str) -> None:
    here, there = HARMLESS[name]()
    assert traits_of(here)
    assert compare(here, there) == compare(there, here) == ""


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
        return Block(scale=value, alpha=value)

    first, second = (traits_of(normalizing(torch.rand(rows * 37, 6))) for rows in (11, 13))
    assert first == second


@pytest.mark.third_party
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

    with (
        p2pnode.join(stack(nn.ReLU()), data_dir=tmp_path / "a", config=ALONE) as creator,
        p2pnode.join(
            stack(nn.Tanh()), invitation=creator.invite(), data_dir=tmp_path / "b", config=ALONE
        ) as newcomer,
    ):
        wait_for(lambda: is_warned(creator) and is_warned(newcomer), "both alerts")
    stderr = capsys.readouterr().err
    assert "ReLU here and Tanh there" in stderr
    assert "Tanh here and ReLU there" in stderr
