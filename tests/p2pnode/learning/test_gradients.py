"""Gradients survive their factors and their eight bits."""

import math

import numpy as np
import pytest
import torch

from p2pnode.learning.gradients import GradientCode
from p2pnode.protocols.api.gradients import BLOCK_SIZE, SCALE_BYTES, SCALE_MAX, Gradient

CPU = torch.device("cpu")
SHAPES = {"bias": torch.Size([3]), "scalar": torch.Size([]), "weight": torch.Size([40, 30])}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_each_tensor_keeps_its_own_precision(dtype: torch.dtype) -> None:
    code = GradientCode(SHAPES)
    scales = {"bias": 1e4, "scalar": 1.0, "weight": 1e-6}
    values = {name: (scales[name] * torch.randn(SHAPES[name])).to(dtype) for name in SHAPES}
    values["weight"] = (1e-6 * torch.outer(torch.randn(40), torch.randn(30))).to(dtype)
    data = code.encode(values, CPU, loss_scale=8.0)
    assert len(data) == code.size
    mean = code.mean([Gradient(data=data, samples=5)], CPU, loss_scale=8.0)
    for name, value in values.items():
        assert (mean[name] - value).abs().max() <= value.abs().max() / 60


def received(code: GradientCode, weight: torch.Tensor) -> torch.Tensor:
    data = code.encode({"weight": weight}, CPU)
    return code.mean([Gradient(data=data, samples=1)], CPU)["weight"]


def test_only_a_matrix_that_factors_shrink_is_factored() -> None:
    assert GradientCode({"weight": torch.Size([512, 512, 3, 3])}).size < 22_000
    head = torch.randn(5, 100)
    assert (received(GradientCode({"weight": head.shape}), head) - head).abs().max() < 0.02


@pytest.mark.parametrize("overflow", [math.inf, math.nan, 1e20])
def test_what_the_factors_miss_arrives_later_despite_an_overflow(overflow: float) -> None:
    code = GradientCode(SHAPES)
    gradient = torch.randn(SHAPES["weight"])
    total = received(code, gradient)
    assert (total - gradient).norm() > 0.5 * gradient.norm()
    invalid = code.encode({"weight": gradient * overflow}, CPU)
    assert len(invalid) == code.size
    assert np.isnan(np.frombuffer(invalid, "<f4", count=1))
    for _ in range(10):
        total += received(code, torch.zeros_like(gradient))
    assert (total - gradient).norm() < 0.03 * gradient.norm()


def test_a_spike_does_not_dominate_later_steps() -> None:
    code = GradientCode(SHAPES)
    norms = [received(code, size * torch.randn(40, 30)).norm() for size in (1, 1, 1e4, 1, 1)]
    assert max(norms[3:]) < 3 * norms[0]


def test_a_product_of_hostile_factors_has_a_finite_norm() -> None:
    code = GradientCode({"weight": torch.Size([1000, 1000])})
    blocks = code.size // (SCALE_BYTES + BLOCK_SIZE)
    data = np.full(blocks, SCALE_MAX, "<f4").tobytes() + b"\x7f" * (blocks * BLOCK_SIZE)
    assert code.mean([Gradient(data=data, samples=1)], CPU)["weight"].square().sum().isfinite()


def test_a_tensor_counts_as_zeros_where_it_is_missing_unless_all_lack_it() -> None:
    code = GradientCode(SHAPES)
    parts = [
        Gradient(data=code.encode({"bias": torch.ones(3)}, CPU), samples=1),
        Gradient(data=code.encode({"scalar": torch.ones(())}, CPU), samples=3),
    ]
    mean = code.mean(parts, CPU)
    assert mean.keys() == {"bias", "scalar"}
    assert mean["bias"].tolist() == pytest.approx([0.25] * 3)
    assert float(mean["scalar"]) == pytest.approx(0.75)
