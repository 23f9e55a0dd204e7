"""What `join` does with lazy layers, seeds, changing buffers and copies outside of the model."""

import math
from pathlib import Path

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.errors import ErrorCode
from tests.support.errors import raises
from tests.support.sites import ALONE, Captured, Site


def stateful_model(seed: int) -> nn.Module:
    """Return a model with a codebook, and with a dropout seed as Keras stores it."""
    torch.manual_seed(seed)
    model = nn.Linear(8, 1)
    model.seed = nn.Parameter(torch.tensor([seed, 0], dtype=torch.int32), requires_grad=False)
    model.register_buffer("codebook", torch.zeros(4))
    return model


@pytest.mark.parametrize("has_weights", [True, False])
def test_lazy_layer_is_refused(has_weights: bool, tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.LazyBatchNorm1d(affine=has_weights))
    with raises(ErrorCode.UNSUPPORTED_MODEL):
        p2pnode.join(model, steps=math.inf, data_dir=tmp_path, config=ALONE)


@pytest.mark.parametrize("dtype", [torch.float64, torch.complex64], ids=str)
def test_wide_parameters_are_refused(dtype: torch.dtype, tmp_path: Path) -> None:
    with raises(ErrorCode.UNSUPPORTED_MODEL, "model"):
        p2pnode.join(nn.Linear(2, 2, dtype=dtype), steps=math.inf, data_dir=tmp_path, config=ALONE)


@pytest.mark.long
def test_guest_keeps_its_seed_and_is_warned_of_buffers(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    model = stateful_model(2)
    ann.join(math.inf, stateful_model(1))
    with bob.join(math.inf, model) as swarm:
        assert swarm.run.id == ann.swarm.run.id
        assert model.get_parameter("seed").tolist() == [2, 0]
        for _ in range(4):
            model.get_buffer("codebook").add_(1)
            swarm.step()
        assert capsys.readouterr().err.count("'codebook'") == 1
