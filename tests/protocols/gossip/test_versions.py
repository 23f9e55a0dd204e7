"""Equivocation is detected, and a node whose clock went back raises its sequence number."""

from dataclasses import replace
from random import Random

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.gossip.local_model import RAISES_MAX, START_ROOM
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.gossip.versions import MergedVersions
from p2pnode.protocols.modest.settings import ModestSettings
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Offer, SignedOffer
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE
from tests.support.core import Bench, bench_with, identity, offer_of
from tests.support.fake_nodes import fake_swarm

NUMBERS = 40  # The total number that is remembered.


def test_equivocation_is_detected_while_the_first_version_is_remembered() -> None:
    draw = Random(1)
    versions = MergedVersions(replace(LAPTOP, authors_max=NUMBERS))
    first_digests: dict[tuple[int, int], Digest] = {}
    for _ in range(3000):
        author = draw.randrange(5)
        sequence = draw.choice([0, 1, 255, 256, 2**63])
        # Looks like a number within.
        digest = Digest(bytes([draw.randrange(2)]) + bytes(23) + (256).to_bytes(8, "big"))
        offer = Offer(identity(author).peer, sequence, 1, 1, digest, 1)
        who = author, sequence
        assert versions.equivocates(offer) == (
            who in first_digests and first_digests[who] != digest
        )
        if versions.equivocates(offer):
            versions.record_equivocation(SignedOffer(offer, b"", b"", False))
            assert not versions.equivocates(offer), "the equivocation is reported only once"
        versions.record_signed(offer)
        first_digests[who] = digest
    assert versions.num_rows == len(first_digests) == 25


def test_least_recently_seen_author_is_evicted_first() -> None:
    versions = MergedVersions(replace(LAPTOP, authors_max=NUMBERS))
    first = Digest(b"a" * 32)
    second = Digest(b"b" * 32)
    for author in range(2):
        for sequence in range(NUMBERS // 2 + 10 * author):
            versions.record_signed(Offer(identity(author).peer, sequence, 1, 1, first, 1))
    assert versions.num_rows == NUMBERS
    found = [
        versions.equivocates(Offer(identity(0).peer, sequence, 1, 1, second, 1))
        for sequence in range(NUMBERS // 2)
    ]
    assert found == [False] * 10 + [True] * 10
    assert all(
        versions.equivocates(Offer(identity(1).peer, sequence, 1, 1, second, 1))
        for sequence in range(30)
    )


# --- a clock that went back -----------------------------------------------------------------------

# Sequence numbers of two starts.
NEW = 2000 << 21
OLD = 1000 << 21


@pytest.mark.parametrize(
    "mode", [GossipSettings(cycle_s=0.5), ModestSettings(trainers=3)], ids=["models", "modest"]
)
def test_others_learn_again_from_a_node_whose_clock_went_back(mode: object) -> None:
    swarm = fake_swarm(3, modes=(mode,), sequence=NEW)
    swarm.run(20)
    swarm.stop(1)
    swarm.run(1)
    swarm.start(1, sequence=OLD)
    swarm[1].learned.clear()
    swarm.run(30)
    merged = {model.digest for merge in swarm.effects(fx.Merge, 0, 2) for model in merge.inputs}
    assert merged & swarm[1].learned
    assert swarm[1].core.status(swarm.now).sequence > NEW


def test_outdated_author_is_notified_once() -> None:
    bench = bench_with(1)
    newest = offer_of(1, 9)
    bench.say(1, newest)
    bench.chunk(1, (1, 9))
    bench.round("a")
    assert newest in bench.said(1, bench.say(1, offer_of(1, 5)))
    for sequence in (6, 9, 5, 10):
        assert newest not in bench.said(1, bench.say(1, offer_of(1, sequence)))


def test_sequence_is_raised_only_by_newer_own_offers_and_only_a_few_times() -> None:
    bench = bench_with(1, 2, sequence=NEW)
    bench.say(1, offer_of(0, OLD))
    assert bench.core.status(0).sequence == NEW, "a replayed offer is ignored"
    bench.say(2, replace(offer_of(0, 2 * NEW), signature=bytes(64)))
    assert (bench.core.status(0).sequence, bench.score(2)) == (NEW, PENALTY_SIGNATURE)
    for _ in range(RAISES_MAX):
        before = bench.core.status(0).sequence
        [report] = Bench.of(fx.Report, bench.say(1, offer_of(0, before + 5)))
        assert (report.kind, bench.core.status(0).sequence) == (
            fx.ReportKind.OUTDATED,
            before + 5 + START_ROOM,
        )
    last = bench.core.status(0).sequence
    [report] = Bench.of(fx.Report, bench.say(1, offer_of(0, last + 5)))
    assert (report.kind, bench.core.status(0).sequence) == (fx.ReportKind.COPIED, last), (
        "another node uses this identity"
    )
    assert bench.score(1) == 0
