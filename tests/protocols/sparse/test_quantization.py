"""An entry holds the largest change of each column, at its block's level."""

import pytest
import torch
from torch import Tensor
from torch.nn.functional import pad

from p2pnode.protocols.sparse.code import COMPRESSION_RATIO, SparseCode, UpdateHeader
from p2pnode.protocols.sparse.quantization import decode, quantize


def received(changes: Tensor) -> Tensor:
    """Return what a peer decodes, in a thousand units for a change of 1."""
    code = SparseCode(len(changes))
    codes = code.entries(UpdateHeader(), quantize(code, changes.clone(), factor=1000.0).numpy())
    return decode(code, code.unpack(code.pack(codes), code.slices), changes.device)


@pytest.mark.parametrize("parameters", [1, 7, 100, 4810, 10_001, 40_007])
def test_selects_the_largest_change_of_each_column(parameters: int) -> None:
    torch.manual_seed(0)
    changes = (1 + torch.rand(parameters) / 2) * torch.randn(parameters).sign()
    values = received(changes).view(-1, COMPRESSION_RATIO, SparseCode(parameters).columns)
    matrices = pad(changes, (0, values.numel() - parameters)).view_as(values)
    assert values.count_nonzero(1).max() == 1
    torch.testing.assert_close((matrices * values.sign()).sum(1), matrices.abs().amax(1))


def test_a_mostly_still_block_carries_only_its_large_change() -> None:
    changes = torch.full((4000,), 1e-5)
    changes[77] = -1
    values = received(changes)
    assert values.count_nonzero() == 1
    assert int(values[77]) == pytest.approx(-1000, rel=0.05)


def test_the_largest_float_is_clipped_to_the_limit() -> None:
    assert received(torch.full((100,), torch.finfo().max)).max() == SparseCode(100).value_max
