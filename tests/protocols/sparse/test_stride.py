"""The stride rule compares rounds of different lengths."""

from __future__ import annotations

import pytest

from p2pnode.protocols.sparse.stride import FIRST_ROUNDS, StrideLimit


@pytest.mark.parametrize(("distance", "is_allowed"), [(0.5, True), (5.0, False)])
def test_one_step_may_go_as_far_as_a_long_round(distance: float, is_allowed: bool) -> None:
    limit = StrideLimit()
    for _ in range(FIRST_ROUNDS):
        limit.record_accepted(limit.stride_of(1.0, 100), 100)
    assert limit.allows(limit.stride_of(distance, 1), [limit.stated]) == is_allowed
