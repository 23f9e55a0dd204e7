"""A line to a peer, played as a queue that so many bytes leave in a second: what is sent keeps to
what it carries.
"""

from __future__ import annotations

import pytest

from p2pnode.protocols.ledger.peer_state import (
    LOST_S,
    QUEUE_S,
    ROUND_TRIP_S_MAX,
    WINDOW_FIRST,
    CongestionWindow,
)

RUN = 600  # bytes


def carried(
    line: CongestionWindow, bytes_per_s: float, trip_s: float, seconds: float
) -> tuple[float, float]:
    """Send all that may be sent for so long.

    The bytes a second, and the longest queue in seconds, of the last half.
    """
    now = 0.0
    free = 0.0
    sent = 0
    longest_s = 0.0
    pongs: list[tuple[float, int]] = []
    line.tick(float("inf"))  # nothing of an earlier time is waited for
    while now < seconds:
        while pongs and pongs[0][0] <= now:
            line.on_pong(pongs.pop(0)[1], now)
        while line.fitting([RUN]):
            free = max(free, now) + RUN / bytes_per_s
            if now > seconds / 2:
                sent = sent + RUN
                longest_s = max(longest_s, free - now)
            line.sent(RUN)
        if (token := line.ping(now)) is not None:
            pongs.append((free + trip_s, token))
        now += 0.01
    return sent / (seconds / 2), longest_s


@pytest.mark.parametrize(
    ("bytes_per_s", "trip_s"), [(1_000, 1.6), (8_000, 1.6), (8_000, 0.05), (1_000_000, 0.2)]
)
def test_a_line_is_used_and_no_long_queue_grows(bytes_per_s: float, trip_s: float) -> None:
    used, queue_s = carried(CongestionWindow(), bytes_per_s, trip_s, 60)
    assert used > 0.4 * bytes_per_s
    assert queue_s < 3


def test_a_line_that_gets_better_or_slower_is_found_out() -> None:
    line = CongestionWindow()
    carried(line, 8_000, 0.2, 30)
    used, _ = carried(line, 100_000, 0.2, 30)
    assert used > 50_000
    _, queue_s = carried(line, 8_000, 0.2, 120)
    assert queue_s < 3


def test_what_is_never_answered_holds_a_line_up_for_a_while_only() -> None:
    line = CongestionWindow()
    assert line.fitting([RUN] * 100) == WINDOW_FIRST // RUN
    line.sent(WINDOW_FIRST)
    assert line.ping(0.0) is not None
    assert not line.fitting([RUN])
    line.tick(LOST_S - 0.1)
    assert not line.fitting([RUN])
    line.tick(line.lost_at)
    assert line.fitting([RUN])


def test_a_pong_that_comes_after_it_counted_as_lost_tells_of_the_queue_it_stood_in() -> None:
    line = CongestionWindow()
    line.sent(WINDOW_FIRST)
    token = line.ping(0.0)
    assert token is not None
    assert not line.is_late(1.0)
    assert line.is_late(ROUND_TRIP_S_MAX + QUEUE_S + 0.1)
    line.tick(LOST_S)
    assert not line.queued
    line.on_pong(token, 3 * LOST_S)
    assert line.queued
    assert line.window <= WINDOW_FIRST // 2


def test_a_run_that_is_larger_than_the_window_goes_alone() -> None:
    line = CongestionWindow()
    assert line.fitting([100 * WINDOW_FIRST, RUN]) == 1
    line.sent(100 * WINDOW_FIRST)
    assert not line.fitting([RUN])


def test_one_large_run_that_took_long_tells_what_a_line_carries() -> None:
    line = CongestionWindow()
    line.sent(32_000)
    token = line.ping(0.0)
    assert token is not None
    line.on_pong(token, 32.0)
    assert line.bytes_per_s == pytest.approx(1000, rel=0.1)
