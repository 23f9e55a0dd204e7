"""The plain encoding: its byte layout, and which memory a decoded model uses.

`test_contract.py` covers the properties of all encodings.
"""

import mmap
from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from p2pnode.protocols.encoding.plain import ALIGNMENT, Plain
from p2pnode.protocols.encoding.tensors import (
    ModelError,
    ModelFault,
    Role,
    Schema,
    TensorSpec,
    schema_of,
)
from tests.support.schemas import plain_bytes, same, schemas

PLAIN = Plain()
examples = settings(deadline=None, max_examples=40)


def filled(schema: Schema, seed: int) -> dict[str, Tensor]:
    """Fill tensors with arbitrary bits, including NaN and denormals. Bools are 0 or 1."""
    rng = torch.Generator().manual_seed(seed)
    state = {}
    for spec in schema.tensors:
        high = 2 if spec.dtype == torch.bool else 256
        raw = torch.randint(high, (max(spec.size, 8),), dtype=torch.uint8, generator=rng)
        state[spec.name] = raw[: spec.size].clone().view(spec.dtype).reshape(spec.shape)
    return state


@examples
@given(schemas(), st.integers(0, 2**32))
def test_round_trip_is_exact(schema: Schema, seed: int) -> None:
    state = filled(schema, seed)
    data = plain_bytes(schema, state)
    assert len(data) == PLAIN.size_max(schema)
    assert len(data) % ALIGNMENT == 0
    for buffer in (
        data,
        bytearray(data),
        memoryview(data),
        memoryview(b"xyz" + data)[3:],
        memoryview(bytearray(b"x" + data))[1:],
    ):
        assert same(PLAIN.decode(schema, buffer), state)


def test_byte_layout_is_stable() -> None:
    """Changing these bytes requires a new protocol version."""
    schema = Schema(
        (
            TensorSpec("a", (3,), torch.int16, Role.INTEGER),
            TensorSpec("b", (), torch.float32, Role.WEIGHT),
            TensorSpec("c", (0, 4), torch.float64, Role.WEIGHT),
            TensorSpec("d", (2,), torch.bool, Role.INTEGER),
        )
    )
    state = {
        "a": torch.tensor([1, -2, 515], dtype=torch.int16),
        "b": torch.tensor(-1.5),
        "c": torch.empty(0, 4, dtype=torch.float64),
        "d": torch.tensor([True, False]),
    }
    assert plain_bytes(schema, state) == bytes.fromhex(
        "0100feff03020000 0000c0bf00000000 0100000000000000"
    )
    assert schema.digest.hex() == "9bcfd5446b7673edb8961453bcf75ffa"


def test_writable_buffers_are_viewed_and_others_copied(tmp_path: Path) -> None:
    schema = schema_of(nn.Linear(3, 2))
    data = plain_bytes(schema, filled(schema, 1))
    ours = bytearray(data)
    PLAIN.decode(schema, ours)["bias"].fill_(7)
    assert ours != data
    read_only = bytes(data)
    PLAIN.decode(schema, read_only)["bias"].fill_(7)
    assert read_only == data
    path = tmp_path / "blob"
    path.write_bytes(data)
    for access in (mmap.ACCESS_READ, mmap.ACCESS_COPY):
        with path.open("rb") as file:
            state = PLAIN.decode(schema, memoryview(mmap.mmap(file.fileno(), 0, access=access)))
        for value in state.values():
            value.fill_(7)  # neither a crash nor a changed file
        assert path.read_bytes() == data


def test_tensors_keep_their_buffer_alive() -> None:
    schema = Schema((TensorSpec("a", (1 << 16,), torch.int64, Role.INTEGER),))
    state = PLAIN.decode(schema, bytearray(plain_bytes(schema, {"a": torch.arange(1 << 16)})))
    assert torch.equal(state["a"], torch.arange(1 << 16))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16], ids=str)
def test_large_tensors_round_trip_exactly(dtype: torch.dtype) -> None:
    """hivemind's `test_compression.py` bounds its codec's error on this tensor. Ours is exact."""
    tensor = torch.randn(128, 128, 64, generator=torch.Generator().manual_seed(0)).to(dtype)
    schema = Schema(
        (
            TensorSpec("t", (128, 128, 64), dtype, Role.WEIGHT),
            TensorSpec("none", (0, 0), dtype, Role.WEIGHT),
        )
    )
    back = PLAIN.decode(
        schema, plain_bytes(schema, {"t": tensor, "none": torch.empty(0, 0, dtype=dtype)})
    )
    assert torch.equal(back["t"], tensor)
    assert back["none"].shape == (0, 0)
    assert not back["t"].requires_grad


def test_rejects_bools_other_than_0_and_1() -> None:
    schema = Schema((TensorSpec("mask", (3,), torch.bool, Role.INTEGER),))
    with pytest.raises(ModelError) as caught:
        PLAIN.decode(schema, bytes([0, 2, 1, 0, 0, 0, 0, 0]))
    assert (caught.value.code, caught.value.tensor) == (ModelFault.MALFORMED, "mask")
