"""The `Adaptive` merge rule."""

import math
from functools import partial

import pytest
import torch
from hypothesis import assume, event, given, settings
from hypothesis import strategies as st

from p2pnode.protocols.encoding.tensors import (
    Model,
    ModelFault,
    Role,
    Schema,
    TensorSpec,
    schema_of,
    state_of,
)
from p2pnode.protocols.merging import adaptive
from p2pnode.protocols.merging.adaptive import KEPT_SHARE, MIN_AGREEMENT, STEP, Adaptive
from p2pnode.protocols.merging.aligned import Aligned, match
from p2pnode.protocols.merging.comparison import SAMPLE_SIZE, compare, sample
from p2pnode.protocols.merging.decdiff import DecDiff
from p2pnode.protocols.merging.mean import Mean
from p2pnode.protocols.merging.merger import adapt_rule, without_alignment
from p2pnode.protocols.merging.permutation import Chain, Order, is_permutation_invariant
from p2pnode.protocols.merging.variance_corrected import VarianceCorrected
from tests.support.merging import mixed, near, refuses
from tests.support.networks import Residual, made, make_forward, mlp, network

examples = settings(deadline=None, max_examples=15)
SCHEMA = schema_of(mlp(50, 40, 30, 5).double())


def merge(schema: Schema, local: Model, *received: Model) -> Model:
    return Adaptive().merge(schema, local, 1, [(1, model) for model in received])


def test_members_that_each_weigh_themselves_most_settle_on_one_scale() -> None:
    first = state_of(mlp(50, 40, 30, 5).double())
    models: list[Model] = [{name: scale * first[name] for name in first} for scale in (1, 1.3, 1.3)]
    for _ in range(10):
        models = [
            Adaptive(is_settling=True).merge(
                SCHEMA, own, 3, [(1, other) for other in models if other is not own]
            )
            for own in models
        ]
    torch.testing.assert_close(models[0], models[1], rtol=0, atol=1e-3)


def agreement(schema: Schema, first: Model, other: Model) -> float:
    return float(compare(schema, [sample(schema, first), sample(schema, other)]).agreement[0, 1])


@examples
@given(st.integers(0, 4), st.integers(0, 2**32), st.integers(1, 4))
def test_equals_variance_corrected_if_models_agree(kind: int, seed: int, count: int) -> None:
    """The results are bit-identical, except for vectors, which are averaged."""
    module, _ = network(kind, seed)
    schema = schema_of(module)
    local = state_of(module)
    received = [(1.0 + index, near(local, seed + index)) for index in range(count)]
    stretched, plain = (
        rule.merge(schema, local, 2.0, received) for rule in (VarianceCorrected("median"), Mean())
    )
    expected = {
        name: value if value.dim() > 1 else plain[name] for name, value in stretched.items()
    }
    merged = Adaptive().merge(schema, local, 2.0, received)
    assert list(merged) == list(expected)
    assert all(torch.equal(merged[name], expected[name]) for name in local)


@examples
@given(st.integers(0, 2), st.integers(0, 2**32), st.integers(0, 2**32))
def test_permuted_models_converge_to_one_order(kind: int, seed: int, shuffle: int) -> None:
    """One merge in each direction gives both models the same order and preserves their outputs.

    If both orders rank equally, neither model is permuted.
    """
    module, inputs = network(kind, seed)
    schema = schema_of(module)
    local = state_of(module)
    other = mixed(schema, local, shuffle)
    # If only a few of many units are swapped, the models agree without alignment.
    assume(agreement(schema, local, other) < MIN_AGREEMENT)
    ours = merge(schema, local, other)
    remote_result = merge(schema, other, local)
    first = all(
        torch.allclose(ours[name], remote_result[name], rtol=1e-9, atol=1e-9) for name in local
    )
    assert first or (
        agreement(schema, ours, local) > 0.999 and agreement(schema, remote_result, other) > 0.999
    )
    event("one order" if first else "rank alike")
    expected = make_forward(module, inputs, local)
    for state in (ours, remote_result):
        assert torch.allclose(
            make_forward(module, inputs, state),
            expected,
            rtol=1e-6,
            atol=1e-6 * float(expected.abs().max()),
        )


def test_keeps_local_order_if_ranks_are_close() -> None:
    """Units of equal norm rank equally up to noise, so nodes would switch orders forever."""
    schema = schema_of(mlp(20, 8, 3).double())
    local = state_of(made(mlp(20, 8, 3), 1))
    local["0.weight"] /= local["0.weight"].norm(dim=1, keepdim=True)
    other = mixed(schema, local, 2)
    assert agreement(schema, local, other) < MIN_AGREEMENT
    for seed in range(0, 60, 2):
        here = near(local, seed, 0.005)
        there = near(other, seed + 1, 0.005)
        assert agreement(schema, merge(schema, here, there), local) > MIN_AGREEMENT
        assert (
            agreement(schema, Adaptive().merge(schema, there, 1, [(2, here)]), other)
            > MIN_AGREEMENT
        )


def test_merges_into_a_huge_local_model() -> None:
    """Its training diverges, though its loss may still be finite."""
    module, _ = network(2, 0)
    module.float()
    schema = schema_of(module)
    local = {name: 1e30 * value for name, value in state_of(module).items()}
    merged = Adaptive().merge(schema, local, 1.0, [(1.0, mixed(schema, local, 5)), (1.0, local)])
    assert all(value.isfinite().all() for value in merged.values())


def test_step_toward_distant_models_is_bounded() -> None:
    """The mean is at distance 15, but one merge moves a tensor by less than 1.

    The tensor's variance stays close to that of the models that agree.
    """
    local, friend, stranger = (state_of(made(mlp(50, 40, 30, 5), seed)) for seed in (1, 1, 2))
    merged = Adaptive(aligning=False).merge(SCHEMA, local, 1, [(1, near(friend, 3)), (1, stranger)])
    close = VarianceCorrected().merge(SCHEMA, local, 1, [(1, near(friend, 3))])
    plain = Mean().merge(SCHEMA, local, 1, [(1, near(friend, 3)), (1, stranger)])
    for name in ("0.weight", "2.weight"):
        assert float((plain[name] - close[name]).norm()) > 10
        # Allow for the step and for the variance correction.
        assert float((merged[name] - close[name]).norm()) < 3
        assert float(merged[name].var()) == pytest.approx(float(local[name].var()), rel=0.05)


@pytest.mark.parametrize("value", [0.0, 0.3])
@pytest.mark.parametrize("layers", ["all", "one"])
def test_ignores_blank_model(value: float, layers: str) -> None:
    """A blank model has no effect on the result, whether it is merged alone or with others."""
    local, stranger = (state_of(made(mlp(50, 40, 30, 5), seed)) for seed in (1, 2))
    blank = local | {
        name: torch.full_like(local[name], value)
        for name in (local if layers == "all" else ["2.weight"])
    }
    for others in (
        [],
        [near(local, 3)],
        [stranger],
        [stranger, near(local, 3)],
        [stranger, near(stranger, 3)],
    ):
        merged = merge(SCHEMA, local, blank, *others, blank)
        expected = merge(SCHEMA, local, *others) if others else local
        assert all(torch.equal(merged[name], expected[name]) for name in local)
    assert merged["0.weight"].data_ptr() != local["0.weight"].data_ptr()


@pytest.mark.parametrize("factor", [-0.5, -1.0, -10.0])
def test_ignores_negated_model(factor: float) -> None:
    local = state_of(made(mlp(50, 40, 30, 5), 1))
    opposite = {name: factor * value for name, value in near(local, 4).items()}
    for others in ([], [near(local, 3)]):
        merged = merge(SCHEMA, local, opposite, *others)
        expected = merge(SCHEMA, local, *others) if others else local
        assert all(torch.equal(merged[name], expected[name]) for name in local)


def test_distant_model_does_not_set_the_scale() -> None:
    local, stranger = (state_of(made(mlp(50, 40, 30, 5), seed)) for seed in (1, 2))
    huge = {name: 10 * value for name, value in stranger.items()}
    for others in ([near(local, 3), huge], [near(local, 3), stranger, huge]):
        merged = merge(SCHEMA, local, *others)
        for name in ("0.weight", "2.weight"):
            assert float(merged[name].std()) == pytest.approx(float(local[name].std()), rel=0.1)


@pytest.mark.parametrize("alone", [True, False])
def test_huge_biases_do_not_set_the_scale(alone: bool) -> None:
    """Regression test: a low-weight attacker cut a node's accuracy from 93% to 82% in one merge.

    Found with `simulate attacks --set attack=ipm --seed 3`.
    """
    local, stranger = (state_of(made(mlp(50, 40, 30, 5), seed)) for seed in (1, 2))
    wild = local | {"4.bias": torch.tensor([20.0, -20, 5, -5, 0], dtype=torch.float64)}
    received = [(1.0, near(local, 3)), (0.1, wild), *([] if alone else [(0.01, stranger)])]
    merged = Adaptive(aligning=False).merge(SCHEMA, local, 1, received)["4.bias"]
    assert float((merged - local["4.bias"]).norm()) < 0.06 * float(
        (wild["4.bias"] - local["4.bias"]).norm()
    )


@pytest.mark.parametrize("honest", [0, 1, 2])
def test_growing_weights_of_a_peer_do_not_spread(honest: int) -> None:
    """Validation misses this, because a tripled model makes the same predictions.

    Regression test: a node's weights grew a thousandfold in `simulate attacks`.
    """
    local = model = state_of(made(mlp(50, 40, 30, 5), 1))
    for count in range(10):
        grown = {name: 3 * value for name, value in model.items()}
        received = [(1.0, near(local, 10 * count + index)) for index in range(honest)]
        model = Adaptive().merge(SCHEMA, model, 1, [(1.0, grown), *received])
    assert all(
        0.8 < float(value.std() / local[name].std()) < 1.3
        for name, value in model.items()
        if value.dim() > 1
    )


def test_equals_variance_corrected_if_no_models_agree() -> None:
    """Fresh initializations are an example.

    If several received models agree with each other, the node approaches them gradually instead.
    """
    schema = schema_of(mlp(20, 16, 8, 3).double())
    local, *others = (state_of(made(mlp(20, 16, 8, 3), seed)) for seed in (1, 2, 3, 4))
    for received in ([(1.0, model) for model in others], [(1.0, others[0])]):
        merged, expected = (
            rule.merge(schema, local, 1, received) for rule in (Adaptive(), adaptive.AGREEING_RULE)
        )
        assert all(torch.equal(merged[name], expected[name]) for name in local)
    swarm = [(1.0, others[0]), (1.0, near(others[0], 5))]
    merged, jump = (
        rule.merge(schema, local, 1, swarm)["0.weight"]
        for rule in (Adaptive(), adaptive.AGREEING_RULE)
    )
    assert float((merged - local["0.weight"]).norm()) < 0.5 * float(
        (jump - local["0.weight"]).norm()
    )


def test_unrelated_models_converge() -> None:
    """Nodes that only merge end with similar weights and the same order of units."""
    schema = schema_of(mlp(20, 16, 8, 3).double())
    models = [state_of(made(mlp(20, 16, 8, 3), seed)) for seed in (1, 2)]
    assert agreement(schema, models[0], models[1]) < MIN_AGREEMENT
    for _ in range(60):
        first, other = models
        models = [
            merge(schema, first, other),
            merge(schema, other, first),
        ]
    assert agreement(schema, models[0], models[1]) > 0.999
    assert all(float(model["0.weight"].var()) == pytest.approx(1, rel=0.3) for model in models)


@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_refuses_invalid_model_among_distant_ones(bad: float) -> None:
    module = made(mlp(6, 5, 4, 2), 1)
    schema = schema_of(module)
    local = state_of(module)
    stranger, other = (state_of(made(mlp(6, 5, 4, 2), seed)) for seed in (2, 3))
    spoiled = {**other, "2.bias": torch.full_like(other["2.bias"], bad)}
    for models, index in (([stranger, spoiled], 1), ([spoiled, stranger], 0)):
        with refuses(index, tensor="2.bias"):
            merge(schema, local, *models)
    with refuses(1, tensor="2.bias", code=ModelFault.WRONG_SHAPE):
        merge(schema, local, local, {**stranger, "2.bias": torch.ones(1, dtype=torch.float64)})
    with pytest.raises(ValueError, match="positive finite"):
        Adaptive().merge(schema, local, 1, [(bad, stranger)])


def test_agreement_is_the_correlation_of_layers() -> None:
    size = 2 * SAMPLE_SIZE
    schema = Schema(
        tuple(TensorSpec(name, (2, size), torch.float32, Role.WEIGHT) for name in ("a", "b"))
    )
    rng = torch.Generator().manual_seed(1)
    first, other = ({name: torch.randn(2, size, generator=rng) for name in "ab"} for _ in "ab")
    assert agreement(schema, first, first) == pytest.approx(1)
    assert abs(agreement(schema, first, other)) < 0.03
    assert agreement(schema, first, {**first, "b": other["b"]}) == pytest.approx(0.5, abs=0.02)
    assert agreement(schema, first, {**first, "b": -first["b"]}) == pytest.approx(0)
    assert agreement(schema, first, {**first, "b": torch.zeros(2, size)}) == pytest.approx(0.5), (
        "a layer of zeros agrees with nothing"
    )
    vectors = Schema((TensorSpec("a", (3,), torch.float32, Role.WEIGHT),))
    assert agreement(vectors, {"a": torch.ones(3)}, {"a": -torch.ones(3)}) == 1


def test_alignment_is_disabled_for_unsuitable_architectures() -> None:
    inputs = torch.randn(4, 6, dtype=torch.float64)
    rules = (Adaptive(), Aligned(), Aligned(DecDiff()), VarianceCorrected())
    without = [Adaptive(aligning=False), VarianceCorrected(), DecDiff(), VarianceCorrected()]
    assert [without_alignment(rule) for rule in rules] == without
    for module, is_sound in ((mlp(6, 6, 6, 3), True), (Residual(), False)):
        made(module, 1)
        schema = schema_of(module)
        local = state_of(module)
        received = [(1.0, mixed(schema, local, 2))]
        outputs = partial(make_forward, module, inputs)
        is_invariant = partial(is_permutation_invariant, schema, local, outputs)
        for rule, expected_rule in zip(rules, rules if is_sound else without, strict=True):
            merged = adapt_rule(rule, is_invariant).merge(schema, local, 1, received)
            expected = expected_rule.merge(schema, local, 1, received)
            assert all(torch.equal(merged[name], expected[name]) for name in local)
        assert not is_permutation_invariant(schema, local, lambda state: (torch.zeros(3),))


@examples
@given(
    st.integers(0, 2**32),
    st.lists(st.floats(1e-3, 1e3), min_size=2, max_size=4),
    st.integers(1, 3),
    st.integers(1, 3),
)
def test_all_layers_move_the_same_fraction(
    seed: int, distances: list[float], near_ones: int, strangers: int
) -> None:
    """Weights move by about their share of `STEP`, and other tensors by the same fraction."""
    names = [f"norm{index}" for index in range(len(distances))]
    weight = TensorSpec("weight", (40, 50), torch.float64, Role.WEIGHT)
    schema = Schema((weight, *(TensorSpec(name, (8,), torch.float64, Role.NORM) for name in names)))
    rng = torch.Generator().manual_seed(seed)
    local, far = (
        {"weight": torch.randn(40, 50, generator=rng, dtype=torch.float64)} for _ in range(2)
    )
    local |= {name: torch.zeros(8, dtype=torch.float64) for name in names}
    far |= {
        name: torch.full((8,), distance, dtype=torch.float64)
        for name, distance in zip(names, distances, strict=True)
    }
    merged = Adaptive(aligning=False).merge(
        schema, local, 1, [(1, local)] * near_ones + [(1, far)] * strangers
    )
    share = strangers / (1 + near_ones + strangers)
    assert 1 - share >= KEPT_SHARE
    expected = share * STEP / float((far["weight"] - local["weight"]).norm())
    assert all(
        torch.allclose(merged[name], distance * torch.full((8,), expected, dtype=torch.float64))
        for name, distance in zip(names, distances, strict=True)
    )
    assert expected < share / 30


def test_distant_models_that_agree_share_one_matching(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first model's matching is reused. Separate matchings would differ and blur the mean."""
    local, first, other = (state_of(made(mlp(50, 40, 30, 5), seed)) for seed in (1, 2, 3))
    matched: list[object] = []

    def watched(schema: Schema, chain: Chain, local: Model, model: Model) -> list[Order]:
        matched.append(model)
        return match(schema, chain, local, model)

    monkeypatch.setattr(adaptive, "match", watched)
    strangers = [first, other, near(first, 4, 0.1), near(other, 5, 0.1)]
    Adaptive().merge(SCHEMA, local, 1, [(1, near(local, 6)), *((1, model) for model in strangers)])
    assert matched == [first, other]


def test_newcomer_adopts_the_swarms_model_at_once() -> None:
    """A newcomer's model has another initialization and almost no weight, so it is discarded."""
    local, other = (state_of(made(mlp(50, 40, 30, 5), seed)) for seed in (1, 2))
    swarm = [(100.0, near(other, seed)) for seed in (3, 4, 5)]
    assert agreement(SCHEMA, local, other) < 0.2
    merged = Adaptive(aligning=False).merge(SCHEMA, local, 1.0, swarm)
    assert agreement(SCHEMA, merged, other) > 0.99
