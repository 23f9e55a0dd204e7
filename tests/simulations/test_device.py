"""Models are trained, merged and evaluated on the scenario's device."""

import math

import pytest
import torch

from p2pnode.errors import ErrorCode
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.groups import METHODS
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.simulation import run
from p2pnode.simulations.training.learners import Learners
from p2pnode.simulations.training.trainers import Trainers
from tests.support.errors import raises
from tests.support.gpu import gpu_process
from tests.support.pretended_cuda import pretended_cuda
from tests.support.simulations import merge_job

GOSSIP = {"mode": "models", "same_init": False}
MEANS = {"merge": "Mean", "merge_tolerance": 0.0}


def learned(device: str, **changes: object) -> list[object]:
    """Return the result of three nodes that train, merge and evaluate."""
    scenario = build(GOSSIP | {"nodes": 3, "device": device, "test_samples": 50} | changes)
    trainers = Trainers(scenario, 3, Learners(scenario, World(1), 3))
    models = [trainers.blob(node) for node in range(3)]
    losses = [trainers.train(node, 4, 0)() for node in range(3)]
    job = merge_job(losses[1][1], losses[2][1])
    merged = [trainers.merge(node, *job)() for node in range(3)]
    assert all(outcome.kept and math.isfinite(outcome.loss) for outcome, _ in merged)
    trainers.restart(0, models[0])
    return [losses, merged, trainers.evaluate(enumerate(models))]


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes", [{}, pytest.param({"convolutional": True, **MEANS}, marks=pytest.mark.long)]
)
def test_all_tensors_are_on_one_device(changes: dict[str, object]) -> None:
    """The device is fake, so this checks placement but not arithmetic."""
    with pretended_cuda() as device:
        there = learned("auto", **changes)
    assert device.moved > 0
    assert there == learned("cpu", **changes)


@pytest.mark.skipif(not torch.cuda.is_available(), reason="there is no CUDA device")
@pytest.mark.parametrize("changes", [{}, MEANS])
def test_real_device_learns_like_the_cpu(changes: dict[str, object]) -> None:
    there, here = (
        [loss for loss, _ in learned(device, **changes)[0]] for device in ("cuda", "cpu")
    )  # type: ignore[attr-defined]
    assert there == pytest.approx(here, rel=1e-3)
    result = run(build(GOSSIP | {"nodes": 4, "seconds": 5.0, "device": "cuda"} | changes))
    assert result.ok
    assert math.isfinite(result.series[-1].accuracy_mean)


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a CUDA device")
def test_rejects_missing_device() -> None:
    with raises(ErrorCode.DEVICE_UNAVAILABLE):
        run(build({"mode": "models", "device": "cuda"}))


def test_scalars_mode_rejects_other_devices() -> None:
    with raises(ErrorCode.CONFLICTING_SETTINGS, "device"):
        run(build({"device": "auto", "mode": "scalars", "same_init": True}))


def final_losses(device: str) -> list[float]:
    common = {"nodes": 3, "seconds": 3.0, "step_s": 0.2, "start_s": 0.1, "device": device}
    variants: list[dict[str, object]] = [{}]
    variants += [{"baseline": name, "baseline_lr_factors": 1, "local_steps": 8} for name in METHODS]
    return [run(build(common | keys)).series[-1].nodes[0].score.loss for keys in variants]


@pytest.mark.quality
def test_sparse_mode_and_methods_learn_on_a_gpu_as_on_the_cpu() -> None:
    with gpu_process() as gpu:
        assert gpu.run(final_losses, "cuda") == pytest.approx(final_losses("cpu"), rel=0.02)
