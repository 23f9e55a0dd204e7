"""The mode that `auto` resolves to."""

from typing import Any

import pytest
import torch
from torch import nn

from p2pnode.learning.mode import resolve_mode


@pytest.mark.parametrize(
    ("model", "options", "expected"),
    [
        (nn.Linear(2, 2), {}, "sparse"),
        (nn.Linear(2, 2), {"has_reward": True}, "scalars"),
        (nn.DataParallel(nn.Linear(2, 2)), {}, "sparse"),
        (nn.BatchNorm1d(2), {}, "sparse"),
        (nn.Linear(2, 2).bfloat16(), {}, "sparse"),
        (nn.Sequential(nn.Linear(2, 2).half(), nn.LayerNorm(2)), {}, "sparse"),
        (nn.Linear(2, 2).double(), {}, "models"),
        (nn.Linear(2, 2, dtype=torch.cfloat), {}, "models"),
    ],
)
def test_auto_prefers_sparse_updates_where_they_work(
    model: nn.Module, options: dict[str, Any], expected: str
) -> None:
    assert resolve_mode("auto", model, **options) == expected
