"""Merge rules match an independent float64 implementation, and keep their invariants."""

import math
from collections.abc import Sequence
from random import Random

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from p2pnode.protocols.merging import RULES, rule_named
from p2pnode.protocols.merging.base import MergeRule
from p2pnode.protocols.merging.mean import Mean
from p2pnode.protocols.merging.variance_corrected import VarianceCorrected, moments
from tests.support.merging import single

FLOATS = [torch.float32, torch.bfloat16, torch.float16, torch.float64]
EPS = {dtype: torch.finfo(dtype).eps for dtype in FLOATS}
each_rule = pytest.mark.parametrize("rule", [rule_named(name) for name in RULES], ids=list(RULES))
# Rules that compute a weighted mean for tensors that do not form a chain of layers.
each_mean = pytest.mark.parametrize(
    "rule",
    [rule_named(name) for name in ("Mean", "VarianceCorrected", "Aligned")],
    ids=lambda rule: rule.name,
)
each_dtype = pytest.mark.parametrize("dtype", FLOATS, ids=str)
examples = settings(deadline=None, max_examples=8)
weights = st.floats(1e-300, 1e300)
Situation = tuple[list[Tensor], list[float]]


@st.composite
def situations(draw: st.DrawFn) -> Situation:
    """Draw two to seven tensors of one dtype, with different scales and offsets, and weights.

    The first tensor is the local one. Weights span the range of floats, but share a common factor,
    so that every model has some influence.
    """
    dtype = draw(st.sampled_from(FLOATS))
    count = draw(st.integers(2, 7))
    size = draw(st.sampled_from([2, 3, 17, 1000, 70_000]))
    rng = torch.Generator().manual_seed(draw(st.integers(0, 2**32)))
    factor = draw(st.sampled_from([1e-290, 1e-3, 1, 1e290]))
    tensors = []
    for _ in range(count):
        scale = draw(st.floats(0.01, 10))
        offset = draw(st.floats(-3, 3))
        noise = torch.randn(size, generator=rng, dtype=torch.float64)
        tensors.append((noise * scale + offset * scale).to(dtype))
    return tensors, [draw(st.floats(1e-3, 1e3)) * factor for _ in range(count)]


def mean_of(tensors: Sequence[Tensor], amounts: Sequence[float]) -> np.ndarray:
    """Reference implementation of the weighted mean."""
    values = np.stack([tensor.double().numpy() for tensor in tensors])
    return np.average(values, axis=0, weights=np.asarray(amounts) / max(amounts))


def corrected(tensors: Sequence[Tensor], amounts: Sequence[float], target: str) -> np.ndarray:
    """Reference implementation of the paper's rule."""
    chosen = slice(1, None) if target == "received" else slice(None)
    variances = [tensor.double().numpy().var() for tensor in tensors]
    goal = np.average(variances[chosen], weights=np.asarray(amounts[chosen]) / max(amounts))
    if target == "median":
        order = np.argsort(variances)
        shares = np.cumsum(np.asarray(amounts)[order] / math.fsum(amounts))
        goal = variances[order[np.searchsorted(shares, 0.5 - 1e-9)]]
    mean = mean_of(tensors, amounts)
    return (mean - mean.mean()) * np.sqrt(goal / mean.var()) + mean.mean()


def tolerance(dtype: torch.dtype, expected: np.ndarray, tensors: Sequence[Tensor]) -> float:
    """Rounding of the result to its dtype, and of each step in the working dtype."""
    local = max(EPS[torch.float64], min(EPS[dtype], EPS[torch.float32]))
    largest = max(float(tensor.abs().max()) for tensor in tensors)
    stretched = 1 + float(np.abs(expected).max()) / largest * 4
    return (
        EPS[dtype] * float(np.abs(expected).max()) + 8 * len(tensors) * local * largest * stretched
    )


# --- results --------------------------------------------------------------------------------------


@each_mean
def test_matches_test_vectors_of_p2pfl(rule: MergeRule) -> None:
    """p2pfl's `aggregator_test.py`."""
    rows = torch.tensor([[1.0, 2, 3], [4, 5, 6], [7, 8, 9]])
    assert torch.equal(single(rule, list(rows)), torch.tensor([4.0, 5, 6]))
    base = torch.rand(4, 3, generator=torch.Generator().manual_seed(0))
    assert torch.allclose(
        single(rule, [base, base + 1, base - 1], [1, 2, 2]), base, rtol=0, atol=2e-7
    )


@examples
@given(situations())
def test_fedavg_is_the_weighted_mean(situation: Situation) -> None:
    tensors, amounts = situation
    expected = mean_of(tensors, amounts)
    merged = single(Mean(), tensors, amounts)
    assert merged.dtype == tensors[0].dtype
    assert np.abs(merged.double().numpy() - expected).max() <= tolerance(
        merged.dtype, expected, tensors
    )


@examples
@given(situations(), st.sampled_from(["received", "median"]))
def test_variance_corrected_matches_the_paper(situation: Situation, target: str) -> None:
    tensors, amounts = situation
    if mean_of(tensors, amounts).var() < 1e-4 * corrected(tensors, amounts, target).var():
        return  # Nearly canceled. Rounding in this case has a separate test.
    expected = corrected(tensors, amounts, target)
    merged = single(VarianceCorrected(target), tensors, amounts)
    grown = max(1.0, math.sqrt(expected.var() / mean_of(tensors, amounts).var()))
    assert np.abs(merged.double().numpy() - expected).max() <= grown * tolerance(
        merged.dtype, expected, tensors
    )


@each_dtype
@pytest.mark.parametrize("target", ["received", "median"])
def test_result_has_the_target_variance(dtype: torch.dtype, target: str) -> None:
    rng = torch.Generator().manual_seed(1)
    scales = [0.3, 0.02, 0.1, 0.05]
    tensors = [
        (torch.randn(300, 700, generator=rng) * scale + 0.5 * scale).to(dtype) for scale in scales
    ]
    merged = single(VarianceCorrected(target), tensors, [2, 1, 2, 3])
    goal = corrected(tensors, [2, 1, 2, 3], target).var()
    assert merged.double().numpy().var() == pytest.approx(goal, rel=2e-6 + EPS[dtype] ** 2)


@pytest.mark.quality
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_scale_holds_for_1000_merges(dtype: torch.dtype) -> None:
    """Any systematic excess compounds: at 1 % the authors' models were NaN after 5,000 merges.

    Shuffling the elements before each merge keeps variance and makes the models uncorrelated, so
    that every merge corrects.
    """
    rng = torch.Generator().manual_seed(0)
    models = [(torch.randn(4096, generator=rng) * 0.05).to(dtype) for _ in range(4)]
    for turn in range(1000):
        local, *others = (
            models[(turn + i) % 4][torch.randperm(4096, generator=rng)] for i in range(3)
        )
        models[turn % 4] = single(VarianceCorrected(), [local, *others], [1, 0.7, 0.4])
    assert all(float(model.double().std()) == pytest.approx(0.05, rel=0.02) for model in models)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=str)
@pytest.mark.parametrize(
    ("offset", "scale"),
    [(0, 1), (3, 1e-2), (1000, 1e-3), (0, 1e-25), (1, 1e25), (0.1, 0), (0, 0), (-1e30, 0)],
)
def test_variance_is_measured_at_any_scale(offset: float, scale: float, dtype: torch.dtype) -> None:
    """Covers scales at which float32 sums of squares underflow, overflow or lose precision.

    A constant tensor must have a variance of exactly zero.
    """
    noise = torch.randn(150_000, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    value = (noise * scale + offset).to(dtype)
    found = moments(value)
    assert found.variance == pytest.approx(value.double().numpy().var() if scale else 0, rel=1e-5)
    assert found.mean == pytest.approx(float(value.double().mean()), rel=1e-6, abs=1e-5 * scale)


@pytest.mark.parametrize(
    ("local", "received"),
    [
        ([0.0, 0, 0], [[0.0, 0, 0]]),  # fresh biases everywhere
        ([0.1, -0.4, 0.2], [[0.0, 0, 0], [0.0, 0, 0]]),  # fresh biases received: no scale to follow
        # Constant, though not exactly so in float32 sums.
        ([0.1, -0.4, 0.2], [[0.1, 0.1, 0.1], [0.7, 0.7, 0.7]]),
        ([0.1, -0.4, 0.3], [[-0.1, 0.4, -0.3]]),  # cancels exactly
        ([0.1, -0.4, 0.3], [[0.3, 0.1, -0.4], [-0.4, 0.3, 0.1]]),  # cancels down to rounding
        ([1e-30, 0, 2e-30], [[3e-42, 1e-45, 0]]),  # denormals: measured in float64
    ],
)
def test_mean_is_not_stretched_without_a_target_variance(
    local: list[float], received: list[list[float]]
) -> None:
    for dtype in FLOATS:
        tensors = [torch.tensor(values).to(dtype) for values in (local, *received)]
        merged = single(VarianceCorrected(), tensors)
        plain = single(Mean(), tensors)
        if local[0] > 1e-9:
            assert torch.equal(merged, plain)
        assert torch.isfinite(merged).all()


@each_dtype
@pytest.mark.parametrize("count", [2, 3, 9])
def test_rounding_noise_is_not_stretched(dtype: torch.dtype, count: int) -> None:
    rng = torch.Generator().manual_seed(count)
    some = torch.randn(count - 1, 2000, generator=rng, dtype=torch.float64)
    tensors = [tensor.to(dtype) for tensor in (*some, -3 * some.sum(0))]
    amounts = [3.0] * (count - 1) + [1.0]
    merged, plain = (single(rule, tensors, amounts) for rule in (VarianceCorrected(), Mean()))
    assert torch.equal(merged, plain)
    assert float(plain.double().std()) < EPS[dtype]


@examples
@given(
    st.lists(
        st.lists(st.floats(-(2.0**125), 2.0**125, width=32), min_size=3, max_size=3),
        min_size=2,
        max_size=5,
    ),
    st.data(),
)
def test_valid_inputs_give_finite_results_within_the_target(
    rows: list[list[float]], data: st.DataObject
) -> None:
    tensors = [torch.tensor(row) for row in rows]
    amounts = [data.draw(weights) for _ in rows]
    for dtype in (torch.float32, torch.float64):
        merged = single(VarianceCorrected(), [tensor.to(dtype) for tensor in tensors], amounts)
        assert torch.isfinite(merged).all()
        largest = max(float(tensor.double().abs().max()) for tensor in tensors)
        mean = mean_of(tensors, amounts)
        received = [tensor.double().numpy().var() for tensor in tensors[1:]]
        bound = max(
            np.average(received, weights=np.asarray(amounts[1:]) / max(amounts[1:])), mean.var()
        )
        assert (
            math.sqrt(merged.double().numpy().var())
            <= math.sqrt(bound) * (1 + 1e-5) + 1e-5 * largest
        )


def test_half_precision_does_not_overflow() -> None:
    """A shared spike near the dtype's maximum would be stretched beyond it."""
    rng = torch.Generator().manual_seed(0)
    tensors = [
        torch.cat([torch.full((1,), 60_000.0), torch.randn(1000, generator=rng) * 8000]).half()
        for _ in range(16)
    ]
    assert torch.isfinite(single(VarianceCorrected(), tensors)).all()
    single_precision = [tensor.float() for tensor in tensors]
    assert (
        float(single(VarianceCorrected(), single_precision).max()) > torch.finfo(torch.float16).max
    )


# --- invariants -----------------------------------------------------------------------------------


@each_rule
@examples
@given(situations(), st.randoms(use_true_random=False))
def test_order_does_not_matter(rule: MergeRule, situation: Situation, random: Random) -> None:
    """Up to rounding, because sums are computed in the given order."""
    tensors, amounts = situation
    order = [0, *random.sample(range(1, len(tensors)), len(tensors) - 1)]
    one_way = single(rule, tensors, amounts)
    other_way = single(rule, [tensors[i] for i in order], [amounts[i] for i in order])
    expected = one_way.double().numpy()
    shrunk = max(1.0, math.sqrt(expected.var() / max(mean_of(tensors, amounts).var(), 1e-300)))
    limit = 2 * min(shrunk, 1e4) * tolerance(one_way.dtype, expected, tensors)
    if rule.name == "FlagAggregator":
        # Rounding rotates eigenvectors with nearly equal eigenvalues.
        limit = max(limit, 1e-9 * float(np.abs(expected).max()))
    assert np.abs(expected - other_way.double().numpy()).max() <= limit


@each_rule
@examples
@given(situations(), st.integers(1, 6), st.data())
def test_identical_models_are_a_fixed_point(
    rule: MergeRule, situation: Situation, count: int, data: st.DataObject
) -> None:
    """The result is bit-identical for any weights."""
    (local, *_), _ = situation
    amounts = [data.draw(weights) for _ in range(1 + count)]
    assert torch.equal(single(rule, [local.clone() for _ in amounts], amounts), local)


@each_mean
@each_dtype
def test_merges_tensors_with_one_or_no_element(rule: MergeRule, dtype: torch.dtype) -> None:
    for shape in ((), (1,), (1, 1)):
        merged = single(
            rule, [torch.full(shape, 2, dtype=dtype), torch.full(shape, 5, dtype=dtype)], [2, 1]
        )
        assert torch.equal(merged, torch.full(shape, 3, dtype=dtype))
    assert single(rule, [torch.empty(0, 3, dtype=dtype)] * 2).shape == (0, 3)


def test_scale_within_rounding_of_one_changes_nothing() -> None:
    """Shares that add up to 1 - 2e-16 must not pull the smallest elements to the mean."""
    local = torch.tensor([1e-30, 1.0, 2.0, 3.0])
    for i in range(1, 200):
        assert torch.equal(
            single(VarianceCorrected(), [local, local, local, local], [1, 1, 0.1 * i, 0.7]), local
        )


@each_rule
def test_accepts_weights_of_any_scale(rule: MergeRule) -> None:
    rng = torch.Generator().manual_seed(0)
    a, b, c = torch.randn(3, 50, generator=rng)
    expected = single(rule, [a, b, c], [1, 1, 3])
    # The smallest float, and a weight whose triple is close to the largest float.
    for factor in (2.0**-1074, 2.0**-30, 2.0**1022):
        assert torch.equal(single(rule, [a, b, c], [factor, factor, 3 * factor]), expected)
    assert torch.allclose(single(Mean(), [a, b, c], [1e-300, 1e-300, 1e300]), c)
    assert torch.allclose(single(Mean(), [a, b, c], [1e300, 1e-300, 1e-300]), a)


@each_rule
def test_rejects_invalid_weights(rule: MergeRule) -> None:
    tensor = torch.ones(3)
    for bad in (0.0, -1.0, math.nan, math.inf, -math.inf):
        with pytest.raises(ValueError, match="positive finite"):
            single(rule, [tensor, tensor], [bad, 1])
        with pytest.raises(ValueError, match="positive finite"):
            single(rule, [tensor, tensor, tensor], [1, 1, bad])
    with pytest.raises(ValueError, match="at least one"):
        single(rule, [tensor])


@each_rule
def test_accepts_parameters_and_any_memory_layout(rule: MergeRule) -> None:
    a, b = torch.randn(2, 2, 3, 4, 5, generator=torch.Generator().manual_seed(0))
    expected = single(rule, [a, b])
    assert torch.equal(single(rule, [nn.Parameter(a), nn.Parameter(b)]), expected)
    channels_last = [tensor.to(memory_format=torch.channels_last) for tensor in (a, b)]
    assert torch.equal(single(rule, channels_last), expected)
