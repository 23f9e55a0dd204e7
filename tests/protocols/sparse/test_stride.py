"""The stride rule compares rounds of different lengths."""

import pytest

from p2pnode.protocols.sparse.stride import FIRST_ROUNDS, StrideLimit


@pytest.mark.parametrize(("distance", "is_allowed"), [(0.5, True), (5.0, False)])
def test_one_step_may_go_as_far_as_a_long_round(distance: float, is_allowed: bool) -> None:
    limit = StrideLimit()
    for _ in range(FIRST_ROUNDS):
        limit.record_accepted(limit.stride_of(1.0, 100), 100)
    assert limit.allows(limit.stride_of(distance, 1), [limit.stated]) == is_allowed


def trained() -> StrideLimit:
    limit = StrideLimit()
    limit.follow_warm_up(0.1)
    for _ in range(FIRST_ROUNDS):
        limit.record_accepted(1.0, 10)
    return limit


@pytest.mark.parametrize("peers", [[1.0], []], ids=["with peers", "before they are back"])
def test_a_restart_accepts_no_longer_strides(peers: list[float]) -> None:
    limit = StrideLimit()
    limit.load_state_dict(trained().state_dict())
    limit.follow_warm_up(0.1)
    for _ in range(3):
        assert not limit.allows(30.0, peers)
        limit.record_dropped(30.0, 10)
    assert limit.allows(2.0, peers)
    limit.accept()
    assert limit.allows(30.0, peers)


def test_losing_all_peers_ends_no_series_of_drops() -> None:
    limit = trained()
    limit.record_dropped(30.0, 10)
    assert not limit.allows(30.0, [])
    assert trained().allows(30.0, [])


def test_a_long_round_after_a_restart_does_not_end_a_series_of_drops() -> None:
    limit = StrideLimit()
    for _ in range(20):
        limit.record_accepted(limit.stride_of(1.0, 10), 10)
    peers = [limit.stated]
    limit.record_dropped(limit.stride_of(20.0, 10), 10)
    restarted = StrideLimit()
    restarted.load_state_dict(limit.state_dict())
    assert not restarted.allows(restarted.stride_of(20.0, 1000), peers)
    assert restarted.allows(restarted.stride_of(1.0, 10), peers)
