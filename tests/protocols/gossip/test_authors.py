"""Whose models are accepted, and how authors of harmful models are reported."""

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.gossip.offers import PENALTY_BAD_OFFER
from p2pnode.protocols.wire.messages import Neighbor, RecordKind, Records, Want
from tests.support.core import (
    SIZE,
    Bench,
    admission,
    bench_with,
    digest_of,
    identity,
    merged,
    offer_of,
    roster_of,
)

ATTACKER = 1
HONEST = 2


def test_offer_from_non_member_is_ignored_until_its_admission() -> None:
    bench = bench_with(HONEST, roster=roster_of(HONEST))
    bench.open(50)
    bench.say(50, Neighbor(urgent=True, newcomer=True))
    bench.say(50, offer_of(50, 1))
    assert (bench.gossip.offers_known, bench.score(50)) == (0, 0)
    assert not bench.sent(Want, 50)
    bench.say(HONEST, Records(RecordKind.ADMISSION, (admission(50, at=9),), b""))
    bench.say(50, offer_of(50, 1))
    assert Want(digest_of((50, 1)), 0, 1) in bench.said(50)


def test_relayed_offer_is_ignored() -> None:
    bench = bench_with(ATTACKER)
    assert not bench.offer(ATTACKER, offer_of(HONEST, 1))
    assert bench.gossip.offers_known == 0


def test_offering_another_authors_model_is_penalized() -> None:
    bench = bench_with(ATTACKER, HONEST)
    bench.say(ATTACKER, offer_of(HONEST, 1))
    assert bench.score(ATTACKER) == PENALTY_BAD_OFFER
    assert bench.gossip.offers_known == 0


def test_repeatedly_harmful_author_is_reported() -> None:
    bench = bench_with(ATTACKER, HONEST, roster=roster_of(ATTACKER, HONEST))
    for number in range(1, 4):
        assert not bench.gossip.harmful
        bench.deliver(ATTACKER, number)
        bench.deliver(HONEST, number)
        assert len(merged(bench.train(number))) == 2
        good = digest_of((HONEST, number))
        bad = digest_of((ATTACKER, number))
        bench.do(ev.Merged(digest_of(-number), SIZE, True, (good,), harmful=(bad,)))
    assert bench.gossip.harmful == (identity(ATTACKER).peer,)
    assert [
        report.peer
        for report in Bench.of(fx.Report, bench.all)
        if report.kind is fx.ReportKind.HARMFUL
    ] == [identity(ATTACKER).peer], "once"
    bench.do(ev.BanPeer(identity(ATTACKER).peer, b""))
    assert not bench.gossip.harmful


def test_occasionally_harmful_author_is_not_reported() -> None:
    bench = bench_with(HONEST)
    for number in range(1, 13):
        bench.deliver(HONEST, number)
        bench.train(number)
        digests = (digest_of((HONEST, number)),)
        bad = number % 2 == 0
        bench.do(
            ev.Merged(digest_of(-number), SIZE, not bad, digests, harmful=digests if bad else ())
        )
        assert not bench.gossip.harmful
