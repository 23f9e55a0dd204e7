"""Whose models count: each member's as its own, whoever brings them; and who spoils merges again
and again.
"""

from __future__ import annotations

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.gossip.offers import PENALTY_BAD_OFFER
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import RecordKind, Records, Want
from tests.support.carrying import fetch, together
from tests.support.core import (
    SIZE,
    Bench,
    admission,
    carried,
    digest_of,
    identity,
    offer_of,
    roster_of,
)

ATTACKER = 1
HONEST = 2


def merged(effects: list[fx.Effect]) -> set[Digest]:
    return {one.digest for merge in Bench.of(fx.Merge, effects) for one in merge.inputs}


def test_each_member_counts_as_itself_whoever_brings_its_model() -> None:
    bench = together(1, roster=roster_of(1, 50, 51))
    for author in (1, 50, 51):
        fetch(bench, 1, author)
    assert merged(bench.train("mine")) == {digest_of((author, 1)) for author in (1, 50, 51)}


def test_of_who_is_no_member_nothing_is_taken() -> None:
    bench = together(ATTACKER, HONEST, roster=roster_of(ATTACKER, HONEST))
    bench.say(ATTACKER, carried(offer_of(50, 1)))
    assert (bench.gossip.offers_known, bench.score(ATTACKER)) == (0, 0), (
        "it may know of somebody whom we don't know yet"
    )
    assert not [one for one in bench.said(ATTACKER) if isinstance(one, Want)]
    bench.say(HONEST, Records(RecordKind.ADMISSION, (admission(50, at=9),), b""))
    bench.say(ATTACKER, carried(offer_of(50, 1)))
    assert [one.digest for one in bench.said(ATTACKER) if isinstance(one, Want)] == [
        digest_of((50, 1))
    ]


def test_who_offers_somebody_elses_model_as_its_own_is_at_fault() -> None:
    bench = together(ATTACKER, HONEST)
    bench.say(ATTACKER, offer_of(HONEST, 1))
    assert bench.score(ATTACKER) == PENALTY_BAD_OFFER
    assert bench.gossip.offers_known == 0


@pytest.mark.parametrize("messenger", [ATTACKER, HONEST], ids=["by itself", "by somebody else"])
def test_who_spoils_merges_again_and_again_is_named(messenger: int) -> None:
    bench = together(ATTACKER, HONEST, roster=roster_of(ATTACKER, HONEST))
    for number in range(1, 4):
        assert not bench.gossip.harmful
        fetch(bench, messenger, ATTACKER, number)
        fetch(bench, HONEST, HONEST, number)
        assert len(merged(bench.train(number))) == 2
        good = digest_of((HONEST, number))
        bad = digest_of((ATTACKER, number))
        bench.do(ev.Merged(digest_of(-number), SIZE, True, (good,), harmful=(bad,)))
    assert bench.gossip.harmful == (identity(ATTACKER).peer,)
    assert [
        one.peer for one in Bench.of(fx.Report, bench.all) if one.kind is fx.ReportKind.HARMFUL
    ] == [identity(ATTACKER).peer], "once"
    bench.do(ev.BanPeers((identity(ATTACKER).peer,), b""))
    assert not bench.gossip.harmful


def test_who_spoils_a_merge_now_and_then_is_not() -> None:
    bench = together(HONEST)
    for number in range(1, 13):
        fetch(bench, HONEST, HONEST, number)
        bench.train(number)
        digests = (digest_of((HONEST, number)),)
        bad = number % 2 == 0
        bench.do(
            ev.Merged(digest_of(-number), SIZE, not bad, digests, harmful=digests if bad else ())
        )
        assert not bench.gossip.harmful
