"""Interrupted transfers keep their chunks, resume from any source, and have bounded cost."""

import itertools
import math
import random
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.links import Link, new_link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.transfer.blob_refs import BlobRefs
from p2pnode.protocols.transfer.fetch import ENDGAME_S
from p2pnode.protocols.transfer.transfers import Transfers
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Tree, leaf
from p2pnode.protocols.wire.messages import Chunk, Gone, Have, SignedOffer, Want
from tests.support.core import Bench, bench_with, digest_of, identity, offer_of
from tests.support.transfers import BIG, CHUNKS, DIGEST, asked, chunk, fetching, pass_time, send

# --- parked ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["link", "gone", "wrong", "gap"])
def test_parked_fetch_resumes_from_a_new_source(how: str) -> None:
    bench = fetching(1)
    assert send(bench, 1, 0)
    match how:
        case "link":
            bench.down(1)
        case "gone":
            bench.say(1, Gone(DIGEST))
        case "wrong":
            bench.say(1, chunk(1, data=bytes(CHUNK_BYTES)))
        case _:
            pass_time(bench, LAPTOP.chunk_gap_s_max, 1)
    seen = bench.status
    assert (seen.fetches, seen.parked, bench.gossip.models_ready) == (0, 1, 0)
    assert [(fetch.chunks, fetch.sources, fetch.parked) for fetch in seen.fetching] == [
        (1, (), True)
    ]
    assert fx.Discard(DIGEST) not in bench.all
    bench.befriend(2)
    bench.say(2, Have(DIGEST))
    assert asked(bench, 2) == [1, 2, 3, 4], "not the first"
    for index in (1, 2, 3, 4, 5):
        assert send(bench, 2, index)
    assert bench.gossip.models_ready == 1


def test_single_chunk_model_is_refetched_instead_of_parked() -> None:
    bench = Bench()
    for fetched in range(2):
        bench.befriend(1)
        bench.offer(1, offer_of(1, 1, "small"))
        assert bench.status.fetches == 1
        if not fetched:
            bench.down(1)
            seen = bench.status
            assert (seen.fetches, seen.parked) == (0, 0)
    bench.chunk(1, "small")
    assert bench.gossip.models_ready == 1


@pytest.mark.parametrize("how", ["gone", "wrong"])
def test_fetch_without_chunks_is_not_parked(how: str) -> None:
    bench = fetching(1)
    bench.say(1, Gone(DIGEST) if how == "gone" else chunk(1, data=bytes(CHUNK_BYTES)))
    assert fx.Discard(DIGEST) in bench.last
    assert fx.ReportKind.TRANSFER_FAILED in [r.kind for r in Bench.of(fx.Report, bench.last)]
    seen = bench.core.status(0)
    assert (seen.fetches, seen.parked, bench.gossip.models_ready, seen.blobs_held) == (0, 0, 0, 1)


def test_reconnected_source_finishes_the_old_model_first() -> None:
    bench = fetching(1)
    assert send(bench, 1, 0)
    bench.down(1)
    bench.befriend(1)
    assert asked(bench, 1, bench.last) == [1], (
        "resumes without an offer, with a small window since the last link carried one chunk"
    )
    bench.say(1, offer_of(1, 2, "newer", size=BIG))
    assert not asked(bench, 1), "one model of an author at a time"
    asked_for = []
    for index in range(1, CHUNKS):
        assert send(bench, 1, index)
        asked_for.append(len(asked(bench, 1)))
    assert asked_for == [1, 2, 1, 0, 0]
    seen = bench.status
    assert (bench.gossip.models_ready, bench.gossip.offers_known, seen.parked) == (1, 1, 0)


def test_returning_source_without_the_model_supplies_its_newer_one() -> None:
    bench = fetching(1)
    assert send(bench, 1, 0)
    bench.down(1)
    bench.befriend(1)
    bench.say(1, offer_of(1, 2, "newer", size=BIG))
    bench.say(1, Gone(DIGEST))
    assert [m.digest for m in bench.sent(Want, 1)] == [digest_of("newer", BIG)]
    assert bench.status.parked == 1, "others may have it"
    bench.down(1)
    bench.befriend(1)
    assert not asked(bench, 1, bench.last), "the source has reported that the model is gone"
    bench.say(1, offer_of(1, 2, "newer", size=BIG))
    for index in range(CHUNKS):
        bench.chunk(1, "newer", index, BIG)
    assert fx.Discard(DIGEST) in bench.all, "the newer one is here"
    assert bench.status.parked == 0


def test_two_partial_models_of_one_author_finish_in_turn() -> None:
    bench = fetching(1)
    assert send(bench, 1, 0)
    bench.say(1, Gone(DIGEST))
    bench.say(1, offer_of(1, 2, "newer", size=BIG))
    bench.chunk(1, "newer", 0, BIG)
    bench.say(1, Gone(digest_of("newer", BIG)))
    assert bench.status.parked == 2
    bench.befriend(2, 3)
    bench.say(2, Have(DIGEST))
    bench.say(3, Have(digest_of("newer", BIG)))
    for index in range(1, CHUNKS):
        assert send(bench, 2, index)
    seen = bench.status
    assert (bench.gossip.models_ready, seen.fetches, seen.parked) == (1, 0, 1)
    effects = bench.round("mine", BIG)
    assert [i.digest for m in Bench.of(fx.Merge, effects) for i in m.inputs] == [DIGEST]
    assert asked(bench, 3, bench.all) == [1, 2, 3, 4]
    for index in range(1, CHUNKS):
        bench.chunk(3, "newer", index, BIG)
    assert [i.digest for m in Bench.of(fx.Merge, bench.round("more", BIG)) for i in m.inputs] == [
        digest_of("newer", BIG)
    ]


def with_parked_fetches(*authors: int, **limits: float) -> Bench:
    bench = bench_with(size=BIG, limits=replace(LAPTOP, **limits))
    for number in authors:
        bench.befriend(number)
        bench.say(number, offer_of(number, 1, size=BIG))
        bench.chunk(number, (number, 1), 0, BIG)
        bench.down(number)
    return bench


def test_parked_fetches_count_toward_the_byte_limit_and_are_evicted_oldest_first() -> None:
    bench = with_parked_fetches(1, 2, fetch_bytes_max=3 * BIG)
    bench.befriend(3, 4)
    bench.say(3, offer_of(3, 1, size=BIG))
    seen = bench.status
    assert (seen.fetches, seen.parked) == (1, 2)
    bench.say(4, offer_of(4, 1, size=BIG))
    seen = bench.status
    assert (seen.fetches, seen.parked) == (2, 1)
    assert [d.digest for d in Bench.of(fx.Discard, bench.last)] == [digest_of((1, 1), BIG)]
    assert sum(fetch.size for fetch in seen.fetching) == 3 * BIG
    for index in range(CHUNKS):
        bench.chunk(3, (3, 1), index, BIG)
    bench.befriend(5)
    bench.say(5, offer_of(5, 1, size=BIG))
    seen = bench.status
    assert (seen.fetches, seen.parked, bench.gossip.models_ready) == (2, 0, 1), (
        "a model that waits for a merge counts too"
    )
    bench.befriend(6)
    bench.say(6, offer_of(6, 1, size=BIG))
    assert bench.status.fetches == 2


def test_parked_fetches_are_bounded_and_expire() -> None:
    bench = with_parked_fetches(1, 2, 3, parked_fetches_max=2, model_age_s_max=600.0)
    assert [d.digest for d in Bench.of(fx.Discard, bench.all)] == [digest_of((1, 1), BIG)]
    assert bench.core.deadline < float("inf")
    bench.wait(601.0)
    assert bench.status.parked == 0
    assert len(Bench.of(fx.Discard, bench.all)) == 3


def test_requests_respect_the_serving_quota_across_broken_links() -> None:
    bench = fetching(1)
    assert send(bench, 1, 0)
    for _ in range(20):
        bench.down(1)
        bench.befriend(1)
        bench.say(1, offer_of(1, 1, "big", size=BIG))
        if len(asked(bench, 1, bench.all)) == CHUNKS * LAPTOP.serve_factor_max:
            send(bench, 1, 1)  # The last requested chunk arrives.
    assert len(asked(bench, 1, bench.all)) == CHUNKS * LAPTOP.serve_factor_max
    assert bench.status.parked == 1
    bench.befriend(2)
    bench.say(2, Have(DIGEST))
    for index in range(2, CHUNKS):
        assert send(bench, 2, index)


# --- data cap -------------------------------------------------------------------------------------


def test_data_cap_suspends_and_resumes_transfers() -> None:
    bench = fetching(1, 2)
    assert send(bench, 1, 0)
    bench.do(ev.BulkAllowed(bulk=False))
    assert bench.status.bulk is False
    assert send(bench, 1, 1), "a late chunk is kept"
    bench.say(2, offer_of(2, 1, size=BIG))
    assert not asked(bench, 1)
    assert not asked(bench, 2)
    offered = bench.round("mine", BIG)
    assert any(isinstance(m, SignedOffer) for n in (1, 2) for m in bench.said(n, offered)), (
        "offers are still sent"
    )
    bench.say(1, Want(digest_of("mine", BIG), 0, 1))
    assert bench.said(1) == [Gone(digest_of("mine", BIG))]
    assert bench.status.parked == 1
    effects = bench.do(ev.BulkAllowed(bulk=True))
    assert asked(bench, 1, effects) == [2, 3, 4, 5]
    later = bench.wait(LAPTOP.round_s_min)
    assert digest_of((2, 1), BIG) in {m.digest for m in bench.sent(Want, 2, effects + later)}
    bench.say(1, Want(digest_of("mine", BIG), 0, 1))
    assert Bench.of(fx.SendBlob, bench.last)
    assert bench.score(1) == bench.score(2) == 0


def test_fetch_without_chunks_resumes_after_the_data_cap() -> None:
    bench = fetching(1)
    bench.do(ev.BulkAllowed(bulk=False))
    seen = bench.status
    assert (seen.fetches, seen.parked, bench.gossip.offers_known) == (0, 1, 0)
    bench.down(1)
    bench.befriend(1)
    assert not asked(bench, 1, bench.all[-20:])[4:]
    bench.say(1, offer_of(1, 1, "big", size=BIG))
    assert asked(bench, 1, bench.do(ev.BulkAllowed(bulk=True))) == [0, 1, 2, 3]


def test_status_reports_the_last_merge() -> None:
    bench = fetching(1)
    for index in range(CHUNKS):
        send(bench, 1, index)
    bench.tick(1.0)
    assert bench.status.peers[0].last_merged_s is None
    bench.round("mine", BIG)
    bench.tick(0.5)
    assert bench.status.peers[0].last_merged_s == pytest.approx(0.5, abs=0.1)


# --- arbitrary faults -----------------------------------------------------------------------------


class Sources:
    """Peers that hold one blob of identical chunks, and deliver requested chunks in order."""

    def __init__(self, chunks: int, peers: int, limits: Limits) -> None:
        self.data = memoryview(bytes(CHUNK_BYTES))
        self.tree = Tree.of_leaves([leaf(self.data)] * chunks)
        self.links = [
            new_link(identity(n).peer, "", dialed=False, now=0.0, limits=limits)
            for n in range(1, peers + 1)
        ]
        self.limits = limits
        self.transfers = Transfers(limits, BlobRefs())
        self.now = 0.0
        self.owed: dict[PeerId, list[int]] = {link.peer: [] for link in self.links}
        self.written = Counter[int]()
        self.asked = Counter[PeerId]()
        self.lost = 0
        self.whole = False
        self.silent: set[PeerId] = set()

    @property
    def peers(self) -> list[PeerId]:
        return [link.peer for link in self.links]

    def take(self, turn: Turn) -> None:
        for effect in turn.effects:
            match effect:
                case fx.Send(peer, frame):
                    want = decode(frame, self.limits)
                    assert isinstance(want, Want)
                    self.owed[peer] += range(want.first, want.first + want.count)
                    self.asked[peer] += want.count
                case fx.WriteChunk(_, _, offset):
                    self.written[offset // CHUNK_BYTES] += 1
        for fetch in self.transfers.fetching.values():
            assert all(
                len(source.requested) <= self.limits.window_chunks
                for source in fetch.sources.values()
            )

    def offer(self, peers: list[PeerId]) -> None:
        """Announce the blob from these sources."""
        turn = Turn(self.now)
        digest = self.tree.digest
        if digest in self.transfers.fetching:
            self.transfers.add_sources(digest, peers, turn)
        elif digest in self.transfers.parked:
            self.transfers.resume(digest, peers, turn)
        else:
            self.transfers.fetch(
                digest,
                len(self.tree.levels[0]) * CHUNK_BYTES,
                self,
                peers,
                stale_at=1e9,
                complete_bytes=0,
                turn=turn,
            )
        self.take(turn)

    def deliver(self, link: Link) -> None:
        """Deliver this source's next pending chunk."""
        index = self.owed[link.peer].pop(0)
        turn = Turn(self.now)
        chunk = Chunk(self.tree.digest, index, self.tree.proof(index), self.data)
        self.transfers.on_chunk(link, chunk, turn)
        self.take(turn)
        self.wait(0.0)

    def on_fetched(self, turn: Turn) -> None:
        assert not self.whole, "reported once"
        self.whole = True

    def on_parked(self) -> None:
        assert self.tree.digest in self.transfers.parked

    def on_chunk_while_parked(self, peer: PeerId, turn: Turn) -> None:
        assert self.tree.digest in self.transfers.parked

    def on_given_up(self) -> None:
        assert not self.whole, "reported once"

    def lose(self, peer: PeerId, *, cut: bool) -> None:
        """Break a source's link, or drop its blob while chunks already sent still arrive."""
        turn = Turn(self.now)
        self.lost += sum(
            len(fetch.sources[peer].requested)
            for fetch in self.transfers.fetching.values()
            if peer in fetch.sources
        )
        if cut:
            self.owed[peer].clear()
            self.transfers.peer_lost(peer, turn)
        else:
            self.transfers.on_gone(peer, self.tree.digest, turn)
        self.take(turn)

    def wait(self, seconds: float) -> None:
        """Advance time, so that silent sources time out."""
        end = self.now + seconds
        while self.transfers.fetching and self.transfers.deadline <= end:
            self.now = self.transfers.deadline
            turn = Turn(self.transfers.deadline)
            silent = [
                (p, len(f.sources[p].requested))
                for f in self.transfers.fetching.values()
                for p in f.overdue_sources(self.now)
            ]
            stalled = self.transfers.tick(turn)
            self.silent |= {peer for peer, _ in silent}
            assert set(stalled) <= self.silent, "only silent sources are penalized"
            assert self.transfers.deadline > self.now, "a busy loop"
            self.lost += sum(owed for _, owed in silent)
            self.take(turn)
        self.now = end

    def pause(self) -> None:
        """Reach the data cap. All requests are repeated later."""
        turn = Turn(self.now)
        self.lost += sum(
            len(source.requested)
            for fetch in self.transfers.fetching.values()
            for source in fetch.sources.values()
        )
        for digest in list(self.transfers.fetching):
            self.transfers.set_aside(digest, turn)
        self.take(turn)


@given(st.integers(1, 40), st.integers(1, 16), st.integers(1, 5), st.randoms(use_true_random=False))
@settings(max_examples=20, deadline=None)
def test_faults_cost_only_the_pending_chunks(
    chunks: int, window: int, peers: int, draw: random.Random
) -> None:
    swarm = Sources(chunks, peers, replace(LAPTOP, window_chunks=window, serve_factor_max=1000))
    swarm.offer(swarm.peers[:1])
    for step in itertools.count():
        if swarm.whole:
            break
        calm = step > 20 * chunks + 100
        busy = [link for link in swarm.links if swarm.owed[link.peer]]
        match 0 if calm else draw.randrange(16):
            case 1:
                swarm.lose(draw.choice(swarm.peers), cut=True)
            case 2:
                swarm.lose(draw.choice(swarm.peers), cut=False)
            case 3:
                swarm.wait(draw.choice((0.01, 1.0, 3.0, 70.0)))
            case 4 if draw.random() < 0.3:
                swarm.pause()
            case 5 | 6:
                swarm.offer([draw.choice(swarm.peers)])
            case _ if busy:
                swarm.deliver(draw.choice(busy))
            case _:
                swarm.offer(swarm.peers)
                assert swarm.transfers.fetching
    assert swarm.written == Counter(range(chunks)), "every chunk is written once"
    assert sum(swarm.asked.values()) <= chunks + swarm.lost + swarm.transfers.duplicates
    assert swarm.transfers.late <= swarm.lost + swarm.transfers.duplicates


@pytest.mark.quality
@given(st.integers(20, 200), st.lists(st.floats(0.002, 20.0), min_size=2, max_size=5))
@settings(max_examples=30, deadline=None)
def test_fast_sources_take_more_chunks_and_slow_ones_delay_nothing(
    chunks: int, paces: list[float]
) -> None:
    """With a fixed time per chunk for each source, the total is close to that of an ideal split."""
    swarm = Sources(chunks, len(paces), LAPTOP)
    pace = dict(zip(swarm.peers, paces, strict=True))
    due: dict[PeerId, float] = {}  # when each delivers its next chunk
    swarm.offer(swarm.peers)
    while not swarm.whole:
        for peer in swarm.peers:
            if swarm.owed[peer]:
                due.setdefault(peer, swarm.now + pace[peer])
        nearest = min(swarm.links, key=lambda link: due.get(link.peer, math.inf))
        if swarm.transfers.deadline < due[nearest.peer]:
            swarm.wait(swarm.transfers.deadline - swarm.now)
        else:
            swarm.now = due.pop(nearest.peer)
            swarm.deliver(nearest)
    ideal = chunks / sum(1 / p for p in paces)
    assert swarm.now <= 1.2 * ideal + max(
        4 * min(paces), 3 * ENDGAME_S
    ) + LAPTOP.window_chunks * min(paces)
    assert swarm.transfers.duplicates <= LAPTOP.window_chunks * len(paces)
