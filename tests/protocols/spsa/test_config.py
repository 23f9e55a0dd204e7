"""Configs convert floats to integers once, and reject invalid values before training."""

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.protocols.spsa.codes import CODES
from p2pnode.protocols.spsa.config import ScalarsConfig

PLAIN = ScalarsConfig(lr=1e-3, epsilon=1e-3, scale=10.0)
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
        ({"code": "sign", "horizon": 5}, "set horizon to 0"),
    ],
)
def test_rejects_invalid_configs(changes: dict[str, Any], sentence: str) -> None:
    with pytest.raises(ValueError, match=sentence) as caught:
        made(**changes)
    assert str(caught.value).endswith(".")


def test_equivalent_configs_have_the_same_digest() -> None:
    # Below the resolution of the integers.
    assert made(lr=0.001).digest == made(lr=0.001 * (1 + 1e-9)).digest
    others = [
        made(lr=2e-3),
        made(epsilon=2e-3),
        made(scale=20.0),
        made(scale=20.0, lr=5e-4),
        made(code="sign"),
        made(shift=23),
        made(horizon=1000),
    ]
    assert len({config.digest for config in [PLAIN, *others]}) == len(others) + 1


def test_integers_match_golden_values() -> None:
    """A swarm may run for years, across many versions of this program."""
    assert PLAIN.digest.hex()[:16] == "00ef7d2d35a99576"
    assert [PLAIN.amount, PLAIN.peak, int(PLAIN.weights(LARGEST)[0])] == [
        16777,
        42949673,
        -167772,
    ]


@given(
    st.sampled_from(sorted(CODES)),
    st.floats(1e-5, 1e-1),
    st.floats(0.1, 100),
    st.floats(-200, 200),
)
def test_entry_weight_equals_an_sgd_step(
    code: str, lr: float, scale: float, gradient: float
) -> None:
    config = ScalarsConfig(lr=lr, epsilon=1e-3, scale=scale, code=code)
    entry = config.encode(gradient)
    meant = -lr * scale * int(config.rule.integers(entry)[0]) / 2**23
    assert int(config.weights(entry)[0]) * 2.0**-config.shift == pytest.approx(
        meant, rel=1e-2, abs=2.0**-config.shift
    )
    assert -(1 << 31) < int(config.weights(entry)[0]) < 1 << 31


@pytest.mark.parametrize(("age", "share"), [(0, 1), (300, 1 / 2), (9900, 1 / 10), (10**30, 1 / 32)])
@pytest.mark.parametrize("gradient", [-2.0, 1e9])
def test_the_rate_decays_after_clipping(age: int, share: float, gradient: float) -> None:
    config = made(horizon=100)
    [weight] = config.weights(config.encode(gradient, age))
    assert weight / PLAIN.weights(PLAIN.encode(gradient, age))[0] == pytest.approx(share, rel=0.09)


def test_the_largest_config_does_not_overflow() -> None:
    weights = ScalarsConfig(lr=127.99, epsilon=100.0, scale=1.0).weights(b"\x7f\xff").tolist()
    assert weights == pytest.approx([-127.99 * 2**24, 127.99 * 2**24], rel=1e-6)
