"""A whole core tolerates malformed frames in every link state, and floods of valid messages."""

import random
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.links import LinkState
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.gossip.rounds import Phase
from p2pnode.protocols.ledger.settings import ScalarsSettings
from p2pnode.protocols.membership.peer_scores import PeerScores
from p2pnode.protocols.wire.codec import decode, encode
from p2pnode.protocols.wire.identity import SIGNATURE_BYTES
from p2pnode.protocols.wire.limits import EDGE, LAPTOP, Limits
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import (
    Bye,
    Chunk,
    CloseReason,
    Contact,
    ForwardJoin,
    Gone,
    Have,
    Hello,
    Message,
    Neighbor,
    NeighborReply,
    Ping,
    Pong,
    RecordKind,
    Records,
    RecordVersionVector,
    Shuffle,
    SignedOffer,
    Want,
)
from tests import corpus
from tests.corpus.generated import GENERATED, GENERATED_SEED
from tests.support.core import (
    SCHEMA,
    SIZE,
    Bench,
    admission,
    ban,
    contact,
    digest_of,
    identity,
    offer_of,
    roster_of,
)
from tests.support.core_tables import check_tables

GREETING, OPEN, ACTIVE, CLOSING, UNKNOWN = range(1, 6)
KINDS = (
    fx.Dial,
    fx.Hangup,
    fx.Send,
    fx.SendBlob,
    fx.WriteChunk,
    fx.Discard,
    fx.TrainModel,
    fx.Merge,
    fx.Report,
    fx.StoreRecord,
    fx.Apply,
    fx.TakeSteps,
    fx.Fingerprint,
    fx.AppendLedger,
    fx.SaveSum,
    fx.Inspect,
    fx.RollBack,
    fx.TrimLedger,
    fx.Adopt,
)


def state(core: Core, number: int) -> LinkState | None:
    link = core._links.get(identity(number).peer)
    return link.state if link else None


def restore(bench: Bench) -> None:
    """Restore every link's state and clear all penalties."""
    bench.core._scores = PeerScores(bench.limits)
    if state(bench.core, GREETING) is not LinkState.GREETING:
        bench.down(GREETING)
        bench.up(GREETING)
    if state(bench.core, OPEN) is not LinkState.OPEN:
        bench.down(OPEN)
        bench.open(OPEN)
    if identity(ACTIVE).peer not in bench.core._membership.active:
        bench.down(ACTIVE)
        bench.befriend(ACTIVE)
    if state(bench.core, CLOSING) is not LinkState.CLOSING:
        bench.down(CLOSING)
        bench.open(CLOSING)
        bench.say(CLOSING, Bye(CloseReason.IDLE, ""))


def feed(frames: Iterable[bytes], *, refused: bool, **options: Any) -> int:
    """Send every frame on a link in every state, and return how many were penalized."""
    bench = Bench(**options)
    blamed = 0
    bench.tick()
    for data in frames:
        bench.tick(0.02)
        restore(bench)
        assert not bench.raw(CLOSING, data), "a closing link is ignored"
        assert not bench.raw(UNKNOWN, data), "a peer without a link is ignored"
        for number in (GREETING, OPEN, ACTIVE):
            before = bench.score(number)
            effects = bench.raw(number, data)
            assert all(isinstance(effect, KINDS) for effect in effects)
            reported = {effect.kind for effect in effects if isinstance(effect, fx.Report)}
            # A hello of another version is refused.
            fault = bench.score(number) > before or fx.ReportKind.REFUSED in reported
            blamed += fault
            assert fault or not refused, data[:40].hex()
            if refused:
                assert {type(effect) for effect in effects} <= {
                    fx.Report,
                    fx.Send,
                    fx.Hangup,
                    fx.Dial,
                    fx.TakeSteps,
                }
        bench.all.clear()
    check_tables(bench.core)
    return blamed


@pytest.mark.parametrize("every", [5, pytest.param(1, marks=pytest.mark.long)], ids=["few", "all"])
@pytest.mark.parametrize("scalars", [None, ScalarsSettings("log")], ids=["models", "scalars"])
def test_malformed_frames_are_penalized_in_every_link_state(
    scalars: ScalarsSettings | None, every: int
) -> None:
    frames = [*corpus.malformed().values()][::every]
    assert feed(frames, refused=True, scalars=scalars) == 3 * len(frames)


@pytest.mark.parametrize(
    "every", [37, pytest.param(8, marks=pytest.mark.long)], ids=["few", "many"]
)
@pytest.mark.parametrize("scalars", [None, ScalarsSettings("log")], ids=["models", "scalars"])
def test_generated_frames_never_raise(scalars: ScalarsSettings | None, every: int) -> None:
    frames = [*corpus.hostile().values(), *corpus.mutations(GENERATED // 2, GENERATED_SEED)][
        ::every
    ]
    assert feed(frames, refused=False, scalars=scalars) > len(frames)


# --- floods of well-formed messages ---------------------------------------------------------------


class Flood:
    """Peers that send arbitrary well-formed messages, and some malformed frames."""

    def __init__(self, seed: int, peers: int) -> None:
        self.draw = random.Random(seed)
        self.peers = range(1, peers + 1)
        self.names = 0
        self.offers = [offer_of(number, 1) for number in self.peers]

    def stranger(self) -> Contact:
        peer = identity(10_000 + self.draw.randrange(300)).peer
        return Contact(
            peer, (f"/ip4/1.2.3.4/tcp/{self.draw.randrange(65536)}",) * self.draw.randrange(4)
        )

    def offer(self, number: int) -> SignedOffer:
        match self.draw.randrange(8):
            case 0:
                return offer_of(
                    20_000 + self.draw.randrange(self.names + 3), self.draw.randrange(5), "same"
                )
            case 1:
                return offer_of(number, 0, size=SIZE + 1)
            case 2:
                good = self.draw.choice(self.offers)
                return SignedOffer(good.offer, good.body, bytes(SIGNATURE_BYTES), True)
            case 3 | 4:
                return self.draw.choice(self.offers)
            case _:
                made = offer_of(
                    number, self.draw.randrange(50), age=self.draw.randrange(1 << 48), pull=True
                )
                self.offers[self.draw.randrange(len(self.offers))] = made
                return made

    def message(self, number: int) -> Message:
        draw = self.draw
        digest = (
            draw.choice(self.offers).offer.digest
            if draw.random() < 0.8
            else Digest(draw.randbytes(32))
        )
        match draw.randrange(16):
            case 0 if draw.random() < 0.2:
                return Hello(bytes(16), SCHEMA, ())
            case 1 if draw.random() < 0.2:
                return Bye(draw.choice(list(CloseReason)), "flood")
            case 2:
                return ForwardJoin(self.stranger(), draw.randrange(17))
            case 3:
                return Neighbor(draw.random() < 0.3, draw.random() < 0.3)
            case 4:
                return NeighborReply(draw.random() < 0.5)
            case 5:
                return Shuffle(
                    tuple(self.stranger() for _ in range(draw.randrange(9))), draw.random() < 0.5
                )
            case 6:
                return draw.choice((Ping, Pong))(draw.getrandbits(32))
            case 7 | 8:
                return Want(
                    draw.choice((digest, digest_of("own"))), draw.randrange(3), draw.randrange(3)
                )
            case 9:
                return draw.choice((Gone, Have))(digest)
            case 14 if draw.random() < 0.3:
                return RecordVersionVector(
                    draw.choice(list(RecordKind)), draw.randbytes(8 * draw.randrange(9))
                )
            case 15 if draw.random() < 0.5:
                return Records(
                    RecordKind.BAN,
                    (ban(30_000 + draw.randrange(500), number, b"flood"),),
                    draw.randbytes(16),
                )
            case 15:
                self.names += 1
                return Records(
                    RecordKind.ADMISSION, (admission(20_000 + self.names, at=1000, by=number),), b""
                )
            case 10:
                return Chunk(
                    digest,
                    draw.randrange(3),
                    bytes(32 * draw.randrange(3)),
                    draw.randbytes(draw.choice((0, 5, SIZE))),
                )
            case _:
                return self.offer(number)

    def frame(self, number: int) -> bytes:
        data = encode(self.message(number))
        return data[: self.draw.randrange(len(data))] if self.draw.random() < 0.02 else data


def answer(bench: Bench, effects: list[fx.Effect], draw: random.Random) -> None:
    """Act as a driver without delays: complete disk and training jobs, and close links."""
    for effect in list(effects):
        match effect:
            case fx.Dial(peer, addresses):
                bench.do(ev.DialFailed(peer, addresses, "no"))
            case fx.Hangup(peer, reason) if draw.random() < 0.7:
                answer(bench, bench.do(ev.PeerDown(peer, reason)), draw)
            case fx.Send(peer, data) if data[1] == Want.TYPE and draw.random() < 0.5:
                want = decode(data, bench.limits)
                number = next(n for n in range(1, 41) if identity(n).peer == peer)
                names = [
                    name
                    for name in (*((number, s) for s in range(50)), "same")
                    if digest_of(name) == want.digest
                ]
                for name in names:
                    answer(bench, bench.chunk(number, name), draw)
            case fx.Merge(_, inputs):
                faults = tuple(
                    (model.digest, "not finite") for model in inputs if draw.random() < 0.2
                )
                used = tuple(model.digest for model in inputs)
                answer(
                    bench,
                    bench.do(ev.Merged(digest_of("own"), SIZE, draw.random() < 0.5, used, faults)),
                    draw,
                )


@pytest.mark.long
@pytest.mark.parametrize(
    ("limits", "peers", "invited"), [(LAPTOP, 40, False), (LAPTOP, 40, True), (EDGE, 8, True)]
)
def test_every_table_stays_within_its_limit_under_a_flood(
    limits: Limits, peers: int, invited: bool
) -> None:
    limits = replace(limits, penalty_half_life_s=2.0, roster_max=100, bans_max=20)
    roster = roster_of(*range(1, peers + 1), limits=limits) if invited else None
    bench = Bench(limits=limits, roster=roster)
    flood = Flood(1, peers)
    draw = flood.draw
    bench.tick()
    heard = faults = 0
    merged: Counter[Digest] = Counter()
    for step in range(5000):
        number = draw.choice(flood.peers)
        if state(bench.core, number) is not LinkState.OPEN or draw.random() < 0.005:
            bench.down(number)
            bench.up(number, dialed=draw.random() < 0.1)
            bench.hello(number)
        heard += state(bench.core, number) is LinkState.OPEN
        effects = bench.raw(number, flood.frame(number), after=draw.choice((0.0, 0.001, 0.2)))
        answer(bench, effects, draw)
        if draw.random() < 0.002:
            answer(bench, bench.do(ev.BulkAllowed(draw.random() < 0.8)), draw)
        if draw.random() < 0.02 and bench.gossip.phase is Phase.TRAINING:
            answer(bench, bench.train("own"), draw)
        if draw.random() < 0.1:
            answer(bench, bench.tick(max(0.0, bench.core.deadline - bench.now)), draw)
            assert bench.core.deadline > bench.now
        faults += sum(1 for r in Bench.of(fx.Report, effects) if r.kind is fx.ReportKind.PEER_FAULT)
        merged.update(
            model.digest for merge in Bench.of(fx.Merge, bench.all) for model in merge.inputs
        )
        bench.all.clear()
        if step % 5 == 0:
            check_tables(bench.core)
    assert heard > 1250
    assert faults > 250
    del merged[digest_of("same")]  # of many authors
    assert len(merged) > 10
    assert set(merged.values()) == {1}, (
        "S2: every other model is of one author and one sequence number"
    )


def test_addresses_in_hellos_are_bounded() -> None:
    bench = Bench()
    bench.up(1)
    bench.say(1, Hello(bytes(16), SCHEMA, tuple(contact(n).addresses[0] for n in range(5))))
    assert bench.core.status(0).faults == {"Hello.addresses of 5, not 0 to 4": 1}


def test_unresponsive_neighbor_does_not_block_other_peers() -> None:
    bench = Bench(contacts=(1, 2, 3))
    bench.tick()
    for number in (1, 2, 3):
        bench.open(number, dialed=True)
        bench.say(number, Neighbor(urgent=True, newcomer=False))
    bench.say(1, Shuffle((contact(4),), reply=False))
    bench.wait(1.0)
    assert identity(4).peer in {dial.peer for dial in Bench.of(fx.Dial, bench.all)}
