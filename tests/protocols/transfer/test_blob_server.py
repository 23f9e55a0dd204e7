"""Limits on peers' requests, how long a model is served, and when a blob is discarded."""

from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.transfer.blob_refs import BlobRefs
from p2pnode.protocols.transfer.blob_server import (
    PENALTY_BAD_WANT,
    SERVE_AGAIN_S,
    SERVE_IDLE_S_MAX,
    blob_frames,
)
from p2pnode.protocols.wire.limits import LAPTOP, OWN_MODELS_KEPT
from p2pnode.protocols.wire.merkle import chunk_count
from p2pnode.protocols.wire.messages import Gone, Want
from tests.support.core import Bench, bench_with, digest_of, identity
from tests.support.transfers import BIG, CHUNKS, DATA, DIGEST, TREE

A = identity(1).peer


def serving() -> Bench:
    """A core that serves its first model of six chunks to node 1."""
    bench = bench_with(1, 2, size=BIG)
    bench.round("big", BIG)
    return bench


def test_wants_are_answered_within_bounds() -> None:
    bench = serving()
    assert bench.say(1, Want(DIGEST, 2, 4)) == [fx.SendBlob(A, DIGEST, 2, 4)]
    bench.say(1, Want(digest_of("unknown"), 0, 1))
    assert bench.said(1) == [Gone(digest_of("unknown"))]
    assert bench.score(1) == 0
    for number, (first, count) in enumerate(
        [(0, 0), (0, CHUNKS + 1), (CHUNKS, 1), ((1 << 32) - 1, (1 << 32) - 1)]
    ):
        assert not Bench.of(fx.SendBlob, bench.say(1, Want(DIGEST, first, count)))
        assert bench.score(1) == (number + 1) * PENALTY_BAD_WANT


def test_serving_quota_survives_reconnects() -> None:
    bench = serving()
    served = 0
    for attempt in range(40):
        if A not in bench.core._links:
            bench.open(1)
        for effect in bench.say(1, Want(DIGEST, 0, CHUNKS)):
            served += effect.count if isinstance(effect, fx.SendBlob) else 0
        if attempt % 2:
            bench.down(1)
    assert served == CHUNKS * LAPTOP.serve_factor_max
    assert bench.score(1) == 0, "a board with an old disk asks again at each start"
    assert Bench.of(fx.SendBlob, bench.say(2, Want(DIGEST, 0, CHUNKS))), "others are served"
    if A not in bench.core._links:
        bench.open(1)
    assert Bench.of(fx.SendBlob, bench.say(1, Want(DIGEST, 0, CHUNKS), after=SERVE_AGAIN_S)), (
        "this peer is served again later"
    )


def test_fast_reader_is_exempt_from_the_rate_limit_but_useless_wants_are_not() -> None:
    limits = replace(LAPTOP, frames_per_s_max=1.0, frames_burst_max=4.0)
    bench = bench_with(1, 2, size=BIG, limits=limits)
    bench.round("big", BIG)
    for index in [*range(CHUNKS)] * LAPTOP.serve_factor_max:
        bench.say(1, Want(DIGEST, index, 1))
    assert bench.score(1) == 0
    for _ in range(8):
        bench.say(2, Want(digest_of("unknown"), 0, 1))
    assert bench.score(2) > 0


def test_rounds_stay_within_peers_rate_limits() -> None:
    bench = Bench()
    bench.tick()
    for number in range(20):
        bench.round(number)  # takes no time in itself
    assert bench.now >= 19 * LAPTOP.round_s_min


def test_old_models_are_served_while_being_read() -> None:
    bench = serving()
    for number in range(OWN_MODELS_KEPT + 2):
        bench.round(number, BIG)
        assert Bench.of(fx.SendBlob, bench.say(2, Want(DIGEST, number, 1))), (
            "a reader that is slower than our rounds"
        )
    bench.tick(LAPTOP.chunk_gap_s_max)
    bench.round("after a while", BIG)
    assert fx.Discard(DIGEST) in bench.all
    bench.say(2, Want(DIGEST, 5, 1))
    assert bench.said(2) == [Gone(DIGEST)]


def test_large_request_stays_served_on_a_slow_link() -> None:
    """The reader requests more only after half has arrived, while many new models are published."""
    bench = serving()
    bench.say(2, Want(DIGEST, 0, CHUNKS - 1))
    for number in range(3 * LAPTOP.serve_models_max):
        bench.round(number, BIG)
        bench.tick(4.0)
    assert fx.Discard(DIGEST) not in bench.all
    assert Bench.of(fx.SendBlob, bench.say(2, Want(DIGEST, CHUNKS - 1, 1)))


def test_unread_models_are_eventually_dropped() -> None:
    bench = serving()
    for number in range(3 * LAPTOP.serve_models_max):
        bench.round(number, BIG)
        bench.say(2, Want(digest_of(number, BIG), 0, 1))
    assert len(bench.core._server._published) == LAPTOP.serve_models_max
    bench.tick(SERVE_IDLE_S_MAX)
    bench.round("last", BIG)
    assert len(bench.core._server._published) == OWN_MODELS_KEPT


def test_full_server_drops_unread_models_first() -> None:
    """This happens when a reader's link keeps breaking while new models are published."""
    bench = bench_with(1, size=BIG, limits=replace(LAPTOP, serve_factor_max=100))
    bench.round("big", BIG)
    for number in range(3 * LAPTOP.serve_models_max):
        bench.round(number, BIG)
        assert Bench.of(fx.SendBlob, bench.say(1, Want(DIGEST, 0, 1), after=1.0))


def test_frames_of_a_blob_stop_at_its_end() -> None:
    frames = list(blob_frames(DIGEST, DATA, TREE, 4, 100))
    assert len(frames) == chunk_count(BIG) - 4


def test_blob_is_discarded_with_its_last_reference() -> None:
    holdings = BlobRefs()
    turn = Turn(0.0)
    holdings.keep(DIGEST)
    holdings.keep(DIGEST)
    holdings.release(DIGEST, turn)
    assert not turn.effects
    assert DIGEST in holdings
    holdings.release(DIGEST, turn)
    assert turn.effects == [fx.Discard(DIGEST)]
    assert len(holdings) == 0
    with pytest.raises(KeyError):
        holdings.release(DIGEST, turn)
