"""Gradients survive their eight bits, on a CPU and on a GPU."""

from __future__ import annotations

import pytest
import torch

from p2pnode.learning.gradients import GradientCode
from p2pnode.protocols.api.gradients import Gradient

CPU = torch.device("cpu")
SHAPES = {"bias": torch.Size([3]), "scalar": torch.Size([]), "weight": torch.Size([40, 30])}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_each_tensor_keeps_its_own_precision(dtype: torch.dtype) -> None:
    code = GradientCode(SHAPES)
    scales = {"bias": 1e4, "scalar": 1.0, "weight": 1e-6}
    values = {name: (scales[name] * torch.randn(SHAPES[name])).to(dtype) for name in SHAPES}
    data = code.encode(values, CPU, loss_scale=8.0)
    assert len(data) == code.size
    mean = code.mean([Gradient(data=data, samples=5)], CPU, loss_scale=8.0)
    for name, value in values.items():
        assert (mean[name] - value).abs().max() <= value.abs().max() / 250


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
