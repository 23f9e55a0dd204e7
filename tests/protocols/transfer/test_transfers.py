"""Fetching a blob: which chunks are requested from which source, and which are rejected."""

from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.modest.messages import Branch, Round, sign_round
from p2pnode.protocols.modest.sampling import NUM_POSITIONS
from p2pnode.protocols.modest.settings import ModestSettings
from p2pnode.protocols.transfer.blob_server import blob_frames
from p2pnode.protocols.transfer.fetch import ENDGAME_S
from p2pnode.protocols.transfer.link_speed import CHUNK_GAP_S_MIN
from p2pnode.protocols.transfer.transfers import (
    PENALTY_BAD_CHUNK,
    PENALTY_STALLED,
    PENALTY_UNASKED_CHUNK,
    REPEATS_MAX,
)
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest
from p2pnode.protocols.wire.messages import Gone, Have, Offer, Want
from p2pnode.protocols.wire.signatures import sign_offer
from tests.support.core import SCOPE, Bench, bench_with, blob, digest_of, identity, offer_of
from tests.support.transfers import (
    BIG,
    CHUNKS,
    DATA,
    DIGEST,
    TREE,
    asked,
    chunk,
    fetching,
    pass_time,
    send,
)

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
    assert asked(bench, 2) == ([0, 1, 2] if penalty == PENALTY_BAD_CHUNK else []), (
        "the honest source is asked instead of the attacker"
    )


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
    assert asked(bench, 2) == [4], "an unmeasured source gets a small window"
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
    for number, index in ((1, 1), (1, 2), (1, 3), (2, 4), (1, 5)):
        assert send(bench, number, index)
    for _ in range(4 * REPEATS_MAX):
        assert not send(bench, 1, 2)
    assert bench.score(1) == PENALTY_UNASKED_CHUNK, "after the end"
    assert not send(bench, 1, 2)
    assert bench.score(1) == 2 * PENALTY_UNASKED_CHUNK, (
        "more duplicates arrive than the blob has chunks"
    )


@pytest.mark.parametrize("how", ["link", "gone", "gap"])
def test_second_source_resumes_where_the_first_stopped(how: str) -> None:
    bench = fetching(1, 2)
    for index in (0, 2):
        assert send(bench, 1, index)
    assert asked(bench, 1) == [5]
    match how:
        case "link":
            bench.down(1)
        case "gone":
            bench.say(1, Gone(DIGEST))
        case _:
            pass_time(bench, LAPTOP.chunk_gap_s_max - 1, 1, 2)
            assert send(bench, 2, 4)
            pass_time(bench, 1, 1, 2)
    assert {1, 3, 5} <= set(asked(bench, 2, bench.all)), (
        "the first source's pending chunks are requested"
    )
    if how == "gap":
        stalled = bench.score(1)
        assert stalled == pytest.approx(PENALTY_STALLED)
        assert send(bench, 1, 3), "a late chunk is kept"
        assert bench.score(1) == stalled, "a late chunk costs no extra penalty"
        assert bench.status.chunks_late == 0
        while bench.status.chunks_late < 2 + 2 * REPEATS_MAX:
            assert not send(bench, 1, 3)
        assert bench.score(1) == stalled
        assert not send(bench, 1, 3)
        assert bench.score(1) == stalled + PENALTY_UNASKED_CHUNK, (
            "only requested chunks and their duplicates are tolerated"
        )
    else:
        send(bench, 2, 4)
        assert send(bench, 2, 3)
    for index in (5, 1):
        assert send(bench, 2, index)
    assert bench.gossip.models_ready == 1
    assert bench.score(2) == 0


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


# --- several sources ------------------------------------------------------------------------------


def test_sources_share_one_fetch_without_duplicate_requests() -> None:
    bench = fetching(1, 2, 3, window=4)
    assert [asked(bench, number, bench.all) for number in (1, 2, 3)] == [[0, 1, 2, 3], [4], [5]]
    (fetch,) = bench.status.fetching
    assert (fetch.chunks, fetch.chunks_total) == (0, CHUNKS)
    assert list(map(peer_from_text, fetch.sources)) == [identity(n).peer for n in (1, 2, 3)]
    for number, index in ((3, 5), (1, 1), (2, 4), (1, 0), (1, 3), (1, 2)):
        assert send(bench, number, index)
    assert bench.gossip.models_ready == 1
    assert fx.Discard(DIGEST) not in bench.all
    assert sorted(
        index for number in (1, 2, 3) for index in asked(bench, number, bench.all)
    ) == list(range(CHUNKS))


def test_an_offer_of_the_same_digest_by_another_author_is_one_more_source() -> None:
    bench = fetching(1)
    bench.befriend(2)
    bench.say(2, offer_of(2, 1, "big", size=BIG))
    assert asked(bench, 2) == [4]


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


def test_source_that_answered_gone_is_not_asked_again() -> None:
    bench = bench_with(1, 2, 3, 4, size=BIG, limits=replace(LAPTOP, window_chunks=4, fetches_max=2))
    for number in (3, 4):
        bench.say(number, offer_of(number, 1, size=BIG))
    for number in (1, 2):
        bench.say(number, offer_of(number, 1, "big", size=BIG))
    bench.say(3, Gone(digest_of((3, 1), BIG)))
    assert [asked(bench, number) for number in (1, 2)] == [[0, 1, 2, 3], [4]]
    bench.say(2, Gone(DIGEST))
    assert not asked(bench, 2), "otherwise request and refusal would repeat at link speed"


def test_fetched_model_is_announced_and_served_until_merged() -> None:
    bench = fetching(1, have_chunks_min=CHUNKS)
    bench.befriend(2, 3)
    bench.say(2, Have(DIGEST))
    for number, index in ((1, 0), (1, 1), (1, 2), (1, 3), (2, 4), (1, 5)):
        assert send(bench, number, index)
    assert [n for n in (1, 2, 3) if Have(DIGEST) in bench.said(n)] == [3], (
        "the author and other holders are not notified"
    )
    bench.befriend(4)
    assert Have(DIGEST) in bench.said(4), "a peer that connects later is notified"
    assert bench.say(3, Want(DIGEST, 0, CHUNKS)) == [
        fx.SendBlob(identity(3).peer, DIGEST, 0, CHUNKS)
    ]
    bench.train("mine", BIG)
    assert Bench.of(fx.SendBlob, bench.say(3, Want(DIGEST, 0, 1))), "while it is merged, too"
    effects = bench.do(ev.Merged(digest_of("merged", BIG), BIG, True, (DIGEST,)))
    assert fx.Discard(DIGEST) in effects
    bench.say(3, Want(DIGEST, 0, 1))
    assert bench.said(3) == [Gone(DIGEST)]
    assert bench.score(3) == 0


def test_have_adds_a_source_but_starts_no_fetch() -> None:
    bench = bench_with(1, 2, 3, size=BIG, limits=replace(LAPTOP, window_chunks=4))
    for number in (2, 3):
        bench.say(number, Have(DIGEST))
        assert not asked(bench, number), "no author has signed for it"
    bench.say(3, Gone(DIGEST))
    bench.say(1, offer_of(1, 1, "big", size=BIG))
    assert [asked(bench, number) for number in (1, 2, 3)] == [[0], [1], []]
    assert bench.score(2) == 0


def test_the_last_chunks_are_not_held_up_by_a_slow_source() -> None:
    bench = fetching(1, 2)
    assert send(bench, 2, 4)
    assert asked(bench, 2) == [5]
    assert send(bench, 2, 5)
    assert not asked(bench, 2), "nothing is left, and the first isn't late yet"
    assert bench.core.deadline <= bench.now + ENDGAME_S
    bench.wait(ENDGAME_S)
    assert asked(bench, 2, bench.all) == [4, 5, 2, 3], (
        "the second half of the pending chunks is requested"
    )
    assert send(bench, 1, 0)
    assert send(bench, 2, 2)
    assert not send(bench, 1, 2)
    assert bench.score(1) == 0, "a second copy is not penalized"
    assert send(bench, 2, 3)
    assert asked(bench, 2) == [1], "each chunk is stored once"
    assert send(bench, 1, 1)
    seen = bench.status
    assert (bench.gossip.models_ready, seen.chunks_asked_again, seen.chunks_late) == (1, 3, 1)
    assert not Bench.of(fx.WriteChunk, bench.raw(1, next(blob_frames(DIGEST, DATA, TREE, 3, 1))))
    assert bench.score(1) == 0


def test_late_source_has_nothing_pending_after_delivering() -> None:
    bench = fetching(1, 2, 3)
    assert send(bench, 2, 4)
    bench.wait(ENDGAME_S)
    assert send(bench, 2, 2)
    assert send(bench, 2, 3)
    assert [bool(send(bench, 1, index)) for index in range(4)] == [True, True, False, False], (
        "the last two are late"
    )
    bench.say(2, Gone(DIGEST))
    bench.wait(ENDGAME_S)
    assert asked(bench, 1, bench.all) == [0, 1, 2, 3, 5], (
        "it takes over from the silent third source"
    )
    assert send(bench, 1, 5)
    assert bench.gossip.models_ready == 1
    assert bench.score(1) == 0
