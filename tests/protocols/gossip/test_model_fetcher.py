"""Penalties for bad offers and models, and fetches that continue after a restart."""

from __future__ import annotations

from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.saved_state import Partial, SavedState
from p2pnode.protocols.gossip.local_model import PENALTY_BAD_MODEL
from p2pnode.protocols.gossip.offers import PENALTY_BAD_OFFER
from p2pnode.protocols.gossip.versions import PENALTY_EQUIVOCATED
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES
from p2pnode.protocols.wire.messages import Gone, Have, RecordKind, Records, Want
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE
from tests.support.core import (
    Bench,
    ban,
    bench_with,
    digest_of,
    make_core,
    offer_of,
    roster_of,
)

HOUR_S = 3600.0


# --- penalties ------------------------------------------------------------------------------------


def test_forged_offer_oversized_offer_and_invalid_model_are_penalized() -> None:
    bench = bench_with(1, 2, 3)
    bench.say(1, replace(offer_of(1, 1), signature=bytes(64)))
    assert bench.score(1) == PENALTY_SIGNATURE
    bench.say(2, offer_of(2, 1, size=1001))
    assert bench.score(2) == PENALTY_BAD_OFFER
    bench.deliver(3)
    bench.train("mine")
    digest = digest_of((3, 1))
    bench.do(ev.Merged(digest_of("mine"), 1000, False, (), ((digest, "not finite"),)))
    assert bench.score(3) == PENALTY_BAD_MODEL
    bench.say(2, Want(digest, 0, 1))
    assert bench.said(2) == [Gone(digest)]


def test_ban_discards_fetched_model_and_blocks_further_offers() -> None:
    bench = bench_with(2, 9, roster=roster_of(2, 9))
    bench.deliver(9)
    bench.say(2, Records(RecordKind.BAN, (ban(9),), b""))
    assert fx.Discard(digest_of((9, 1))) in bench.last
    assert not bench.say(9, offer_of(9, 2))
    assert not Bench.of(fx.Merge, bench.train("mine"))


def test_equivocating_author_is_graylisted_and_neither_model_is_merged() -> None:
    bench = bench_with(9)
    bench.say(9, offer_of(9, 4, "one"))
    bench.chunk(9, "one")
    assert bench.gossip.models_ready == 1
    bench.say(9, offer_of(9, 4, "two"))
    assert bench.score(9) == PENALTY_EQUIVOCATED
    assert fx.Discard(digest_of("one")) in bench.last
    assert not [m for m in bench.said(9) if isinstance(m, Want)]
    assert not Bench.of(fx.Merge, bench.round("mine"))
    bench.down(9)
    bench.up(9)
    assert Bench.of(fx.Hangup, bench.last)


@pytest.mark.parametrize("stage", ["known", "fetching", "parked", "merging", "merged"])
def test_equivocation_is_detected_at_every_fetch_stage(stage: str) -> None:
    bench = bench_with(5, 9, limits=replace(LAPTOP, fetches_max=1))
    if stage == "known":
        bench.say(5, offer_of(5, 1))
    bench.say(9, offer_of(9, 4, "one"))
    match stage:
        case "parked":
            bench.do(ev.BulkAllowed(False))
        case "merging" | "merged":
            bench.chunk(9, "one")
            assert Bench.of(fx.Merge, bench.train("mine"))
            if stage != "merging":
                bench.do(ev.Merged(digest_of("m"), 1000, True, (digest_of("one"),)))
    bench.say(9, offer_of(9, 4, "two"))
    assert bench.score(9) == PENALTY_EQUIVOCATED
    if stage == "merging":
        bench.do(ev.Merged(digest_of("m"), 1000, True, (digest_of("one"),)))
    seen = bench.core.status(bench.now)
    assert bench.gossip.models_ready == seen.parked == 0
    assert digest_of("two") not in {
        i.digest for m in Bench.of(fx.Merge, bench.round("more")) for i in m.inputs
    }
    if stage in ("known", "fetching", "parked"):
        assert digest_of("one") not in {
            i.digest for m in Bench.of(fx.Merge, bench.all) for i in m.inputs
        }


# --- restarts -------------------------------------------------------------------------------------


def test_saved_partial_model_with_forged_signature_is_discarded() -> None:
    size = 2 * CHUNK_BYTES
    forged = replace(offer_of(1, 1, size=size), signature=bytes(64))
    partials = (Partial(forged, 0.0, (0,)), Partial(offer_of(2, 1, size=size), 0.0, (0,)))
    core = make_core(0, size=size, memory=SavedState(partials=partials))
    assert fx.Discard(forged.offer.digest) in core.handle(ev.Tick(), 0.0)
    assert core.status(0.0).parked == 1


BIG = 5 * CHUNK_BYTES + 100


def test_partial_fetch_resumes_from_another_source_after_a_restart() -> None:
    bench = bench_with(1, size=BIG)
    bench.say(1, offer_of(1, 1, "big", size=BIG))
    for index in (0, 2, 3):
        bench.chunk(1, "big", index, BIG)
    (half,) = bench.core.saved_state(bench.now).partials
    assert half.chunks == (0, 2, 3)
    bench.restart(HOUR_S)
    bench.tick()
    assert bench.core.status(bench.now).parked == 1
    bench.befriend(4)
    bench.say(4, Have(digest_of("big", BIG)))
    wants = [m for m in bench.said(4) if isinstance(m, Want)]
    assert [(w.first, w.count) for w in wants] == [(1, 1), (4, 2)]
    for index in (1, 4, 5):
        bench.chunk(4, "big", index, BIG)
    assert [i.digest for m in Bench.of(fx.Merge, bench.round("mine", BIG)) for i in m.inputs] == [
        digest_of("big", BIG)
    ]


@pytest.mark.parametrize("who", ["author", "have", "newer"])
def test_partial_fetch_resumes_from_its_author_after_a_restart(who: str) -> None:
    bench = bench_with(1, size=BIG)
    bench.say(1, offer_of(1, 1, "big", size=BIG))
    bench.chunk(1, "big", 0, BIG)
    bench.restart(60.0)
    bench.tick()
    if who == "have":
        bench.befriend(3)
        bench.say(3, Have(digest_of("big", BIG)))
        assert {m.digest for m in bench.said(3) if isinstance(m, Want)} == {digest_of("big", BIG)}
        return
    bench.befriend(1)
    assert {m.digest for m in bench.said(1, bench.all[-20:]) if isinstance(m, Want)} == {
        digest_of("big", BIG)
    }
    if who == "newer":
        bench.say(1, Gone(digest_of("big", BIG)))
        bench.say(1, offer_of(1, 2, "newer", size=BIG))
        assert digest_of("newer", BIG) in {m.digest for m in bench.said(1) if isinstance(m, Want)}
