"""The arithmetic of rate limits and data caps, on a simulated clock."""

import heapq
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.config.rates import RATE_MIN, Rates, patience_s
from p2pnode.errors import ConfigError
from p2pnode.network.rate_limit import BURST_S, PIECE_S, RateLimiter, piece_bytes, window_bytes
from p2pnode.network.traffic import DataCap, Flow, TrafficCounter

WINDOW_S = 10.0
OVERHEAD_BYTES = 30  # Per piece on the wire: 12 bytes for Yamux, and 2 + 16 for Noise.


def crossings(
    limiter: RateLimiter,
    links: int,
    seconds: float,
    rng: random.Random,
    control: float = 0.0,
    stall: tuple[float, float] = (0.0, 0.0),
) -> list[tuple[float, int, int]]:
    """Simulate greedy links, and return (time, link, bytes) for everything that they send.

    Control frames appear as link -1, at `control` bytes per second. Nothing runs between the two
    times in `stall`.
    """
    piece = piece_bytes(limiter.rate, 65_000)
    waiting = [(0.0, link) for link in range(links)]
    if control:
        waiting.append((0.0, -1))
    made = []
    while waiting:
        now, link = heapq.heappop(waiting)
        if now > seconds:
            continue
        if link < 0:
            size = rng.randrange(40, 12_000)
            limiter.spend(size, now)
            made.append((now, link, size))
            heapq.heappush(waiting, (now + size / control, link))
            continue
        goes = now + limiter.book(piece + OVERHEAD_BYTES, now)
        goes = stall[1] if stall[0] <= goes < stall[1] else goes
        made.append((goes, link, piece + OVERHEAD_BYTES))
        heapq.heappush(waiting, (goes + rng.uniform(0, 0.002), link))  # timers are late
    return sorted(made)


def most_in_a_window(made: list[tuple[float, int, int]], since: float) -> int:
    best = total = first = 0
    made = [crossing for crossing in made if crossing[0] >= since]
    for now, _, size in made:
        total += size
        while made[first][0] <= now - WINDOW_S:
            total -= made[first][2]
            first += 1
        best = max(best, total)
    return best


@pytest.mark.parametrize("rate", [RATE_MIN, 20_000, 1_000_000, 50_000_000])
@pytest.mark.parametrize("links", [1, 4, 32])
def test_rate_holds_in_any_window_and_is_used(rate: int, links: int) -> None:
    made = crossings(RateLimiter(rate), links, 25.0, random.Random(1))
    assert most_in_a_window(made, 1.0) <= 1.03 * rate * WINDOW_S
    assert sum(size for now, _, size in made if now <= 20) >= 0.98 * rate * 20


@pytest.mark.parametrize("stall_s", [0.09, 0.3, 0.7, 5.0])
@pytest.mark.parametrize("links", [1, 4])
def test_stall_is_compensated_by_at_most_one_burst(links: int, stall_s: float) -> None:
    made = crossings(
        RateLimiter(200_000), links, 25.0, random.Random(1), stall=(7.0, 7.0 + stall_s)
    )
    sent = sum(size for now, _, size in made if now <= 20)
    whole = 200_000 * 20
    assert sent >= 0.98 * (whole - 200_000 * max(0.0, stall_s - BURST_S))
    assert sent <= 1.02 * (whole - 200_000 * max(0.0, stall_s - BURST_S - 2 * links * PIECE_S))
    assert most_in_a_window(made, 7.0) <= 1.05 * 200_000 * WINDOW_S


def test_control_frames_count_against_bulk() -> None:
    rate = 100_000
    made = crossings(RateLimiter(rate), 4, 40.0, random.Random(2), control=0.3 * rate)
    assert most_in_a_window(made, 1.0) <= 1.05 * rate * WINDOW_S
    control = sum(size for _, link, size in made if link < 0)
    assert control == pytest.approx(0.3 * rate * 40, rel=0.1)


def test_links_share_rate_evenly() -> None:
    made = crossings(RateLimiter(20_000), 4, 60.0, random.Random(3))
    shares = [sum(size for _, link, size in made if link == index) for index in range(4)]
    assert max(shares) - min(shares) <= 2 * (piece_bytes(20_000, 65_000) + OVERHEAD_BYTES)


def test_idle_time_saves_only_one_burst() -> None:
    limiter = RateLimiter(1_000_000)
    size = piece_bytes(1_000_000, 65_000)
    burst = 0
    while limiter.book(size, 3_600.0) == 0.0:
        burst += size
    assert burst <= (BURST_S + PIECE_S) * 1_000_000 + size


@given(
    st.lists(
        st.tuples(st.sampled_from(["book", "spend"]), st.integers(1, 10**6), st.floats(0, 3)),
        max_size=50,
    )
)
def test_refunded_bytes_do_not_count(steps: list[tuple[str, int, float]]) -> None:
    plain = RateLimiter(100_000)
    refunded = RateLimiter(100_000)
    now = 0.0
    for kind, size, pause in steps:
        now += pause
        for limiter in (plain, refunded):
            _ = limiter.book(size, now) if kind == "book" else limiter.spend(size, now)
        refunded.spend(777, now)
        refunded.refund(777)
    assert refunded.book(1, now) == pytest.approx(plain.book(1, now))


def test_data_cap_stops_bulk_then_everything() -> None:
    counter = TrafficCounter(Rates())
    assert not counter.sent(10**9, 0.0)
    assert not counter.set_data_cap(DataCap(10**9 + 100, 10**9 + 200))
    steps = [
        counter.sent(60, 0.0),
        counter.received(39, 0.0),
        counter.received(1, 0.0),
        counter.sent(99, 0.0),
        counter.sent(1, 0.0),
    ]
    assert steps == [False, False, True, False, True]
    assert counter.flow is Flow.NOTHING
    assert counter.set_data_cap(DataCap(2 * 10**9, 3 * 10**9))
    assert counter.flow is Flow.ALL


def test_too_low_rates_are_rejected() -> None:
    Rates(RATE_MIN, RATE_MIN)
    with pytest.raises(ConfigError, match=r"(?s)max_upload.*10 kB.*9.99 kB"):
        Rates(upload=9_990)
    with pytest.raises(ConfigError, match="max_download"):
        Rates(download=1)


def test_low_rates_shrink_pieces_and_extend_timeouts() -> None:
    assert (piece_bytes(0, 65_507), piece_bytes(20_000, 65_507), piece_bytes(10**9, 65_507)) == (
        65_507,
        1_000,
        65_507,
    )
    assert (window_bytes(0, 262_144), window_bytes(20_000, 262_144), window_bytes(1, 262_144)) == (
        262_144,
        2_000,
        1_000,
    )
    assert patience_s(0, 266_240) == 0
    assert patience_s(20_000, 266_240) == pytest.approx(106.5, abs=0.1)
    assert patience_s(1, 266_240) == patience_s(RATE_MIN, 266_240), (
        "claiming a tiny rate gains no extra time"
    )
