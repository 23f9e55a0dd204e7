"""The timeout for a silent source adapts to the speed of its link. All times are virtual."""

from collections import deque
from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.transfer.link_speed import CHUNK_GAP_S_MIN, LinkSpeed
from p2pnode.protocols.transfer.transfers import PENALTY_STALLED
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest, chunk_count
from p2pnode.protocols.wire.messages import Gone, Have, Ping, Want
from tests.support.core import Bench, bench_with, digest_of, offer_of
from tests.support.transfers import pass_time

SLOW_CHUNK_S = CHUNK_BYTES / (64_000 / 8)  # 32.8 s at 64 kbit/s
DELAY_S = 0.8
CHUNKS = 20
SIZE = CHUNKS * CHUNK_BYTES - 1000


def leave_model_with(bench: Bench, source: int, author: int, size: int) -> None:
    """Start a fetch from `author`, who then disconnects and leaves `source` to deliver it."""
    bench.open(author)
    bench.say(author, offer_of(author, 1, size=size))
    bench.say(source, Have(digest_of((author, 1), size)))
    bench.down(author)


class Slow:
    """Sources whose chunks share one slow link, each sent in turn after a round-trip delay."""

    def __init__(
        self, bench: Bench, names: dict[Digest, object], chunk_s: float, *sources: int
    ) -> None:
        self.bench = bench
        self.names = names
        self.chunk_s = chunk_s
        self.sources = sources
        self.queue: deque[tuple[float, int, Digest, int]] = deque()
        self.read = 0

    def take_wants(self) -> None:
        effects = self.bench.all[self.read :]
        self.read = len(self.bench.all)
        for number in self.sources:
            for want in [m for m in self.bench.said(number, effects) if isinstance(m, Want)]:
                for index in range(want.first, want.first + want.count):
                    self.queue.append((self.bench.now + 2 * DELAY_S, number, want.digest, index))

    def run(self, seconds: float) -> None:
        """Deliver chunks for the given time."""
        bench = self.bench
        end = self.bench.now + seconds
        self.take_wants()
        while self.queue and bench.now < end:
            asked, number, digest, index = self.queue.popleft()
            pass_time(bench, max(0.0, asked - bench.now) + self.chunk_s, 1, 2)
            bench.chunk(number, self.names[digest], index, SIZE)
            self.take_wants()


@pytest.mark.long
def test_slow_link_completes_a_model_that_fixed_timeouts_would_drop() -> None:
    """One model takes 656 s at 64 kbit/s, which is longer than an offer's lifetime.

    With three other fetches, each waits minutes for a chunk.
    """
    bench = bench_with(1, size=SIZE)
    names: dict[Digest, object] = {digest_of((n, 1), SIZE): (n, 1) for n in (1, 2, 8, 9)}
    bench.say(1, offer_of(1, 1, size=SIZE))
    for author in (2, 8, 9):
        leave_model_with(bench, 1, author, SIZE)
    assert bench.status.fetches == 4
    line = Slow(bench, names, SLOW_CHUNK_S, 1)
    line.run(1e5)
    seen = bench.status
    assert bench.gossip.models_ready == 4
    assert bench.now > 4 * LAPTOP.offer_age_s_max
    assert bench.score(1) == 0
    assert seen.chunks_late == seen.chunks_asked_again == 0, "no byte is sent twice"
    assert len(Bench.of(fx.Merge, bench.train("mine", SIZE))) == 1


def fast(*others: int) -> Bench:
    """Return a core that received ten chunks from node 1, 10 ms apart, and then nothing."""
    bench = bench_with(1, *others, size=SIZE)
    bench.say(1, offer_of(1, 1, size=SIZE))
    for index in range(10):
        bench.now += 0.01
        bench.chunk(1, (1, 1), index, SIZE)
    return bench


def alive(bench: Bench, seconds: float, *numbers: int) -> list[fx.Effect]:
    """Advance time while these peers answer pings but deliver no chunks."""
    effects = []
    end = bench.now + seconds
    while bench.now < end:
        effects += bench.wait(min(1.0, end - bench.now))
        for number in numbers:
            effects += bench.say(number, Ping(1))
    return effects


def test_dead_source_on_a_fast_link_is_replaced_within_seconds() -> None:
    bench = fast(2)
    alive(bench, 2 * CHUNK_GAP_S_MIN + 1, 1, 2)
    assert [(w.first, w.count) for w in bench.sent(Want, 1, bench.all)][-1] == (
        10,
        1,
    ), "the request is repeated once"
    seen = bench.status
    assert (seen.fetches, seen.parked) == (0, 1), "the slot is free again"
    assert bench.score(1) == 0, "a few seconds of silence are not penalized"
    bench.say(2, Have(digest_of((1, 1), SIZE)))
    assert [(w.first, w.count) for w in bench.sent(Want, 2)] == [(10, 10)]
    alive(bench, LAPTOP.chunk_gap_s_max, 1, 2)
    assert bench.score(1) == pytest.approx(PENALTY_STALLED, rel=0.1), (
        "a minute of silence is penalized"
    )


def test_busy_source_resumes_without_a_penalty() -> None:
    bench = fast()
    alive(bench, CHUNK_GAP_S_MIN + 5, 1)
    assert bench.status.parked == 1
    for index in range(10, CHUNKS):
        bench.chunk(1, (1, 1), index, SIZE)
        if bench.gossip.models_ready:
            break
    assert bench.gossip.models_ready == 1
    alive(bench, 2 * LAPTOP.chunk_gap_s_max, 1)
    assert bench.score(1) == 0
    assert bench.status.chunks_late == 0


@pytest.mark.parametrize("size", [2000, SIZE])
def test_lost_request_is_repeated(size: int) -> None:
    """The source may have dropped it under load. Small models have shorter timeouts."""
    bench = bench_with(1, size=size)
    first = bench.say(1, offer_of(1, 1, size=size))
    assert [m.first for m in bench.sent(Want, 1, first)] == [0]
    later = alive(bench, CHUNK_GAP_S_MIN + 2 if size == 2000 else LAPTOP.chunk_gap_s_max + 1, 1)
    assert [(m.first, m.count) for m in bench.sent(Want, 1, later)] == [(0, 1)], (
        "a single small request is sent"
    )
    for index in range(chunk_count(size)):
        bench.chunk(1, (1, 1), index, size)
    seen = bench.status
    assert (bench.gossip.models_ready, seen.chunks_late, bench.score(1)) == (1, 0, 0)


def test_late_gone_is_not_a_stall() -> None:
    """The source's link was delayed, and it has published newer models meanwhile."""
    bench = bench_with(1)
    bench.say(1, offer_of(1, 1))
    alive(bench, 3 * CHUNK_GAP_S_MIN, 1)
    assert bench.status.fetches == 0
    bench.say(1, Gone(digest_of((1, 1))))
    alive(bench, LAPTOP.chunk_gap_s_max, 1)
    assert bench.score(1) == 0


@pytest.mark.parametrize("asleep_s", [300.0, 8 * 3600.0])
def test_suspended_time_does_not_time_out_sources(asleep_s: float) -> None:
    """After a suspend, the timer fires before the data waiting in the socket is read."""
    bench = fast(2)
    bench.say(2, Have(digest_of((1, 1), SIZE)))
    bench.tick(asleep_s)
    assert bench.status.fetches == 1
    for index in range(10, CHUNKS):
        bench.chunk(1, (1, 1), index, SIZE)
    assert bench.gossip.models_ready == 1
    assert bench.score(1) == bench.score(2) == 0


@pytest.mark.long
def test_trickling_source_eventually_yields_its_slot() -> None:
    bench = bench_with(1, 2, size=SIZE, limits=replace(LAPTOP, fetches_max=1))
    bench.say(1, offer_of(1, 1, size=SIZE))
    drip = Slow(bench, {digest_of((1, 1), SIZE): (1, 1)}, 50.0, 1)
    drip.run(LAPTOP.offer_age_s_max - 200)
    bench.say(2, offer_of(2, 1, size=SIZE))
    assert not bench.sent(Want, 2)
    drip.run(150.0)
    assert not bench.sent(Want, 2, bench.all), "the fetch progresses and has time left"
    bench.tick()
    seen = bench.status
    drip.run(50.0)
    assert [m.digest for m in bench.sent(Want, 2, bench.all)] == [digest_of((2, 1), SIZE)]
    parked = [f for f in bench.status.fetching if f.parked]
    assert parked[0].chunks >= seen.fetching[0].chunks, "received chunks are kept"
    for index in range(CHUNKS):
        bench.chunk(2, (2, 1), index, SIZE)
    drip.chunk_s = 0.1
    drip.run(100.0)
    assert bench.gossip.models_ready == 2, "the fetch resumes when there is room"


def test_single_source_cannot_occupy_all_slots() -> None:
    bench = bench_with(1, 2)
    for author in range(10, 10 + LAPTOP.fetches_max):
        leave_model_with(bench, 1, author, 1000)
    assert bench.status.fetches == LAPTOP.fetches_max
    bench.say(2, offer_of(2, 1))
    assert [m.digest for m in bench.sent(Want, 2)] == [digest_of((2, 1))]
    bench.chunk(2, (2, 1))
    seen = bench.status
    assert (bench.gossip.models_ready, seen.fetches, seen.parked) == (
        1,
        LAPTOP.fetches_max - 1,
        1,
    ), "the fetch that yielded its slot resumes"


def test_trickling_source_does_not_block_the_returning_author() -> None:
    bench = bench_with(1, size=SIZE)
    leave_model_with(bench, 1, 2, SIZE)
    bench.befriend(2)
    bench.say(2, offer_of(2, 2, size=SIZE))
    assert [m.digest for m in bench.sent(Want, 2)] == [digest_of((2, 1), SIZE)], (
        "the author may still have the model"
    )
    bench.say(2, Gone(digest_of((2, 1), SIZE)))
    early = alive(bench, LAPTOP.chunk_gap_s_max - 10, 1, 2)
    assert not bench.sent(Want, 2, early), "the fetch progresses and may finish soon"
    bench.chunk(1, (2, 1), 0, SIZE)
    later = alive(bench, 15, 1, 2)
    assert [m.digest for m in bench.sent(Want, 2, later)] == [digest_of((2, 2), SIZE)], (
        "the author's newer model is fetched instead"
    )


def test_timeout_follows_link_speed_within_bounds() -> None:
    speed = LinkSpeed(0.0)
    assert speed.timeout_s(LAPTOP) == LAPTOP.chunk_gap_s_max, "nothing is known yet"
    assert speed.timeout_s(LAPTOP, 1000) == pytest.approx(CHUNK_GAP_S_MIN, abs=0.3), (
        "only the small size is known"
    )
    speed.on_chunk(0.1)
    assert speed.timeout_s(LAPTOP) == CHUNK_GAP_S_MIN
    speed.on_chunk(3.1)
    assert speed.timeout_s(LAPTOP) == pytest.approx(4 * 3.0), (
        "the source has been silent this long before"
    )
    speed.round_trip_s = 10.0
    assert speed.timeout_s(LAPTOP) > 40.0
    for chunk in range(200):
        speed.on_chunk(100.0 + chunk)
    speed.round_trip_s = 0.0
    assert speed.timeout_s(LAPTOP) < LAPTOP.chunk_gap_s_max
    for chunk in range(50):
        speed.on_chunk(1000.0 + 100 * chunk)
    assert speed.timeout_s(LAPTOP) == pytest.approx(400.0, rel=0.01)
