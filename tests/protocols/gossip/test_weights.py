"""Merge weights and the merged age follow model ages, and resist a single peer's false claim."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.protocols.gossip.weights import (
    CATCH_UP,
    CLAIMS_MAX,
    MUCH_OLDER,
    NEWCOMER_AGE,
    NEWCOMER_RATIO_MAX,
    ClaimedAges,
    merge_weights,
)
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP

RATIO = NEWCOMER_RATIO_MAX
SHARE = LAPTOP.own_share_min
ages = st.integers(0, 1 << 48)
LIE = 1 << 48


def share(own: int, *received: int, usual: int | None = None) -> float:
    """Return the local model's share in a merge.

    `usual` is the median age that peers claim. It defaults to the median of `received`.
    """
    median_age = claims_of(*received).median(own) if usual is None else usual
    local_weight, weights = merge_weights(own, received, median_age, own, own_share_min=SHARE)
    return local_weight / (local_weight + math.fsum(weights))


def claims_of(*ages: int) -> ClaimedAges:
    """Return the claims of peers whose models have these ages."""
    found = ClaimedAges()
    for number, age in enumerate(ages):
        found.record(PeerId(str(number).encode()), age)
    return found


def test_weight_follows_age_up_to_the_local_weight() -> None:
    found = merge_weights(1000, [1500, 500, 10, LIE], 1000, 1000, own_share_min=SHARE)
    assert found == (1, [1, 0.5, 0.01, 1])
    assert share(0, 0) == 0.5  # No model has been trained.


def test_returning_node_keeps_a_minimum_share() -> None:
    assert share(1000, 200) == pytest.approx(1 / 1.2), (
        "the share depends on the progress since then"
    )
    assert share(200, *[1000] * 4) == pytest.approx(SHARE)
    assert share(1000, *[1000] * 4) == pytest.approx(0.2)  # Equal ages need no minimum share.
    assert share(int(1000 / MUCH_OLDER), *[1000] * 4) == pytest.approx(0.2)


def test_newcomer_follows_the_majority_but_not_a_single_claim() -> None:
    newcomer = NEWCOMER_AGE - 1
    old = 100_000
    assert share(newcomer, *[old] * 4) == pytest.approx(1 / (1 + 4 * RATIO))
    assert share(newcomer, old) == share(newcomer, LIE) == 0.5
    assert share(newcomer, LIE, usual=old) == 0.5, "alone in a merge"
    _, weights = merge_weights(newcomer, [LIE, old, old], old, newcomer, own_share_min=SHARE)
    assert weights[0] == weights[1], "an attacker counts like any other peer"
    assert share(
        newcomer, LIE, LIE, usual=claims_of(LIE, LIE, 99, 99, 99).median(99)
    ) == pytest.approx(1 / 3)


def test_inflated_local_age_does_not_suppress_honest_models() -> None:
    """Four of five neighbors inflate the local age, but honest models don't count as staler."""
    found = merge_weights(LIE, [300, LIE, 30], LIE, 300, own_share_min=SHARE)
    assert found == (1, [1, 1, 0.1])
    _, [newcomer] = merge_weights(100_000, [10], 100_000, 20, own_share_min=SHARE)
    assert newcomer == 10 / NEWCOMER_AGE, "a fresh model does not spoil a newly adopted old model"


def test_merged_age_follows_the_median_claim() -> None:
    assert claims_of(900, 1010, 1100).merged_age(1000, [900, 1010, 1100], 20, 0) == 1020
    assert claims_of(1200, 1300, 1100).merged_age(1000, [1200, 1300], 20, 0) == 1100
    assert claims_of(5000, LIE, 5010).merged_age(20, [5000, LIE], 20, 0) == 5000, (
        "a new or returning node"
    )
    assert claims_of(1010).merged_age(1000, [1010], 20, 0) == 1010
    assert claims_of(LIE).merged_age(1000, [LIE], 20, 0) == 1000 + CATCH_UP * 20
    assert claims_of().merged_age(1000, [], 20, 0) == 1000


def test_minority_of_attackers_cannot_inflate_the_age() -> None:
    """Attackers can at most double the rate of aging, and so of learning-rate schedules."""
    ages = claims_of(LIE, LIE, 100, 100, 100)
    own = 100
    for _ in range(10):
        own = ages.merged_age(own + 10, [LIE, LIE], 10, 0)
    assert own == MUCH_OLDER * 100, "and no more than that, while others are younger"


def test_inflated_age_recovers_after_honest_claims() -> None:
    attackers = claims_of(LIE, LIE)
    all_ = claims_of(LIE, LIE, 100, 100, 100)
    deceived = attackers.merged_age(20, [LIE, LIE], 20, 20)
    assert deceived == LIE
    assert all_.merged_age(deceived + 20, [100], 20, 40) == MUCH_OLDER * 100
    assert all_.merged_age(5000, [100], 20, 4000) == 4000, "the node's local steps always count"


def test_only_the_latest_claims_of_recent_peers_count() -> None:
    ages = claims_of(*[5] * CLAIMS_MAX)
    for name in (b"%d", b"new %d"):
        for number in range(CLAIMS_MAX):
            ages.record(PeerId(name % number), 50 + len(name))
        assert ages.median(0) == 50 + len(name)
    for number in range(CLAIMS_MAX):
        ages.exclude(PeerId(b"new %d" % number))
    assert ages.median(0) == 0


@given(ages, st.lists(ages, min_size=1, max_size=8), ages, ages, st.none() | st.floats(0.01, 0.99))
def test_weights_are_usable_and_bounded(
    own: int, received: list[int], usual: int, done: int, fixed: float | None
) -> None:
    local_weight, weights = merge_weights(
        own, received, usual, done, own_share_min=SHARE, self_weight=fixed
    )
    assert all(math.isfinite(weight) and weight > 0 for weight in (local_weight, *weights))
    assert max(weights) <= (RATIO if usual > own < NEWCOMER_AGE else 1)
    if fixed is None:
        assert local_weight >= 1  # No claim reduces the local age.
