"""The facts that are read from an optimizer and from a model's inputs."""

import copy
from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, lr_scheduler

from p2pnode.learning.setup import InputMeter, base_rate


def scale_of(model: nn.Module, batches: list[Tensor], shared: nn.Module | None = None) -> float:
    meter = InputMeter(set(map(id, (shared or model).parameters())))
    with meter.install(nn.ModuleList([model])):  # Its own `forward` is never called.
        for batch in batches:
            model(batch)
    assert not any(layer._forward_pre_hooks for layer in model.modules())
    return meter.scale


def two_layers() -> nn.Sequential:
    return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))


@pytest.mark.parametrize(("count", "scale"), [(31, 0), (32, 3)])
def test_the_scale_needs_32_inputs(count: int, scale: float) -> None:
    assert scale_of(two_layers(), [torch.full((4,), -3.0)] * count) == scale


def test_the_scale_follows_a_models_own_normalization() -> None:
    model = nn.Sequential(nn.LayerNorm(4), nn.Linear(4, 2))
    assert scale_of(model, [500 * torch.randn(32, 4)]) == pytest.approx(1, abs=0.01)


def test_half_precision_does_not_overflow() -> None:
    assert scale_of(two_layers().half(), [torch.full((32, 4), 1000.0).half()]) == 1000


def test_unreliable_scales_are_skipped() -> None:
    model = two_layers()
    assert not scale_of(model, [torch.ones(32, 4)], shared=model[1])
    assert not scale_of(model, [torch.full((32, 4), torch.nan)])
    assert not scale_of(model, [torch.ones(32, 4).to_sparse()])
    assert not scale_of(nn.Sequential(nn.Embedding(9, 4), model), [torch.ones(32).long()])


def test_a_copy_of_the_model_is_not_measured() -> None:
    model = two_layers()
    meter = InputMeter(set(map(id, model.parameters())))
    with meter.install(model):
        copy.deepcopy(model)(torch.zeros(32, 4))
        model(torch.ones(32, 4))
    assert meter.scale == 1


@pytest.mark.parametrize(
    "schedule",
    [
        lambda optimizer: None,
        lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.01, 100),
        lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: step / 100),
    ],
)
def test_the_base_rate_does_not_depend_on_a_warm_up(schedule: Callable[[SGD], object]) -> None:
    model = two_layers()
    groups = [{"params": model[0].parameters()}, {"params": model[1].parameters(), "lr": 5.0}]
    optimizer = SGD(groups, 0.01)
    schedule(optimizer)
    assert base_rate(optimizer, set(map(id, model[0].parameters()))) == 0.01
