"""Every method of adding directions matches the definition, in any order and on any CPU."""

import itertools
from collections.abc import Callable, Sequence
from hashlib import sha256
from random import Random

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.protocols.spsa import add_torch, sums
from p2pnode.protocols.spsa.directions import direction_key, unpacked
from p2pnode.protocols.spsa.sums import GROUP, Sums
from p2pnode.protocols.wire.identity import PeerId
from tests.golden import directions as golden
from tests.protocols.spsa.reference import signs
from tests.support.ledgers import sum_of

KEYS = [direction_key(bytes(16), PeerId(bytes(32)), step) for step in range(400)]
LOW, HIGH = -(1 << 31), (1 << 31) - 1
DENSE = 0x55555555  # The most nonzero digits.

Way = Callable[[Tensor, Sequence[bytes], NDArray[np.int64]], None]


every_way = pytest.mark.parametrize("way", [add_torch.add, sums.add_one_by_one])


def defined(values: Tensor, keys: Sequence[bytes], weights: Sequence[int]) -> Tensor:
    """Reference implementation in Python integers or int64, which agree in the low 32 bits."""
    total = values.numpy().astype(np.int64)
    for key, weight in zip(keys, weights, strict=True):
        total += signs(key, 0, len(total)) * weight
    return torch.from_numpy(total.astype(np.uint32).view(np.int32))


def a_state(count: int, seed: int = 0) -> Tensor:
    """Return values that span the int32 range."""
    return torch.from_numpy(
        np.random.default_rng(seed).integers(LOW, HIGH, count, np.int32, endpoint=True)
    )


def check_method(way: Way, count: int, keys: Sequence[bytes], weights: Sequence[int]) -> None:
    values = a_state(count)
    expected = defined(values, keys, weights)
    way(values, keys, np.array(weights, np.int64))
    assert torch.equal(values, expected)


any_weight = st.one_of(
    st.integers(LOW, HIGH),
    st.integers(-130, 130),
    st.sampled_from([LOW, HIGH, DENSE, -DENSE, 1, -1]),
)


@every_way
@given(
    st.lists(st.tuples(st.sampled_from(KEYS), any_weight), min_size=1, max_size=40),
    st.integers(1, 5000),
)
@settings(deadline=None, max_examples=30)
def test_every_method_matches_the_definition(
    way: Way, entries: list[tuple[bytes, int]], count: int
) -> None:
    keys, weights = [key for key, _ in entries], [weight for _, weight in entries]
    check_method(way, count, keys, weights)


@every_way
@pytest.mark.parametrize("weight", [LOW, HIGH, DENSE, -DENSE, 1, -1])
@pytest.mark.parametrize("count", [64, 2049])
def test_many_equal_and_extreme_weights(way: Way, weight: int, count: int) -> None:
    check_method(way, count, KEYS, [weight] * len(KEYS))


@every_way
def test_results_are_exact_across_block_boundaries(way: Way) -> None:
    count = 2 * sums.PIECE_SIZE + 12_345
    weights = [1 << 20, -3, 7, HIGH, LOW, 12_345]
    check_method(way, count, KEYS[:6], weights)


def test_golden_state() -> None:
    written = dict(line.split("\t") for line in golden.FILE.read_text("utf-8").splitlines())
    assert golden.state_digest().hex() == written["state"]


@given(
    st.randoms(use_true_random=False),
    st.lists(st.tuples(st.sampled_from(KEYS), any_weight), max_size=30),
    st.integers(1, 300),
)
@settings(deadline=None, max_examples=30)
def test_sum_is_independent_of_order_and_grouping(
    random: Random, entries: list[tuple[bytes, int]], count: int
) -> None:
    whole, portions = Sums(count), Sums(count)
    whole.add(entries)
    shuffled = random.sample(entries, len(entries))
    cuts = sorted(random.randrange(len(entries) + 1) for _ in range(3))
    for first, last in itertools.pairwise([0, *cuts, len(entries)]):
        portions.add(shuffled[first:last])
    assert portions.digest() == whole.digest()
    portions.add((key, -weight) for key, weight in entries)
    assert not portions.values.any(), "a rollback leaves no trace"


def test_weights_count_modulo_2_32() -> None:
    first_sum, other = Sums(1000), Sums(1000)
    first_sum.add(zip(KEYS, [5, -7, 1 << 31, 0, 3], strict=False))
    other.add(
        zip(KEYS, [5 + (1 << 32), (1 << 40) - 7, -(1 << 31), 1 << 64, 3 - (1 << 77)], strict=False)
    )
    assert first_sum.digest() == other.digest()
    assert torch.equal(
        first_sum.values,
        defined(torch.zeros(1000, dtype=torch.int32), KEYS[:5], [5, -7, LOW, 0, 3]),
    )


@pytest.mark.parametrize("count", [10, 60_000])
@pytest.mark.parametrize("entries", [1, sums.ONE_BY_ONE, sums.ONE_BY_ONE + 1])
def test_method_selection_does_not_change_the_result(count: int, entries: int) -> None:
    state = sum_of(a_state(count))
    expected = defined(state.values, KEYS[:entries], range(1, entries + 1))
    state.add(zip(KEYS, range(1, entries + 1), strict=False))
    assert torch.equal(state.values, expected)


def test_accepts_any_iterable_longer_than_a_group() -> None:
    many, weights = (GROUP * 5) // 2, [1, -2, 3]
    state = Sums(130)
    state.add((KEYS[i % len(KEYS)], weights[i % 3]) for i in range(many))
    each = [sum(weights[i % 3] for i in range(n, many, len(KEYS))) for n in range(len(KEYS))]
    assert torch.equal(state.values, defined(torch.zeros(130, dtype=torch.int32), KEYS, each))


def test_zero_weights_change_nothing() -> None:
    state = sum_of(a_state(100))
    before = state.digest()
    state.add([])
    state.add([(KEYS[0], 0), (KEYS[1], 1 << 32)])
    assert state.digest() == before


@pytest.mark.parametrize("key", [b"", bytes(15), bytes(17), bytes(32)])
def test_rejects_keys_of_the_wrong_length(key: bytes) -> None:
    state = Sums(100)
    with pytest.raises(ValueError, match="has 16 bytes"):
        state.add([(KEYS[0], 1), (key, 1)])
    assert not state.values.any()


@pytest.mark.parametrize("weight", [1.5, float("nan"), "1"])
def test_rejects_non_integer_weights(weight: object) -> None:
    state = Sums(100)
    with pytest.raises(TypeError):
        state.add([(KEYS[0], 1), (KEYS[1], weight)])  # type: ignore[list-item]
    assert not state.values.any()


def test_the_digest_is_sha256_of_little_endian_words(monkeypatch: pytest.MonkeyPatch) -> None:
    state = sum_of(a_state(1000))
    expected = sha256(
        b"".join(value.to_bytes(4, "little", signed=True) for value in state.values.tolist())
    ).digest()[:16]
    assert state.digest() == expected
    monkeypatch.setattr(sums, "DIGEST_BLOCK", 96)
    assert state.digest() == expected


def test_gpu_method_works_on_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs the device's unpacking operations instead of the host's, one block at a time."""

    def by_device(bits: NDArray[np.uint8], count: int, device: torch.device) -> Tensor:
        return unpacked(torch.from_numpy(np.ascontiguousarray(bits)).to(device))[..., :count]

    monkeypatch.setattr(add_torch, "ones", by_device)
    monkeypatch.setattr(add_torch, "UNPACKED_CPU", 1 << 10)
    weights = np.random.default_rng(1).integers(LOW, HIGH, 300, endpoint=True)
    check_method(add_torch.add, 1234, KEYS[:300], weights.tolist())


@pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU here")
@pytest.mark.parametrize("count", [1000, 3_000_000])
def test_gpu_gives_the_same_bits(count: int) -> None:
    here, there = Sums(count), Sums(count, "cuda")
    for entries in (1, 100):
        for state in (here, there):
            state.add(zip(KEYS[:entries], range(LOW, HIGH, 12_345_679), strict=False))
    assert here.digest() == there.digest()
    assert torch.equal(here.values, there.values.cpu())
