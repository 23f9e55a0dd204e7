"""The congestion window, on a simulated link with a fixed bandwidth and a queue."""

import pytest

from p2pnode.protocols.replication.congestion import (
    INITIAL_WINDOW,
    PONG_TIMEOUT_S,
    QUEUE_DELAY_S,
    ROUND_TRIP_S_MAX,
    CongestionWindow,
)

BATCH = 600  # bytes


def carried(
    window: CongestionWindow, bytes_per_s: float, trip_s: float, seconds: float
) -> tuple[float, float]:
    """Send as much as the window allows for the given time.

    Returns the bytes per second and the longest queue in seconds, over the second half.
    """
    now = 0.0
    free = 0.0
    sent = 0
    longest_s = 0.0
    pongs: list[tuple[float, int]] = []
    window.tick(float("inf"))  # Nothing from an earlier call is outstanding.
    while now < seconds:
        while pongs and pongs[0][0] <= now:
            window.on_pong(pongs.pop(0)[1], now)
        while window.count_sendable([BATCH]):
            free = max(free, now) + BATCH / bytes_per_s
            if now > seconds / 2:
                sent = sent + BATCH
                longest_s = max(longest_s, free - now)
            window.on_sent(BATCH)
        if (token := window.ping(now)) is not None:
            pongs.append((free + trip_s, token))
        now += 0.01
    return sent / (seconds / 2), longest_s


@pytest.mark.parametrize(
    ("bytes_per_s", "trip_s"), [(1_000, 1.6), (8_000, 1.6), (8_000, 0.05), (1_000_000, 0.2)]
)
def test_uses_the_bandwidth_without_a_long_queue(bytes_per_s: float, trip_s: float) -> None:
    used, queue_s = carried(CongestionWindow(), bytes_per_s, trip_s, 60)
    assert used > 0.4 * bytes_per_s
    assert queue_s < 3


def test_adapts_to_changing_bandwidth() -> None:
    window = CongestionWindow()
    carried(window, 8_000, 0.2, 30)
    used, _ = carried(window, 100_000, 0.2, 30)
    assert used > 50_000
    _, queue_s = carried(window, 8_000, 0.2, 120)
    assert queue_s < 3


def test_lost_pong_blocks_only_until_its_timeout() -> None:
    window = CongestionWindow()
    assert window.count_sendable([BATCH] * 100) == INITIAL_WINDOW // BATCH
    window.on_sent(INITIAL_WINDOW)
    assert window.ping(0.0) is not None
    assert not window.count_sendable([BATCH])
    window.tick(PONG_TIMEOUT_S - 0.1)
    assert not window.count_sendable([BATCH])
    window.tick(window.pong_deadline)
    assert window.count_sendable([BATCH])


def test_pong_after_timeout_still_shrinks_the_window() -> None:
    window = CongestionWindow()
    window.on_sent(INITIAL_WINDOW)
    token = window.ping(0.0)
    assert token is not None
    assert not window.is_late(1.0)
    assert window.is_late(ROUND_TRIP_S_MAX + QUEUE_DELAY_S + 0.1)
    window.tick(PONG_TIMEOUT_S)
    assert not window.has_seen_queue
    window.on_pong(token, 3 * PONG_TIMEOUT_S)
    assert window.has_seen_queue
    assert window.size <= INITIAL_WINDOW // 2


def test_oversized_batch_is_sent_alone() -> None:
    window = CongestionWindow()
    assert window.count_sendable([100 * INITIAL_WINDOW, BATCH]) == 1
    window.on_sent(100 * INITIAL_WINDOW)
    assert not window.count_sendable([BATCH])


def test_estimates_throughput_from_one_oversized_batch() -> None:
    window = CongestionWindow()
    window.on_sent(32_000)
    token = window.ping(0.0)
    assert token is not None
    window.on_pong(token, 32.0)
    assert window.bytes_per_s == pytest.approx(1000, rel=0.1)
