"""Models with a high loss on local data get less weight, but never permanently."""

import math

import pytest

from p2pnode.protocols.merging.distance_weighting import HISTORY_LENGTH, MIN_WEIGHT_FACTOR
from p2pnode.protocols.merging.loss_weighting import LOSS_TOLERANCE, LossWeighting

UNTRAINED = 2.3


def test_evaluates_only_when_a_merge_undoes_progress() -> None:
    losses = LossWeighting(UNTRAINED)
    assert not losses.should_evaluate(0.2, 0.01)
    assert losses.should_evaluate(0.3, 0.01)
    assert losses.should_evaluate(math.nan, 0.01)
    assert not losses.should_evaluate(2.9, 2.9), (
        "a node that has learned nothing has nothing to lose"
    )
    assert not LossWeighting(math.nan).should_evaluate(5.0, 0.01), (
        "without an initial loss, progress is unknown"
    )


def test_untrained_model_keeps_its_weight_and_poisoned_model_loses_it() -> None:
    found = LossWeighting(UNTRAINED).weight_factors(
        [0.0, UNTRAINED, 10 * UNTRAINED, math.nan, math.inf]
    )
    assert found == pytest.approx([1, 1, 0.01, MIN_WEIGHT_FACTOR, MIN_WEIGHT_FACTOR])


def test_evaluates_until_the_history_has_only_good_models() -> None:
    losses = LossWeighting(UNTRAINED)
    losses.weight_factors([0.1, 12.0])
    for _ in range(HISTORY_LENGTH):
        assert losses.should_evaluate(0.01, 0.01)
        losses.weight_factors([0.1])
    assert not losses.should_evaluate(0.01, 0.01)


def test_tolerates_higher_loss_while_no_model_is_good() -> None:
    assert LossWeighting(UNTRAINED).weight_factors([1.0, UNTRAINED + LOSS_TOLERANCE]) == [1, 1]
    assert LossWeighting(UNTRAINED).weight_factors([0.1, UNTRAINED + LOSS_TOLERANCE])[1] < 0.5


def test_models_regain_full_weight_if_all_look_bad() -> None:
    """If only this node has a class, all other models do badly on its data."""
    losses = LossWeighting(UNTRAINED)
    losses.weight_factors([0.1])
    found = [losses.weight_factors([12.0, 8.0]) for _ in range(HISTORY_LENGTH)]
    assert 0 < found[0][0] < found[0][1] < 0.2
    assert found[-1] == [1, 1]


def test_losses_may_be_negative() -> None:
    losses = LossWeighting(-1.0)
    assert losses.should_evaluate(-20.0, -100.0)
    assert not losses.should_evaluate(-95.0, -100.0)
    assert losses.weight_factors([-50.0, -1.0, 0.0]) == pytest.approx([1, 1, 0.25])
