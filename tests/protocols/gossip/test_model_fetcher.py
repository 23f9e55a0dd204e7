"""Penalties for bad offers and models."""

from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.gossip.local_model import PENALTY_BAD_MODEL
from p2pnode.protocols.gossip.versions import PENALTY_EQUIVOCATED
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import Gone, RecordKind, Records, Want
from tests.support.core import Bench, ban, bench_with, digest_of, merged, offer_of, roster_of

# --- penalties ------------------------------------------------------------------------------------


def test_invalid_model_is_penalized_and_not_served() -> None:
    bench = bench_with(2, 3)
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
    assert not bench.sent(Want, 9)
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
    seen = bench.status
    assert bench.gossip.models_ready == seen.parked == 0
    assert digest_of("two") not in merged(bench.round("more"))
    if stage in ("known", "fetching", "parked"):
        assert digest_of("one") not in merged(bench.all)
