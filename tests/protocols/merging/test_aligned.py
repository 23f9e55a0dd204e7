"""Weight matching: assignment, detection of layer chains, and permutation into the local order.

Models with an unrecognized architecture are not permuted.
"""

import math
from functools import partial
from itertools import permutations

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from p2pnode.protocols.encoding.tensors import (
    ModelFault,
    Role,
    Schema,
    TensorSpec,
    schema_of,
    state_of,
)
from p2pnode.protocols.merging.aligned import Aligned, align, match
from p2pnode.protocols.merging.assignment import STEPS_PER_ROW_MAX, assign
from p2pnode.protocols.merging.decdiff import DecDiff
from p2pnode.protocols.merging.mean import Mean
from p2pnode.protocols.merging.permutation import NotAChain, chain_of, is_permutation_invariant
from p2pnode.protocols.merging.variance_corrected import VarianceCorrected
from tests.support.merging import mixed, near, refuses
from tests.support.networks import Residual, convolutions, made, make_forward, mlp, network

examples = settings(deadline=None, max_examples=20)


# --- assignment


@examples
@given(
    st.integers(1, 6), st.integers(0, 2**32), st.sampled_from(["normal", "ties", "gram", "steep"])
)
def test_assignment_is_optimal(size: int, seed: int, kind: str) -> None:
    rng = np.random.default_rng(seed)
    a, b = rng.standard_normal((2, size, 3))
    scores = {
        "normal": rng.standard_normal((size, size)),
        "ties": rng.integers(0, 3, (size, size)).astype(float),
        "gram": a @ b.T,
        "steep": np.outer(np.arange(size), np.arange(size)).astype(float)[::-1].copy(),
    }[kind]
    places = assign(scores)
    assert sorted(places) == list(range(size))
    best = max(
        sum(scores[row, column] for row, column in enumerate(order))
        for order in permutations(range(size))
    )
    assert scores[np.arange(size), places].sum() == pytest.approx(best, abs=1e-9)


def test_assignment_time_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """On worst-case scores, the result is still a permutation, although not the optimal one."""
    scores = -np.outer(np.arange(1.0, 200), np.arange(1.0, 200))
    best = assign(scores)
    monkeypatch.setattr("p2pnode.protocols.merging.assignment.STEPS_PER_ROW_MAX", 1)
    some = assign(scores)
    rows = np.arange(199)
    assert sorted(best) == sorted(some) == list(rows)
    assert scores[rows, some].sum() < scores[rows, best].sum()
    assert STEPS_PER_ROW_MAX > 1


# --- chain detection ------------------------------------------------------------------------------


def test_chain_is_recognized_from_names_and_shapes() -> None:
    chain = chain_of(schema_of(convolutions()))
    assert chain.widths == (5, 7, 9)
    assert [(axis.name, axis.dim, axis.layer, axis.spread) for axis in chain.axes if axis.dim] == [
        ("3.weight", 1, 0, 1),
        ("8.weight", 1, 1, 4),
        ("11.weight", 1, 2, 1),
    ]
    assert {axis.name for axis in chain.of("7.running_var")} == {"7.running_var"}
    assert chain_of(schema_of(nn.Linear(3, 2))).widths == ()


@pytest.mark.parametrize(
    ("module", "why"),
    [
        (nn.MultiheadAttention(4, 2), "not a linear layer"),
        (nn.LSTM(4, 4), "not a linear layer"),
        (nn.TransformerEncoderLayer(4, 2, 4), "branch"),
        (nn.Sequential(nn.Conv2d(1, 4, 3), nn.Conv2d(4, 4, 3, groups=4)), "doesn't take"),
        (nn.Sequential(nn.Linear(4, 6), nn.Linear(3, 2)), "doesn't take"),
        # Only a convolution is flattened.
        (nn.Sequential(nn.Linear(4, 3), nn.Linear(6, 2)), "doesn't take"),
        (nn.Sequential(nn.Embedding(10, 4), nn.Linear(4, 2)), "doesn't take"),
        (
            nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(3), nn.Linear(6, 2)),
            "3 values for 6 units",
        ),
        (nn.ModuleDict({"a": nn.Linear(4, 4), "downsample": nn.Linear(4, 4)}), "branch"),
        (nn.BatchNorm1d(4), "no layer with a weight matrix"),
        (nn.ParameterDict({"w": torch.ones(3)}), "not a linear layer"),
    ],
)
def test_non_chain_is_merged_by_the_inner_rule(module: nn.Module, why: str) -> None:
    schema = schema_of(module)
    with pytest.raises(NotAChain, match=why):
        chain_of(schema)
    rule = Aligned(Mean())
    floats = {name: value for name, value in state_of(module).items() if value.is_floating_point()}
    local, other = ({name: torch.randn_like(floats[name]) for name in floats} for _ in "ab")
    schema = Schema(tuple(spec for spec in schema.tensors if spec.name in local))
    merged, plain = (first.merge(schema, local, 1, [(1, other)]) for first in (rule, Mean()))
    assert all(torch.equal(merged[name], plain[name]) for name in local)


def test_sample_inputs_reveal_what_shapes_hide() -> None:
    rows = torch.randn(4, 6, dtype=torch.float64)
    images = torch.randn(2, 4, 8, 8, dtype=torch.float64)
    normed = nn.Sequential(nn.Conv2d(4, 4, 3), nn.GroupNorm(2, 4), nn.ReLU(), nn.Conv2d(4, 2, 3))
    grouped = nn.Sequential(nn.Conv2d(4, 4, 3, groups=4), nn.Conv2d(4, 2, 3))
    for module, inputs, widths, is_sound in (
        (mlp(6, 6, 6, 3), rows, (6, 6), True),
        (Residual(), rows, (6, 6), False),
        (normed, images, (4,), False),
        (grouped, images, (4,), False),
    ):
        schema = schema_of(made(module, 1))
        assert chain_of(schema).widths == widths
        forward = partial(make_forward, module, inputs)
        assert is_permutation_invariant(schema, state_of(module), forward) is is_sound
    assert not is_permutation_invariant(schema_of(nn.LSTM(2, 2)), {}, lambda state: images)


# --- matching


@examples
@given(st.integers(0, 4), st.integers(0, 2**32), st.integers(0, 2**32))
def test_permuted_copy_is_equivalent_and_is_matched_back(
    kind: int, seed: int, shuffle: int
) -> None:
    """All tensors are restored exactly. Outputs are equal up to float64 summation order."""
    module, inputs = network(kind, seed)
    schema = schema_of(module)
    local = state_of(module)
    copy = mixed(schema, local, shuffle)
    expected = make_forward(module, inputs, local)
    assert torch.allclose(
        make_forward(module, inputs, copy),
        expected,
        rtol=1e-9,
        atol=1e-9 * float(expected.abs().max()),
    )
    assert is_permutation_invariant(
        schema, local, lambda state: make_forward(module, inputs, state)
    )
    (back,) = align(schema, local, [copy])
    assert all(torch.equal(back[name], local[name]) for name in local)
    for rule in (Aligned(), Aligned(Mean()), Aligned(DecDiff())):
        merged = rule.merge(schema, local, 1, [(1, copy), (2, local)])
        assert all(torch.equal(merged[name], local[name]) for name in local)


@examples
@given(st.integers(0, 3), st.integers(0, 2**32), st.integers(0, 2**32))
def test_result_is_independent_of_received_unit_order(kind: int, seed: int, shuffle: int) -> None:
    """A nearby model and its permuted copy give the same merge."""
    module, _ = network(kind, seed)
    schema = schema_of(module)
    local = state_of(module)
    nearby = near(local, shuffle, noise=0.05)
    models = (nearby, mixed(schema, nearby, shuffle))
    first, other = (Aligned().merge(schema, local, 1, [(1, model)]) for model in models)
    assert all(torch.equal(first[name], other[name]) for name in local)


def test_matching_brings_separately_trained_models_closer() -> None:
    schema = schema_of(mlp(20, 30, 10, 3).double())
    local, other = (state_of(made(mlp(20, 30, 10, 3), seed)) for seed in (1, 2))
    (back,) = align(schema, local, [other])
    before, after = (
        float(sum((local[name] - model[name]).square().sum() for name in local))
        for model in (other, back)
    )
    assert after < 0.8 * before


def test_wide_layers_are_not_matched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pnode.protocols.merging.aligned.WIDTH_MAX", 8)
    schema = schema_of(mlp(4, 9, 6, 2).double())
    local, other = (state_of(made(mlp(4, 9, 6, 2), seed)) for seed in (1, 2))
    wide, narrow = match(schema, chain_of(schema), local, other)
    assert wide.tolist() == list(range(9))
    assert narrow.tolist() != list(range(6))


@pytest.mark.parametrize("bad", [math.nan, math.inf, 3e38])
def test_refuses_invalid_models(bad: float) -> None:
    schema = schema_of(made(mlp(4, 9, 6, 2), 1, torch.float32))
    local, good, other = (
        state_of(made(mlp(4, 9, 6, 2), seed, torch.float32)) for seed in (1, 2, 3)
    )
    spoiled = {**other, "2.weight": torch.full_like(other["2.weight"], bad)}
    for rule in (Aligned(), Aligned(DecDiff())):
        with refuses(1, tensor="2.weight"):
            rule.merge(schema, local, 1, [(1, good), (1, spoiled)])
        with refuses(0, code=ModelFault.MISSING_TENSOR):
            rule.merge(schema, local, 1, [(1, {}), (1, good)])
        with refuses(1, tensor="2.weight", code=ModelFault.WRONG_SHAPE):
            rule.merge(schema, local, 1, [(1, good), (1, {**other, "2.weight": torch.ones(3)})])
        with refuses(0, tensor="0.bias", code=ModelFault.WRONG_DTYPE):
            rule.merge(
                schema, local, 1, [(1, {**other, "0.bias": torch.ones(9).double()}), (1, good)]
            )


def test_half_precision_and_vectors_are_matched() -> None:
    schema = schema_of(made(mlp(4, 9, 6, 2), 1, torch.float16))
    local = state_of(made(mlp(4, 9, 6, 2), 1, torch.float16))
    copy = mixed(schema, local, 2)
    merged = Aligned(VarianceCorrected()).merge(schema, local, 1, [(1, copy)])
    assert all(torch.equal(merged[name], local[name]) for name in local)


def test_handles_schema_without_hidden_units() -> None:
    schema = Schema(
        (
            TensorSpec("a.weight", (3, 0), torch.float32, Role.WEIGHT),
            TensorSpec("b.weight", (2, 3), torch.float32, Role.WEIGHT),
        )
    )
    model = {"a.weight": torch.empty(3, 0), "b.weight": torch.ones(2, 3)}
    merged = Aligned().merge(schema, model, 1, [(1, model)])
    assert torch.equal(merged["b.weight"], torch.ones(2, 3))
