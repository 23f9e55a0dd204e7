"""A carry reads and writes the trainer's code, and loses nothing that it has not sent yet."""

import numpy as np
import pytest
import torch

from p2pnode.protocols.aggregation.carry import Carry
from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.sparse.quantization import decode, quantize
from p2pnode.protocols.sparse.scales import SHIFT_MAX, Scale

SIZES = [3, 1000, 600_000]  # The last has more slices than a chunk.


def update(code: SparseCode, seed: int, size: float = 1e4) -> bytes:
    changes = torch.randn(code.parameters, generator=torch.Generator().manual_seed(seed))
    return code.entries(UpdateHeader(), quantize(code, changes, factor=size).numpy(), [])


def values(code: SparseCode, codes: bytes) -> torch.Tensor:
    return decode(code, codes, torch.device("cpu")).double()


@pytest.mark.parametrize("parameters", SIZES)
def test_a_leaf_passes_its_update_on_unchanged(parameters: int) -> None:
    code = SparseCode(parameters)
    carry = Carry(code)
    codes = update(code, 0)
    carry.add(0, codes)
    assert torch.equal(values(code, carry.take(UpdateHeader())), values(code, codes))
    assert carry.is_empty


@pytest.mark.parametrize("parameters", SIZES)
def test_what_one_part_leaves_out_goes_with_later_ones(parameters: int) -> None:
    code = SparseCode(parameters)
    carry = Carry(code)
    updates = [update(code, seed) for seed in range(5)]
    for codes in updates:
        carry.add(0, codes)
    total = torch.stack([values(code, codes) for codes in updates]).sum(0)
    sent = torch.stack([values(code, carry.take(UpdateHeader())) for _ in range(40)]).cumsum(0)
    errors = (sent - total).norm(dim=1) / total.norm()
    assert errors[0] < 0.9
    assert errors[-1] < 0.01


def test_a_sum_beyond_the_largest_value_is_scaled_as_far_as_allowed() -> None:
    code = SparseCode(1000)
    largest = update(code, 0, size=1e30)
    for shift_max in (0, 1, 2):
        carry = Carry(code)
        carry.shift_max = shift_max
        for _ in range(4):
            carry.add(0, largest)
        codes = carry.take(UpdateHeader())
        assert code.largest_shift(codes) == shift_max
        assert values(code, codes).abs().max() == pytest.approx(code.value_max << shift_max, 0.1)
        for entry in np.frombuffer(codes, np.uint8).reshape(code.slices, -1):
            assert code.unpack(code.pack(entry.tobytes()), 1) == entry.tobytes()


def test_the_sum_of_parts_that_keep_the_limit_is_not_clipped() -> None:
    code = SparseCode(1000)
    carry = Carry(code)
    largest = update(code, 0, size=1e30)
    for _ in range(32):
        carry.add(0, largest)
    sent = sum(values(code, carry.take(UpdateHeader())) for _ in range(40))
    assert torch.allclose(sent, 32 * values(code, largest), rtol=0.01)


def test_a_part_beyond_the_limit_is_spent_in_one_round() -> None:
    code = SparseCode(1000)
    scales = [[Scale(0, SHIFT_MAX)]]
    blocks = quantize(code, torch.randn(code.parameters), scales, factor=1e30)
    carry = Carry(code)
    carry.add(0, code.entries(UpdateHeader(), blocks.numpy(), scales))
    first, second = (values(code, carry.take(UpdateHeader())).abs().max() for _ in range(2))
    assert second < 0.2 * first
