"""Directions: golden bits, random access, key derivation, and perturbed copies of a state."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from p2pnode.protocols.spsa.directions import ALIGNMENT, direction_bits, direction_key, perturbed
from p2pnode.protocols.wire.identity import PeerId
from tests.golden import directions as golden
from tests.protocols.spsa.reference import signs

KEY = direction_key(bytes(16), PeerId(bytes(32)), 0)


def test_golden_directions() -> None:
    written = dict(line.split("\t") for line in golden.FILE.read_text("utf-8").splitlines())
    made = {name: value.hex() for name, value in (golden.keys() | golden.bits()).items()}
    assert {name: value for name, value in written.items() if name != "state"} == made
    assert len(set(golden.keys().values())) == len(golden.keys())


def test_bits_are_the_aes_keystream() -> None:
    """The standard test vector: AES-128 of a zero block under a zero key."""
    assert direction_bits(bytes(16), 0, 128).tobytes().hex() == "66e94bd4ef8a2c3b884cfa59ca342b2e"


@pytest.mark.parametrize("step", [-1, 1 << 64])
def test_a_step_has_64_bits(step: int) -> None:
    with pytest.raises(OverflowError):
        direction_key(bytes(16), PeerId(bytes(32)), step)


@given(st.integers(0, 40), st.integers(0, 3000))
@settings(deadline=None, max_examples=40)
def test_any_piece_can_be_generated_alone(block: int, count: int) -> None:
    first = block * ALIGNMENT
    whole = np.unpackbits(direction_bits(KEY, 0, 40 * ALIGNMENT + 3000), bitorder="little")
    piece = np.unpackbits(direction_bits(KEY, first, count), bitorder="little")
    assert np.array_equal(piece[:count], whole[first : first + count])
    assert not piece[count:].any(), "bits beyond the last parameter are 0"


@pytest.mark.parametrize("first", [1, 64, 127, 129])
def test_piece_must_start_at_a_block(first: int) -> None:
    with pytest.raises(ValueError, match="begins at a multiple of 128"):
        direction_bits(KEY, first, 8)
    with pytest.raises(ValueError, match="begins at a multiple of 128"):
        perturbed(torch.zeros(512, dtype=torch.int32), KEY, 1, first, 8)


@given(
    st.integers(-(1 << 33), 1 << 33),
    st.integers(0, 3),
    st.integers(1, 700),
    st.integers(-(1 << 31), (1 << 31) - 1),
)
@settings(deadline=None, max_examples=40)
def test_perturbed_moves_a_piece_modulo_2_32(
    amount: int, block: int, count: int, value: int
) -> None:
    first = block * ALIGNMENT
    state = torch.full((first + count,), value, dtype=torch.int32)
    moved = perturbed(state, KEY, amount, first, count)
    assert moved.dtype == torch.int32
    assert moved.tolist() == _wrapped(value + amount * signs(KEY, first, count).astype(object))
    assert torch.equal(state, torch.full_like(state, value)), "the state is unchanged"
    back = torch.cat([state[:first], moved])
    assert torch.equal(perturbed(back, KEY, -amount, first, count), state[first:]), (
        "the opposite perturbation restores the state"
    )


def _wrapped(values: NDArray[np.object_]) -> list[int]:
    return [(int(value) + (1 << 31)) % (1 << 32) - (1 << 31) for value in values]
