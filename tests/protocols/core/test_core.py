"""The composed core: determinism, deadlines, the driver contract, and learning in a swarm."""

import random
import re

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.links import LinkState
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.settings import CoreSettings, swarm_digest
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.gossip.rounds import Phase
from p2pnode.protocols.wire.codec import VERSION, decode, encode
from p2pnode.protocols.wire.limits import EDGE, LAPTOP
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import (
    Bye,
    CloseReason,
    Contact,
    Hello,
    IdentityInUse,
    Neighbor,
    NeighborReply,
    Ping,
    Pong,
    RecordKind,
    Records,
    RecordVersionVector,
    SignedOffer,
)
from tests.support.core import (
    SCHEMA,
    SIZE,
    SWARM,
    Bench,
    address,
    admission,
    ban,
    contact,
    digest_of,
    gossip_mode,
    identity,
    offer_of,
    roster_of,
)
from tests.support.core_tables import check_tables
from tests.support.fake_nodes import fake_swarm


@pytest.mark.slow
def test_swarm_learns_without_violations() -> None:
    swarm = fake_swarm(6, size=300_000)
    swarm.run(12)
    for core in swarm.cores.values():
        seen = core.status(swarm.now)
        assert gossip_mode(core).status().merges > 5
        assert seen.age >= seen.steps
        assert seen.active_count == 5
        assert not seen.faults
        assert max(p.offers for p in seen.peers) > 0
        assert max(p.merges for p in seen.peers) > 0
    assert not swarm.faults + swarm.reports(fx.ReportKind.TRANSFER_FAILED)


def test_lone_node_keeps_training() -> None:
    bench = Bench()
    bench.tick()
    for sequence in range(1, 5):
        bench.round(sequence)
        assert bench.core.status(0).sequence == sequence
    assert bench.gossip.phase is Phase.TRAINING
    assert bench.core.status(0).age == 80


@pytest.mark.parametrize(
    "event",
    [ev.Merged(digest_of("x"), SIZE, True, ())],
    ids=["merged"],
)
def test_unrequested_job_result_is_an_assertion_error(event: ev.Event) -> None:
    bench = Bench()
    bench.tick()
    with pytest.raises(AssertionError, match="requested"):
        bench.do(event)


def test_second_link_to_a_peer_is_an_assertion_error() -> None:
    bench = Bench()
    bench.up(1)
    with pytest.raises(AssertionError, match="one link"):
        bench.up(1)


def test_duplicate_identity_is_reported_to_the_connected_copy() -> None:
    bench = Bench()
    bench.do(ev.IdentityShared(identity(1).peer))
    assert bench.said(1) == [], "no peer is connected"
    bench.befriend(1)
    bench.do(ev.IdentityShared(identity(1).peer))
    assert bench.said(1) == [IdentityInUse()]
    (report,) = bench.of(fx.Report, bench.say(1, IdentityInUse()))
    assert (report.kind, report.peer) == (fx.ReportKind.COPIED, identity(1).peer)


def test_invalid_addresses_are_not_advertised() -> None:
    wrong = ("no multiaddr", "/" + "x" * 300, "/ä", "/\n")
    model = ModelState(digest_of("initial"), SIZE)
    contacts = (Contact(identity(5).peer, (*wrong, address(5))), Contact(identity(6).peer, wrong))
    settings = CoreSettings(swarm=SWARM, schema=SCHEMA, samples=1, model_bytes_max=SIZE)
    core = Core(
        identity=identity(0),
        settings=settings,
        model=model,
        randomness=random.Random(1),
        now=0.0,
        addresses=(*wrong, address(0)),
        contacts=contacts,
    )
    hello = [
        decode(e.data, LAPTOP)
        for e in core.handle(ev.PeerUp(identity(1).peer, "/x", False), 0.0)
        if isinstance(e, fx.Send)
    ]
    assert [m.addresses for m in hello if isinstance(m, Hello)] == [(address(0),)]
    assert core.status(0.0).known == (contact(5),)


# --- any sequence of events -----------------------------------------------------------------------

PEERS = st.integers(1, 9)
TIMES = st.sampled_from((0.0, 1e-9, 0.01, 1.0, 4.999, 5.0, 10.0, 61.0, 700.0))
MESSAGES = st.sampled_from(
    [
        Hello(swarm_digest(SWARM), b"schema of tests!", (address(3),)),
        Hello(bytes(16), bytes(16), ()),
        Bye(CloseReason.IDLE, ""),
        Bye(CloseReason.OTHER_SWARM, "x"),
        Bye(CloseReason.LEAVING, "x"),
        Neighbor(True, True),
        Neighbor(False, False),
        NeighborReply(True),
        NeighborReply(False),
        Ping(1),
        Pong(1),
        RecordVersionVector(RecordKind.BAN, bytes(8)),
        *(
            Records(RecordKind.BAN, (ban(victim, by),), b"")
            for by, victim in ((1, 2), (2, 1), (3, 4), (4, 9), (5, 0))
        ),
        *(Records(RecordKind.ADMISSION, (admission(member),), bytes(8)) for member in (7, 8)),
    ]
)


class Anything(RuleBasedStateMachine):
    """Feeds one core any event that a correct driver may send, in any order and at any time."""

    def __init__(self) -> None:
        super().__init__()
        self.bench = Bench(limits=EDGE, roster=roster_of(*range(1, 7)))
        self.up: set[int] = set()
        self.dials: list[fx.Dial] = []
        self.jobs: list[ev.Event] = []
        self.said: set[int] = set()
        self.offered: dict[int, Digest] = {}
        self.take(self.bench.tick())

    def take(self, effects: list[fx.Effect]) -> None:
        for effect in effects:
            match effect:
                case fx.Dial():
                    self.dials.append(effect)
                case fx.TrainModel(steps):
                    name = len(self.bench.all)
                    self.jobs.append(ev.ModelTrained(digest_of(name), SIZE, steps, 0.5))
                case fx.Merge(_, inputs):
                    self.jobs.append(
                        ev.Merged(
                            digest_of(len(self.bench.all)),
                            SIZE,
                            True,
                            tuple(i.digest for i in inputs),
                        )
                    )
        for number in self.up:
            for message in self.bench.said(number, effects):
                if isinstance(message, SignedOffer) and message.offer.author == identity(0).peer:
                    offer = message.offer
                    assert self.offered.setdefault(offer.sequence, offer.digest) == offer.digest, (
                        "S3"
                    )

    @rule(number=PEERS, dialed=st.booleans())
    def peer_up(self, number: int, dialed: bool) -> None:
        if number not in self.up:
            self.up.add(number)
            self.dials = [dial for dial in self.dials if dial.peer != identity(number).peer]
            self.take(self.bench.up(number, dialed=dialed))

    @rule(number=PEERS)
    def peer_down(self, number: int) -> None:
        if number in self.up:
            self.up.discard(number)
            self.take(self.bench.down(number))

    @precondition(lambda self: self.dials)
    @rule()
    def dial_fails(self) -> None:
        dial = self.dials.pop(0)
        self.take(self.bench.do(ev.DialFailed(dial.peer, dial.addresses, "no")))

    @rule(number=PEERS, message=MESSAGES)
    def says(self, number: int, message: Hello) -> None:
        self.take(self.bench.say(number, message))

    @rule(number=PEERS, sequence=st.integers(0, 3), pull=st.booleans())
    def offers(self, number: int, sequence: int, pull: bool) -> None:
        self.take(self.bench.say(number, offer_of(number, sequence, pull=pull)))
        self.take(self.bench.chunk(number, (number, sequence)))

    @rule(numbers=st.lists(PEERS, max_size=3))
    def join(self, numbers: list[int]) -> None:
        self.take(self.bench.do(ev.Join(tuple(map(address, numbers)))))

    @precondition(lambda self: self.jobs)
    @rule()
    def job_done(self) -> None:
        job = self.jobs.pop(0)
        self.take(self.bench.do(job))

    @rule(after=TIMES)
    def time(self, after: float) -> None:
        self.take(self.bench.tick(after))

    @rule()
    def due(self) -> None:
        if self.bench.core.deadline < float("inf"):
            self.take(self.bench.tick(max(0.0, self.bench.core.deadline - self.bench.now)))
            assert self.bench.core.deadline > self.bench.now, "a busy loop"

    @rule(number=PEERS, secret=st.binary(max_size=2))
    def ban(self, number: int, secret: bytes) -> None:
        peer = identity(number).peer
        self.take(self.bench.do(ev.BanPeer(peer, secret)))

    @rule(bulk=st.booleans())
    def metered(self, bulk: bool) -> None:
        self.take(self.bench.do(ev.BulkAllowed(bulk)))

    @rule(chance=st.integers(0, 30))
    def leave(self, chance: int) -> None:
        if chance == 0:
            self.take(self.bench.do(ev.Leave()))

    @invariant()
    def nothing_spins_or_grows(self) -> None:
        core = self.bench.core
        assert core.deadline > self.bench.now
        check_tables(core)
        assert len(core._membership.dialer.in_flight) <= len(self.dials), (
            "every dial slot belongs to a dial"
        )
        for link in core._membership.active.values():
            assert core._links[link.peer] is link
            assert link.state is LinkState.OPEN
        assert all(peer not in core._membership.active for peer in core._membership.passive)
        assert identity(0).peer not in core._membership.passive
        barred = core._roster.barred
        assert not any(
            peer in core._membership.active or peer in core._membership.passive for peer in barred
        )
        assert all(
            core._links[peer].state is LinkState.CLOSING for peer in barred if peer in core._links
        )
        assert core._server.bulk or not core._transfers.fetching


TestAnything = Anything.TestCase
TestAnything.settings = settings(max_examples=20, stateful_step_count=60, deadline=None)


@pytest.mark.parametrize(
    ("version", "farewell", "expected"),
    [
        (VERSION + 1, "I am ann", f"^ann: it speaks version {VERSION + 1} .* upgrade p2pnode here"),
        (1, "you speak another version", "it speaks version 1 .* upgrade p2pnode there"),
        (0, None, "it speaks version 0"),
    ],
)
def test_a_peer_of_another_version_is_refused_by_name_and_without_a_penalty(
    version: int, farewell: str | None, expected: str
) -> None:
    bench = Bench()
    bench.up(1)
    bench.raw(1, bytes((version, 1)) + b"its hello")
    assert [m.reason for m in bench.sent(Bye, 1)] == [CloseReason.OTHER_VERSION]
    bench.raw(1, bytes((version, 99)) + b"whatever else that version says")
    if farewell is None:
        bench.down(1)
    else:
        bench.raw(1, bytes((version,)) + encode(Bye(CloseReason.OTHER_VERSION, farewell))[1:])
    (report,) = Bench.of(fx.Report, bench.all)
    assert report.kind is fx.ReportKind.REFUSED
    assert re.search(expected, f"{report.peer_name}: {report.text} {' '.join(report.hints)}")
    assert bench.score(1) == 0
