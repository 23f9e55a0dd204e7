"""Configs convert floats to integers once, and reject invalid values before training."""

from __future__ import annotations

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.protocols.spsa.codes import CODES
from p2pnode.protocols.spsa.config import _HEIGHTS, FLOOR, HORIZON_MAX, LEVEL_BITS, ScalarsConfig

PLAIN = ScalarsConfig(lr=1e-3, epsilon=1e-3, scale=10.0)
SCHEDULED = {
    name: ScalarsConfig(lr=1e-3, epsilon=1e-3, scale=10.0, schedule=name, horizon=1000)
    for name in ("linear", "cosine")
}
LARGEST = b"\x7f"


def made(**changes: Any) -> ScalarsConfig:
    return ScalarsConfig(**{"lr": 1e-3, "epsilon": 1e-3, "scale": 10.0} | changes)


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        (
            {"lr": 1e-10, "scale": 0.1},
            "less than half of the sum's unit of 2\\^-24; raise lr, scale or shift",
        ),
        ({"lr": 100.0}, "overflows"),
        ({"epsilon": 1e-9}, "raise epsilon or shift"),
        ({"epsilon": 1e6}, "lower epsilon or shift"),
        ({"lr": 0.0}, "lr is 0.0"),
        ({"lr": math.nan}, "lr is nan"),
        ({"scale": math.inf}, "scale is inf"),
        ({"epsilon": "small"}, "epsilon is 'small'"),
        ({"lr": True}, "lr is True"),
        ({"shift": 31}, "shift is 31; expected an integer from 0 to 30"),
        ({"shift": 8.0}, "shift is 8.0"),
        ({"horizon": -1}, "horizon is -1"),
        ({"code": "morse"}, "unknown code 'morse'"),
        ({"schedule": "zigzag"}, "unknown schedule 'zigzag'"),
        ({"schedule": "cosine"}, "needs a horizon"),
    ],
)
def test_rejects_invalid_configs(changes: dict[str, Any], sentence: str) -> None:
    with pytest.raises(ValueError, match=sentence) as caught:
        made(**changes)
    assert str(caught.value).endswith(".")


def test_equivalent_configs_have_the_same_digest() -> None:
    # Below the resolution of the integers.
    assert made(lr=0.001).digest == made(lr=0.001 * (1 + 1e-9)).digest
    assert made(horizon=5).digest == PLAIN.digest  # a constant schedule has no horizon
    others = [
        made(lr=2e-3),
        made(epsilon=2e-3),
        made(scale=20.0),
        made(scale=20.0, lr=5e-4),
        made(code="sign"),
        made(shift=23),
        *SCHEDULED.values(),
        made(schedule="cosine", horizon=1001),
    ]
    assert len({config.digest for config in [PLAIN, *others]}) == len(others) + 1


def test_integers_match_golden_values() -> None:
    """A swarm may run for years, across many versions of this program."""
    assert PLAIN.digest.hex()[:16] == "00ef7d2d35a99576"
    assert [PLAIN.amount, PLAIN.peak, int(PLAIN.weights(0, LARGEST)[0])] == [
        16777,
        42949673,
        -167772,
    ]
    found = {
        name: [int(w) for w in config.weights(0, LARGEST * 1201)[::300]]
        for name, config in SCHEDULED.items()
    }
    assert found == {
        "linear": [-167772, -122476, -77176, -31877, -16776],
        "cosine": [-167772, -136650, -68943, -20472, -16776],
    }


@given(
    st.sampled_from(sorted(CODES)),
    st.floats(1e-5, 1e-1),
    st.floats(0.1, 100),
    st.floats(-200, 200),
    st.integers(0, 1 << 50),
)
def test_entry_weight_equals_an_sgd_step(
    code: str, lr: float, scale: float, gradient: float, step: int
) -> None:
    config = ScalarsConfig(lr=lr, epsilon=1e-3, scale=scale, code=code)
    entry = config.encode(gradient)
    meant = -lr * scale * int(config.rule.integers(entry)[0]) / 2**23
    assert int(config.weights(step, entry)[0]) * 2.0**-config.shift == pytest.approx(
        meant, rel=1e-2, abs=2.0**-config.shift
    )
    assert -(1 << 31) < int(config.weights(step, entry)[0]) < 1 << 31


@given(
    st.sampled_from(["linear", "cosine"]),
    st.integers(1, HORIZON_MAX),
    st.integers(0, HORIZON_MAX),
    st.integers(1, 20),
)
def test_schedules_fall_from_one_to_the_floor(
    name: str, horizon: int, first: int, count: int
) -> None:
    config = made(schedule=name, horizon=horizon)
    weights = [-int(w) for w in config.weights(first, LARGEST * count)]
    assert weights == sorted(weights, reverse=True)
    along = [min((first + i) / horizon, 1) for i in range(count)]
    shares = [1 - x if name == "linear" else (1 + math.cos(math.pi * x)) / 2 for x in along]
    low = FLOOR / (1 << LEVEL_BITS)
    peak = -int(PLAIN.weights(0, LARGEST)[0])
    assert weights == pytest.approx(
        [peak * (low + (1 - low) * share) for share in shares], rel=1e-3
    )
    assert [int(config.weights(first + i, LARGEST)[0]) for i in range(count)] == [
        -w for w in weights
    ]  # Individual and batched results are equal.


def test_steps_after_the_horizon_use_the_floor() -> None:
    for config in SCHEDULED.values():
        assert (
            int(config.weights((1 << 64) - 1, LARGEST)[0])
            == int(config.weights(1000, LARGEST)[0])
            == -16776
        )


def test_the_largest_config_does_not_overflow() -> None:
    config = ScalarsConfig(
        lr=127.99, epsilon=100.0, scale=1.0, schedule="cosine", horizon=HORIZON_MAX
    )
    weights = [int(w) for w in config.weights(0, b"\x7f\xff\x7f")]
    assert weights == pytest.approx([-127.99 * 2**24, 127.99 * 2**24, -127.99 * 2**24], rel=1e-6)
    small = ScalarsConfig(lr=127.99, epsilon=100.0, scale=1.0, schedule="linear", horizon=1)
    assert small.weights(0, LARGEST * 3).tolist() == pytest.approx(
        [-127.99 * 2**24, *2 * [-12.799 * 2**24]], rel=1e-4
    )


def test_cosine_table_has_no_rounding_ties() -> None:
    assert abs(_HEIGHTS % 1 - 0.5).min() > 1e-3
