"""`seconds` compares a pair with the time that one machine needs for the same loss."""

import pytest

from benchmarks.seconds import speed_up


def test_speed_up_interpolates_the_logarithm_and_counts_the_slower_member() -> None:
    alone = [{"loss": 3.0, "seconds": 10.0}, {"loss": 2.0, "seconds": 160.0}]
    pair = [{"loss": 2.7, "seconds": 5.0}, {"loss": 2.8, "seconds": 16.0}]
    assert speed_up(alone, pair, "seconds") == pytest.approx(20 / 16)
