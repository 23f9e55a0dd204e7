"""Frozen layers normalize with the pooled statistics, whatever the script does with its model."""

import copy
import math
import pickle
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from p2pnode.errors import ErrorCode
from p2pnode.learning.hooks.optimizer_hook import OptimizerHook
from p2pnode.learning.running_statistics import (
    CLIP_FACTOR,
    USUAL_NORM_STEPS,
    GradientClipper,
    RunningStatistics,
)
from p2pnode.loop.host.model import LoopModel
from p2pnode.protocols.api.jobs import PooledStatistics
from p2pnode.protocols.encoding.tensors import buffers_of, parameters_of
from p2pnode.protocols.records.running_statistics import CHANNELS_MAX
from tests.support.errors import raises

INPUTS = 3 + torch.randn(16, 4, generator=torch.Generator().manual_seed(0))


def network() -> Any:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Linear(3, 2), nn.BatchNorm1d(2))


def statistics_of(model: nn.Module) -> RunningStatistics:
    return RunningStatistics(model, buffers_of(model))


def measured() -> tuple[Any, PooledStatistics]:
    """Return another member's model, and its statistics for the freeze."""
    model = network()
    model(INPUTS)
    return model.eval(), PooledStatistics(statistics_of(model.train()).end_round(), is_frozen=True)


def frozen(model: nn.Module) -> RunningStatistics:
    statistics = statistics_of(model)
    statistics.follow(measured()[1])
    return statistics


def test_frozen_layers_stay_frozen_until_they_are_released() -> None:
    model = network()
    statistics = frozen(model)
    expected = measured()[0].eval()(INPUTS)
    for _ in range(2):
        assert torch.equal(model.eval().train()(INPUTS), expected)
    assert statistics.end_round() == b""

    statistics.release()
    statistics.follow(measured()[1])  # As a job on all ranks does.
    assert model[1].training
    assert not model.eval()[1].training
    assert not torch.equal(model.train()(INPUTS), expected)
    assert b"p2pnode" not in pickle.dumps(model)


def test_a_layer_that_the_script_has_frozen_stays_so_after_the_release() -> None:
    model = network()
    model[1].eval()
    frozen(model).release()
    assert (model[1].training, model[3].training) == (False, True)


@pytest.mark.parametrize("copied", [copy.deepcopy, lambda model: pickle.loads(pickle.dumps(model))])
def test_a_copy_of_a_frozen_model_is_an_ordinary_model(copied: Callable[[Any], Any]) -> None:
    model = network()
    frozen(model)
    assert b"p2pnode" not in pickle.dumps(model)
    assert b"functools" not in pickle.dumps(model), "scanners of model hubs reject that"
    assert copied(model).train()[1].training
    assert not model[1].training


def test_an_old_checkpoint_does_not_replace_frozen_statistics_for_long() -> None:
    model = network()
    statistics = frozen(model)
    model.load_state_dict(network().state_dict())
    statistics.end_round()
    assert torch.equal(model[1].running_mean, measured()[0][1].running_mean)


def test_update_bn_leaves_frozen_statistics_alone() -> None:
    model = network()
    frozen(model)
    torch.optim.swa_utils.update_bn([INPUTS + 1], model)
    assert torch.equal(model[1].running_mean, measured()[0][1].running_mean)


def test_flags_that_a_framework_restores_neither_end_the_freeze_nor_outlast_it() -> None:
    model = network().eval()
    statistics = frozen(model)
    for layer in model.modules():
        layer.training = True
    statistics.follow(measured()[1])
    assert not model[1].training
    statistics.release()
    assert model[1].training


def test_a_layer_with_two_names_counts_once_and_is_exported_under_both() -> None:
    model = network()
    model.alias = model[1]
    statistics = statistics_of(model)
    statistics.pooled = measured()[1]
    assert statistics.channels == 5
    assert {"1.running_var", "alias.running_var"} < statistics.names
    assert statistics.pooled_buffers().keys() > statistics.names


def test_a_model_in_evaluation_mode_measures_nothing() -> None:
    assert statistics_of(network().eval()).end_round() == b""


def test_layers_that_are_not_shared_keep_measuring() -> None:
    model = network()
    statistics = RunningStatistics(model, ["3.running_mean", "3.running_var"])
    statistics.follow(PooledStatistics(statistics.end_round(), is_frozen=True))
    assert (statistics.channels, model[1].training, model[3].training) == (2, True, False)


def test_layers_are_found_after_a_conversion_and_a_cast() -> None:
    model = network()
    statistics = statistics_of(model)
    nn.SyncBatchNorm.convert_sync_batchnorm(model).bfloat16()  # type: ignore[no-untyped-call]
    statistics.follow(measured()[1])
    assert torch.equal(model[1].running_mean, measured()[0][1].running_mean.bfloat16())
    assert not model.train()[1].training


def test_too_many_channels_are_refused() -> None:
    with raises(ErrorCode.MODEL_EXCEEDS_LIMITS, "model"):
        statistics_of(nn.BatchNorm1d(CHANNELS_MAX + 1))


@pytest.mark.long
def test_a_compiled_model_is_frozen_too() -> None:
    torch.compiler.reset()
    model = torch.compile(network(), backend="eager", fullgraph=True)
    assert isinstance(model, nn.Module)
    model(INPUTS)
    statistics = frozen(model)
    assert torch.equal(model.train()(INPUTS), measured()[0].eval()(INPUTS))
    statistics.release()


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adagrad])
def test_gradients_are_clipped_only_after_the_freeze(kind: Any) -> None:
    model = network()
    hook = OptimizerHook(model, parameters_of(model))
    optimizer = kind(model.parameters(), lr=0.0)

    def norm_in_step(norm: float) -> float:
        for parameter in model.parameters():
            parameter.grad = torch.zeros_like(parameter)
        model[0].bias.grad[0] = norm
        optimizer.step()
        return float(model[0].bias.grad[0])

    with hook.install():
        assert [norm_in_step(norm) for norm in [1, 1, 1, 7] + [2.5] * 20][3] == 7
        assert not (hook.can_correct)
        frozen(model)
        clipped = [norm_in_step(norm) for norm in (1, 100, 100)]
        assert hook.can_correct
    assert clipped == pytest.approx([1, CLIP_FACTOR * 2.5, CLIP_FACTOR * 2.5 * 1.02])


def test_clipping_after_a_restart_ignores_the_overflows_of_a_loss_scale() -> None:
    clipper = GradientClipper()

    def clipped(norm: float, scale: float) -> float:
        gradient = torch.tensor([norm * scale])
        clipper.on_gradients([gradient], gradient.norm() / scale, clips=True)
        return float(gradient) / scale

    norms = [3.0] * (USUAL_NORM_STEPS - 1) + [math.inf]
    assert [clipped(norm, 1024) for norm in norms] == norms
    assert clipped(100.0, 512) == pytest.approx(CLIP_FACTOR * 3)


def test_the_clipping_norm_rises_for_new_data_and_never_collapses() -> None:
    clipper = GradientClipper()

    def last_of(norm: float, steps: int) -> float:
        for _ in range(steps):
            gradient = torch.tensor([norm])
            clipper.on_gradients([gradient], gradient.norm(), clips=True)
        return float(gradient)

    last_of(1.0, USUAL_NORM_STEPS)
    last_of(0.0, 500)
    assert last_of(10.0, 1) == pytest.approx(CLIP_FACTOR)
    assert last_of(10.0, 100) == 10


def test_other_weights_are_scored_with_statistics_of_their_own() -> None:
    """A bias before BatchNorm has no effect, so a model that differs only there is no worse."""
    model = network()
    loop = LoopModel(model, frozenset(parameters_of(model)))
    for _ in range(3):
        model(INPUTS)
        loop.step(1.0)
    before = copy.deepcopy(model.state_dict())

    def evaluate(weights: dict[str, Tensor]) -> Any:
        with loop.holding(weights):
            model.eval()(INPUTS[:1])  # It has no variance.
            return model(INPUTS)

    weights = loop.parameters.copy()
    shifted = weights | {"0.bias": weights["0.bias"] + 5}
    forward: Any = loop.copy_forward()
    assert torch.allclose(forward(weights), forward(shifted), atol=1e-3)
    assert torch.allclose(evaluate(weights), evaluate(shifted), atol=1e-3)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
