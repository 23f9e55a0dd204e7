"""Fetching a blob: which chunks are requested from which source, and which are rejected."""

from __future__ import annotations

from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.modest.messages import Branch, Round, sign_round
from p2pnode.protocols.modest.sampling import NUM_POSITIONS
from p2pnode.protocols.modest.settings import ModestSettings
from p2pnode.protocols.transfer.link_speed import CHUNK_GAP_S_MIN
from p2pnode.protocols.transfer.transfers import (
    PENALTY_BAD_CHUNK,
    PENALTY_UNASKED_CHUNK,
    REPEATS_MAX,
)
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest
from p2pnode.protocols.wire.messages import Gone, Offer, Want
from p2pnode.protocols.wire.signatures import sign_offer
from tests.support.core import SCOPE, Bench, bench_with, blob, digest_of, identity, offer_of
from tests.support.transfers import BIG, CHUNKS, DIGEST, asked, chunk, fetching, pass_time, send

# --- fetching -------------------------------------------------------------------------------------


def test_blob_is_requested_in_windows_and_written_once() -> None:
    bench = fetching(1)
    written = {}
    assert asked(bench, 1) == [0, 1, 2, 3]
    for index in (3, 0, 2, 1, 5, 4):
        for write in send(bench, 1, index):
            assert write.offset not in written
            assert write.size == BIG
            written[write.offset] = bytes(write.data)
    assert b"".join(written[offset] for offset in sorted(written)) == blob("big", BIG)
    assert asked(bench, 1, bench.all) == list(range(CHUNKS)), "each once"
    assert bench.gossip.models_ready == 1
    assert bench.score(1) == 0


@pytest.mark.parametrize(
    ("name", "index", "change", "penalty"),
    [
        ("too early", 5, {}, PENALTY_UNASKED_CHUNK),
        ("beyond the end", 0, {"index": CHUNKS}, PENALTY_UNASKED_CHUNK),
        ("far beyond the end", 0, {"index": (1 << 32) - 1}, PENALTY_UNASKED_CHUNK),
        ("another blob", 0, {"digest": Digest(bytes(32))}, PENALTY_UNASKED_CHUNK),
        ("too small", 0, {"data": bytes(5)}, PENALTY_BAD_CHUNK),
        ("empty", 0, {"data": b""}, PENALTY_BAD_CHUNK),
        ("wrong bytes", 0, {"data": bytes(CHUNK_BYTES)}, PENALTY_BAD_CHUNK),
        ("wrong proof", 0, {"proof": bytes(96)}, PENALTY_BAD_CHUNK),
        ("no proof", 0, {"proof": b""}, PENALTY_BAD_CHUNK),
        ("longer proof", 0, {"proof": bytes(128)}, PENALTY_BAD_CHUNK),
        ("another's place", 0, {"index": 1}, PENALTY_BAD_CHUNK),
    ],
)
def test_invalid_chunks_are_penalized(
    name: str, index: int, change: dict[str, object], penalty: float
) -> None:
    bench = fetching(1, 2)
    effects = bench.say(1, chunk(index, **change))
    assert bench.score(1) == penalty, name
    assert not Bench.of(fx.WriteChunk, effects)


def test_oversized_last_chunk_is_rejected() -> None:
    bench = fetching(1, window=16)
    bench.say(1, chunk(CHUNKS - 1, data=bytes(CHUNK_BYTES)))
    assert bench.score(1) == PENALTY_BAD_CHUNK


def test_invalid_chunk_of_a_parked_fetch_is_penalized() -> None:
    bench = fetching(1)
    assert send(bench, 1, 0)
    pass_time(bench, 3 * CHUNK_GAP_S_MIN, 1)
    assert bench.status.parked == 1
    bench.say(1, chunk(1, data=bytes(CHUNK_BYTES)))
    assert bench.score(1) == PENALTY_BAD_CHUNK


def test_completed_parked_fetch_respects_the_ready_limit() -> None:
    bench = fetching(1, window=16, models_ready_max=1)
    for index in range(CHUNKS - 1):
        assert send(bench, 1, index)
    pass_time(bench, 3 * CHUNK_GAP_S_MIN, 1)
    bench.befriend(2)
    bench.say(2, offer_of(2, 1, size=BIG))
    for index in range(CHUNKS):
        bench.chunk(2, (2, 1), index, BIG)
    assert bench.gossip.models_ready == 1
    assert send(bench, 1, CHUNKS - 1)
    assert bench.gossip.models_ready == 1
    (merge,) = Bench.of(fx.Merge, bench.train("mine", BIG))
    assert [model.digest for model in merge.inputs] == [DIGEST]


def test_duplicate_and_unrequested_chunks_are_not_stored() -> None:
    bench = fetching(1, 2)
    send(bench, 1, 0)
    for _ in range(REPEATS_MAX):
        assert not send(bench, 1, 0)
    assert bench.score(1) == 0, "the network may have duplicated the chunk"
    assert not send(bench, 1, 0)
    assert bench.score(1) == PENALTY_UNASKED_CHUNK, "again and again"
    assert not send(bench, 2, 1)
    assert bench.score(2) == PENALTY_UNASKED_CHUNK, "the chunk was requested from another source"
    bench.open(3)
    assert not send(bench, 3, 1)
    assert bench.score(3) == PENALTY_UNASKED_CHUNK, "the sender is not a source"
    for number, index in ((1, 1), (1, 2), (1, 3), (1, 4), (1, 5)):
        assert send(bench, number, index)
    for _ in range(5 * REPEATS_MAX):
        assert not send(bench, 1, 2)
    assert bench.score(1) == PENALTY_UNASKED_CHUNK, "after the end"
    assert not send(bench, 1, 2)
    assert bench.score(1) == 2 * PENALTY_UNASKED_CHUNK, (
        "more duplicates arrive than the blob has chunks"
    )


def test_trickling_source_is_eventually_abandoned() -> None:
    bench = fetching(1, fetch_s_max=200.0)
    for index in range(3):
        pass_time(bench, LAPTOP.chunk_gap_s_max - 1, 1)
        assert send(bench, 1, index)
    pass_time(bench, 30.0, 1)
    assert bench.status.fetches == 0
    assert "a model took too long" in {r.text for r in Bench.of(fx.Report, bench.all)}
    assert fx.Discard(DIGEST) in bench.all


def test_concurrent_fetches_are_bounded() -> None:
    bench = bench_with(1, 2, 3, 4, limits=replace(LAPTOP, fetches_max=2))
    for number in (1, 2, 3, 4):
        bench.say(number, offer_of(number, 1))
    assert bench.core.status(0).fetches == 2
    narrow = bench_with(1, 2, limits=replace(LAPTOP, fetch_bytes_max=1500))
    for number in (1, 2):
        narrow.say(number, offer_of(number, 1))
    assert narrow.core.status(0).fetches == 1


# --- change of source -----------------------------------------------------------------------------


def modest_bench() -> Bench:
    """Return a core in `modest` mode whose round needs `blob("big")`."""
    limits = replace(LAPTOP, window_chunks=4, silence_s=60.0)  # No heartbeats are sent.
    bench = bench_with(1, 2, size=BIG, modes=(ModestSettings(),), limits=limits)
    aggregator = identity(3).peer
    announcement = Round(aggregator, 5, 0, NUM_POSITIONS, DIGEST, BIG, 10, (Branch(b"abcd", 5),))
    bench.say(2, sign_round(identity(3), SCOPE, announcement))
    return bench


@pytest.mark.parametrize("how", ["link", "gone", "wrong", "gap"])
def test_second_source_resumes_where_the_first_stopped(how: str) -> None:
    bench = modest_bench()
    for number in (1, 2):
        bench.say(number, offer_of(number, 1, "big", size=BIG))
    for index in (0, 2):
        assert send(bench, 1, index)
    assert not asked(bench, 2, bench.all), "one source at a time"
    match how:
        case "link":
            bench.down(1)
        case "gone":
            bench.say(1, Gone(DIGEST))
        case "wrong":
            bench.say(1, chunk(1, data=bytes(CHUNK_BYTES)))
        case _:
            pass_time(bench, CHUNK_GAP_S_MIN + 0.1, 1, 2)
            assert send(bench, 1, 3), "a late chunk is kept"
    assert asked(bench, 2, bench.all) == [1, 3, 4, 5]
    for index in (1, 3, 4, 5):
        send(bench, 2, index)
    assert len(Bench.of(fx.WriteChunk, bench.all)) == CHUNKS
    assert not bench.status.fetching
    assert bench.score(2) == 0


def test_same_digest_is_fetched_from_another_author_if_the_first_fails() -> None:
    bench = fetching(1, 2)
    assert send(bench, 1, 0)
    bench.say(2, offer_of(2, 1, "big", size=BIG))
    assert not asked(bench, 2)
    bench.down(1)
    assert asked(bench, 2) == [0, 1, 2, 3]
    bench.say(2, Gone(DIGEST))
    assert not asked(bench, 2), "otherwise request and refusal would repeat at link speed"


@pytest.mark.parametrize("size", [BIG - 1, BIG - CHUNK_BYTES, 1])
@pytest.mark.parametrize("modes", [(GossipSettings(),), (ModestSettings(),)])
def test_source_is_not_blamed_for_an_authors_false_size(
    size: int, modes: tuple[object, ...]
) -> None:
    """The attacker offers another author's model as its own, with a slightly smaller size.

    Two penalties for such chunks would graylist an honest source.
    """
    bench = bench_with(1, 2, size=BIG, modes=modes)
    attacker = identity(1)
    aggregator = identity(3).peer
    announcement = Round(aggregator, 5, 0, NUM_POSITIONS, DIGEST, BIG, 10, (Branch(b"abcd", 5),))
    bench.say(2, sign_round(identity(3), SCOPE, announcement))
    bench.say(
        1, sign_offer(attacker, SCOPE, Offer(attacker.peer, 1, 10, 100, DIGEST, size), pull=False)
    )
    bench.say(2, offer_of(2, 1, "big", size=BIG))
    bench.say(1, Gone(DIGEST))
    wanted = asked(bench, 2, bench.all)
    assert wanted
    for index in sorted(wanted, reverse=True):
        send(bench, 2, index)
    assert bench.score(2) == 0


def test_gossip_does_not_serve_fetched_models() -> None:
    bench = fetching(1, 2)
    for index in range(CHUNKS):
        assert send(bench, 1, index)
    bench.say(2, Want(DIGEST, 0, 1))
    assert bench.said(2) == [Gone(DIGEST)]
    bench.train("mine", BIG)
    assert fx.Discard(DIGEST) not in bench.all
    assert fx.Discard(DIGEST) in bench.do(ev.Merged(digest_of("merged", BIG), BIG, True, (DIGEST,)))
