"""The validation check, retries after a refused merge, and distance weighting."""

import math
from typing import Any

import pytest
import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import schema_of, state_of
from p2pnode.protocols.merging.distance_weighting import (
    DISTANCE_TOLERANCE,
    HISTORY_LENGTH,
    MIN_WEIGHT_FACTOR,
    DistanceWeighting,
)
from p2pnode.protocols.merging.mean import Mean
from p2pnode.protocols.merging.validation import RETRIES_MAX, ValidationCheck, merge_with_retries
from tests.support.networks import made, mlp

UNTRAINED = 2.3
TOLERANCE = 1.5
State = dict[str, Tensor]

SCHEMA = schema_of(mlp(6, 5, 4, 2).double())
LOCAL = state_of(made(mlp(6, 5, 4, 2), 1))


def shifted(by: float) -> State:
    """Return the local model, shifted by a distance."""
    return {name: value + by for name, value in LOCAL.items()}


def merge(models: list[tuple[float, State]], **checks: Any) -> Any:
    return merge_with_retries(Mean(), SCHEMA, LOCAL, 1.0, models, DistanceWeighting(), **checks)


def after(*losses: float) -> ValidationCheck:
    """A check that has seen merges of these losses, each after local steps on the same data."""
    check = ValidationCheck(UNTRAINED, TOLERANCE)
    for loss in losses:
        check.accepts(loss, 0.01)
    return check


def test_refuses_untrained_loss_once_merges_are_good() -> None:
    assert after().accepts(UNTRAINED, 0.01), "without a history, any merge is accepted"
    assert not after(*[0.4] * 12).accepts(UNTRAINED, 0.01)


def test_accepts_higher_loss_under_data_skew() -> None:
    """The losses come from honest merges at Dirichlet alpha 0.1 (digits, seed 1)."""
    check = after(2.4, 1.4, 0.9, 0.3, 1.1, 0.2, 0.55, 0.01)
    assert all(check.accepts(loss, 0.001) for loss in (1.1, 0.2, 0.8, 0.02, 1.0))


@pytest.mark.parametrize("loss", [UNTRAINED, 1.4 * UNTRAINED])
def test_refusals_are_not_permanent(loss: float) -> None:
    """If the swarm's model gets worse on local data, it is refused for a while, then accepted."""
    check = after(*[0.001] * 50)
    refused = next(count for count in range(100) if check.accepts(loss, 0.001))
    assert 2 <= refused <= 12


def test_refuses_non_finite_loss_and_tolerates_unknown_losses() -> None:
    for untrained in (UNTRAINED, math.nan, math.inf):
        check = ValidationCheck(untrained, TOLERANCE)
        assert not check.accepts(math.nan, 1.0)
        assert not check.accepts(math.inf, math.inf)
        assert check.accepts(1.0, 1.0)
    assert ValidationCheck(math.nan, TOLERANCE).accepts(5.0, math.nan)


def test_losses_may_be_negative() -> None:
    """A merge may lose half of the progress, whatever the sign of the loss."""
    check = ValidationCheck(5.0, TOLERANCE)
    for _ in range(50):
        check.accepts(-100.0, -100.0)
    assert check.limit(-100.0) == pytest.approx(-47.5, abs=0.1)


def test_retries_without_the_most_distant_model() -> None:
    tried: list[float] = []

    def keep(merged: State) -> bool:
        tried.append(float((merged["0.weight"] - LOCAL["0.weight"]).mean()))
        return tried[-1] < 0.8

    models = [(1.0, shifted(1.0)), (1.0, shifted(1.4)), (1.0, shifted(1.1))]
    result = merge(models, keep=keep)
    assert (result.kept, result.used, result.harmful, result.faults) == (True, (0, 2), (1,), {})
    assert tried == pytest.approx([3.5 / 4, 2.1 / 3])


def test_retries_are_limited_and_only_a_sole_input_is_blamed() -> None:
    tried: list[State] = []
    for count in (1, 2, 3, 6):
        tried.clear()
        result = merge(
            [(1.0, shifted(at + 1.0)) for at in range(count)],
            keep=lambda merged: bool(tried.append(merged)),
        )
        assert (result.kept, result.used) == (False, tuple(range(count)))
        assert result.harmful == ((0,) if count == 1 else ())
        assert len(tried) == min(count, RETRIES_MAX + 1)


def test_retries_with_evaluated_weight_factors() -> None:
    models = [(1.0, shifted(1.0)), (1.0, shifted(-2.0)), (1.0, shifted(9.0))]
    tried: list[float] = []

    def keep(merged: State) -> bool:
        tried.append(float((merged["0.weight"] - LOCAL["0.weight"]).mean()))
        return len(tried) == 2

    result = merge(models, keep=keep, evaluate=lambda found: [1.0, 0.5, 0.001][: len(found)])
    assert (result.kept, result.used, result.harmful) == (True, (0, 1), (2,))
    assert tried[1] == pytest.approx((1 - 0.5 * 2) / 2.5, abs=1e-6)


def test_keeps_nothing_if_all_models_are_harmful() -> None:
    result = merge([(1.0, shifted(1.0))], keep=lambda merged: False, evaluate=lambda found: [0.0])
    assert (result.kept, result.used, result.harmful) == (False, (0,), (0,))


def test_invalid_model_is_excluded_from_every_attempt() -> None:
    spoiled = LOCAL | {"0.bias": torch.full_like(LOCAL["0.bias"], math.nan)}
    models = [(1.0, shifted(1.0)), (1.0, spoiled), (1.0, shifted(0.8))]
    bound = LOCAL["0.bias"].max() + 0.5
    result = merge(models, keep=lambda merged: bool(merged["0.bias"].max() < bound))
    assert (result.kept, result.used, result.harmful) == (True, (2,), (0,))
    assert list(result.faults) == [1]
    nothing = merge([(1.0, spoiled)], keep=lambda merged: True)
    assert (nothing.kept, nothing.used, nothing.harmful) == (False, (), ())
    assert list(nothing.faults) == [0]


# --- distance weighting ---------------------------------------------------------------------------


def weight_factors(weighting: DistanceWeighting, *models: State) -> list[float]:
    """Return the factor applied to each model's weight."""
    return weighting.assess(SCHEMA, LOCAL, models)[1]


def apart(by: float, seed: int) -> State:
    """Return the local model plus independent noise of this norm in each tensor."""
    rng = torch.Generator().manual_seed(seed)
    noise = {
        name: torch.randn(value.shape, generator=rng, dtype=value.dtype)
        for name, value in LOCAL.items()
    }
    return {name: value + by * noise[name] / noise[name].norm() for name, value in LOCAL.items()}


def test_weight_falls_with_inverse_square_of_distance() -> None:
    weighting = DistanceWeighting()
    for seed in range(4):
        assert weight_factors(
            weighting, apart(0.1, seed), apart(0.1 * 0.99 * DISTANCE_TOLERANCE, seed + 10)
        ) == [1, 1]
    (found,) = weight_factors(weighting, apart(0.1 * 10 * DISTANCE_TOLERANCE, 99))
    assert found == pytest.approx(0.01, rel=0.1)
    assert weight_factors(weighting, apart(1e9, 99), LOCAL) == [MIN_WEIGHT_FACTOR, 1]


def test_repeated_distance_becomes_typical() -> None:
    weighting = DistanceWeighting()
    for seed in range(HISTORY_LENGTH):
        weight_factors(weighting, apart(0.01, seed))
    found = [weight_factors(weighting, apart(10.0, seed))[0] for seed in range(HISTORY_LENGTH)]
    assert found[0] < 0.01
    assert found[-1] == 1
    assert weight_factors(DistanceWeighting(), apart(10.0, 1)) == [1], (
        "without a history, any distance is accepted"
    )


def test_distant_models_keep_full_weight_only_if_they_agree() -> None:
    """Models from a rejoining partition agree with each other, but a lone attacker's does not."""
    weighting = DistanceWeighting()
    for seed in range(HISTORY_LENGTH):
        weight_factors(weighting, apart(0.01, seed))
    stranger = apart(30.0, 50)
    friend = apart(0.01, 3)
    fellow = {name: value + 0.001 for name, value in stranger.items()}
    assert weight_factors(weighting, stranger, fellow, friend) == [1, 1, 1]
    assert weight_factors(weighting, stranger, friend)[0] < 0.01
    large = [{name: 3 * value for name, value in apart(0.01, seed).items()} for seed in (4, 5)]
    assert max(weight_factors(weighting, *large, friend)[:2]) < 0.01, (
        "models that are merely too large do not agree"
    )


def test_invalid_model_is_left_to_the_merge_rule() -> None:
    weighting = DistanceWeighting()
    nan = LOCAL | {"0.weight": torch.full_like(LOCAL["0.weight"], math.nan)}
    assert weighting.assess(SCHEMA, LOCAL, [{}, nan, LOCAL | {"0.weight": torch.ones(1)}]) == (
        [math.inf] * 3,
        [1.0] * 3,
    )
    assert weight_factors(weighting, apart(1.0, 1), nan) == [1, 1]


@pytest.mark.parametrize(("loss", "is_taken"), [(5.0, True), (50.0, False), (math.nan, False)])
def test_a_last_model_is_refused_only_if_it_is_ruined(loss: float, is_taken: bool) -> None:
    check = ValidationCheck(untrained=2.3, tolerance=1.5)
    assert check.accepts_replacement(loss, current=0.1) is is_taken
