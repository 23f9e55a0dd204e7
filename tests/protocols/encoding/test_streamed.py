"""Streamed models give the values of whole ones, and never read more than a piece at once."""

import random

import pytest
import torch
from torch import Tensor

from p2pnode.protocols.encoding import streamed
from p2pnode.protocols.encoding.tensors import ModelError, ModelFault, Role, Schema, TensorSpec
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Tree, TreeBuilder

PIECE = 7
SHAPES: dict[str, tuple[int, ...]] = {"table": (5, 6), "scalar": (), "empty": (0, 2), "bias": (9,)}
SCHEMA = Schema(
    tuple(TensorSpec(name, shape, torch.float32, Role.WEIGHT) for name, shape in SHAPES.items())
)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streamed, "PIECE_ELEMENTS", PIECE)


def in_pieces(flat: Tensor) -> streamed.StreamedModel:
    def read(first: int, last: int) -> Tensor:
        assert last - first <= PIECE
        return flat[first:last]

    return streamed.split(SHAPES, read)


def test_copies_and_compares_piece_by_piece() -> None:
    flat = torch.arange(40.0)
    model = in_pieces(flat)
    copy = streamed.copy_to_cpu(model)
    assert {name: tuple(value.shape) for name, value in copy.items()} == SHAPES
    assert torch.equal(torch.cat([value.reshape(-1) for value in copy.values()]), flat)
    assert streamed.are_equal(model, copy)
    flat[29] += 1
    assert not streamed.are_equal(model, copy)


@pytest.mark.parametrize("value", [torch.nan, -torch.inf])
@pytest.mark.parametrize("index", [0, 29, 30, 39])
def test_finds_a_value_that_is_not_finite_in_any_piece(index: int, value: float) -> None:
    flat = torch.zeros(40)
    model = in_pieces(flat)
    assert streamed.is_finite(model)
    streamed.check_streamed(SCHEMA, model)
    flat[index] = value
    assert not streamed.is_finite(model)
    with pytest.raises(ModelError) as error:
        streamed.check_streamed(SCHEMA, model)
    assert error.value.code is ModelFault.NOT_FINITE


def test_widens_and_overwrites_tensors_that_are_not_contiguous() -> None:
    value = torch.arange(60, dtype=torch.bfloat16).view(3, 4, 5).permute(2, 0, 1)
    source = streamed.widened({"kernel": value}).sources["kernel"]
    assert torch.equal(torch.cat(list(streamed.pieces(source))), value.float().reshape(-1))
    assert torch.equal(streamed.copy_into(torch.zeros_like(value), source), value)


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES])
@pytest.mark.parametrize("piece_bytes", [1000, CHUNK_BYTES, 2 * CHUNK_BYTES + 1])
def test_a_blob_in_pieces_has_the_digest_of_the_whole(size: int, piece_bytes: int) -> None:
    data = random.Random(0).randbytes(size)
    builder = TreeBuilder()
    for first in range(0, size, piece_bytes):
        builder.update(data[first : first + piece_bytes])
        builder.update(b"")
    assert (builder.finish(), builder.size) == (Tree.of(data), size)
