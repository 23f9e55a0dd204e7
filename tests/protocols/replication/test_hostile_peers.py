"""Well-formed but malicious ledger messages overflow no table and stop no node."""

import random
import time
from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.links import LinkState
from p2pnode.protocols.ledger.settings import ScalarsSettings, SparseSettings
from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.replication.messages import (
    ASK_ITEMS_MAX,
    COUNT_MAX,
    BatchesKind,
    BatchRequest,
    Forward,
    LedgerCheckpointOffer,
    LedgerCheckpointRequest,
    LedgerSummary,
    Prune,
    SignedBatches,
    VectorKind,
    VectorTotals,
    VersionVector,
    split_into_frames,
)
from p2pnode.protocols.replication.peer_state import HANDSHAKE_S_MAX
from p2pnode.protocols.replication.repair import IN_FLIGHT_S
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.entries import AuthorSummary, SignedBatch
from p2pnode.protocols.wire.limits import EDGE, LAPTOP, Limits
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Message, Neighbor, Ping, Pong
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE
from tests.support.core import SCOPE, Bench, bench_with, identity, log_of
from tests.support.core_tables import check_tables
from tests.support.cpu import slowdown
from tests.support.fake_ledgers import signed, small, some_codes, sparse_entry

AUTHORS = 60
SETTINGS = ScalarsSettings("log", batch_entries=16, batch_wait_s=0.5)


def push(*batches: SignedBatch) -> SignedBatches:
    return SignedBatches(batches, BatchesKind.PUSH)


class Attackers:
    """Peers that send arbitrary well-formed messages."""

    def __init__(self, bench: Bench, seed: int) -> None:
        self.bench = bench
        self.draw = random.Random(seed)
        self.counts = dict.fromkeys(range(100, 100 + AUTHORS), 0)

    def tag(self) -> bytes:
        known = self.draw.random() < 0.7
        return (
            self.bench.ledger.ledger.tag(log_of(100 + self.draw.randrange(AUTHORS)))
            if known
            else self.draw.randbytes(20)
        )

    def number(self) -> int:
        return self.draw.choice((0, 1, 16, 255, 256, 512, 1 << 20, (1 << 48) - 2000))

    def run(self) -> SignedBatch:
        draw = self.draw
        author = 100 + self.draw.randrange(AUTHORS)
        first = (
            self.counts[author]
            if draw.random() < 0.8
            else draw.choice((0, *[300, 4000, 1 << 40] * 7))
        )
        codes = some_codes(draw.choice((1, 16, 40)), draw.random())
        batch = signed(author, first, codes)
        if first == self.counts[author]:
            self.counts[author] += len(codes)
        match draw.randrange(12):
            case 0:
                return replace(batch, signature=bytes(64))
            case 1:
                return replace(batch, payload=draw.randbytes(len(batch.payload)))
        return batch

    def message(self) -> Message:
        draw = self.draw
        match draw.randrange(10):
            case 0:
                some = [draw.randbytes(16) for _ in range(3)]
                return LedgerSummary(some[0], self.number(), some[1], some[2], draw.random() < 0.3)
            case 1 | 5:
                rows = []
                for _ in range(draw.randrange(40)):
                    base, count = sorted((self.number(), self.number()))
                    rows.append(
                        AuthorSummary(
                            self.tag(),
                            base if draw.random() < 0.2 else 0,
                            count,
                            draw.randbytes(16),
                        )
                    )
                rows = [row for _, row in sorted({row.tag: row for row in rows}.items())]
                kind = draw.choice(list(VectorKind))
                totals = VectorTotals(len(rows), self.number(), draw.randbytes(16))
                is_last = kind >= VectorKind.OPEN and draw.random() < 0.7
                return VersionVector(tuple(rows), kind, totals if is_last else None)
            case 2:
                return BatchRequest(
                    tuple(
                        (self.tag(), self.number(), self.number())
                        for _ in range(1 + draw.randrange(8))
                    )
                )
            case 3:
                return Prune(tuple(self.tag() for _ in range(1 + draw.randrange(5))))
            case 7:
                receivers = (identity(draw.randrange(8)).peer for _ in range(draw.randrange(5)))
                return Forward(self.tag(), tuple(receivers))
            case 4:
                fork = signed(100 + draw.randrange(5), 0, some_codes(48, draw.random()))
                return push(fork)
            case 6:
                return draw.choice(
                    (
                        LedgerCheckpointRequest(self.number()),
                        LedgerCheckpointOffer(Digest(draw.randbytes(32)), 1 + self.number()),
                    )
                )
        return SignedBatches(
            tuple(self.run() for _ in range(1 + draw.randrange(4))), draw.choice(list(BatchesKind))
        )


def answer(bench: Bench, draw: random.Random) -> None:
    """Carry out the effects so far. Those that follow from them are left for the next call."""
    effects = bench.all
    bench.all = []
    for effect in effects:
        match effect:
            case fx.Dial(peer, addresses):
                bench.do(ev.DialFailed(peer, addresses, "no"))
            case fx.Hangup(peer, reason):
                bench.do(ev.PeerDown(peer, reason))
            case fx.Apply():
                bench.do(ev.Applied())
            case fx.TakeSteps(first, count):
                bench.do(ev.StepsTaken(first, some_codes(min(count, 3), draw.random()), 1.0))
            case fx.Fingerprint():
                bench.do(ev.Fingerprinted(bytes(16)))
            case fx.SaveSum():
                bench.do(ev.SumSaved(Digest(draw.randbytes(32)), 1000))


@pytest.mark.slow
@pytest.mark.parametrize(
    "limits", [LAPTOP, pytest.param(EDGE, marks=pytest.mark.long)], ids=["laptop", "edge"]
)
def test_tables_stay_bounded_under_fuzzed_messages(limits: Limits) -> None:
    tight = small(
        limits,
        penalty_half_life_s=0.1,
        ledger_logs_max=40,
        ledger_bytes_max=20_000,
    )
    bench = bench_with(limits=tight, scalars=SETTINGS)
    attackers = Attackers(bench, 1)
    draw = random.Random(2)
    sent_count = 0
    for step in range(1600):
        number = 1 + draw.randrange(6)
        link = bench.core._links.get(identity(number).peer)
        if link is None or link.state is not LinkState.OPEN:
            bench.down(number)
            bench.open(number)
            bench.say(number, Neighbor(urgent=True, newcomer=False))
            bench.tick(0.01)  # Penalties must decay even while all attackers are locked out.
            continue
        sent_count += 1
        bench.raw(number, encode(attackers.message()), after=draw.choice((0.0, 0.01, 0.2)))
        if draw.random() < 0.05:
            bench.tick(max(0.0, bench.core.deadline - bench.now))
            assert bench.core.deadline > bench.now
        answer(bench, draw)
        if step % 5 == 0:
            check_tables(bench.core)
    status = bench.ledger.status()
    assert sent_count > 600
    assert status.entries > 200
    assert status.compactions
    assert status.own_steps > 200


def test_penalizes_forgery_but_not_forwarding_a_fork() -> None:
    bench = bench_with(1, 2, 3, scalars=SETTINGS)
    bench.say(1, push(replace(signed(9, 0, some_codes(16, "a")), signature=bytes(64))))
    assert bench.score(1) == PENALTY_SIGNATURE
    for count in (16, 32):
        bench.say(3, push(signed(9, 0, some_codes(count, count))))
    assert bench.score(3) == 0


def test_requests_a_gap_and_keeps_later_batches() -> None:
    bench = bench_with(1, 2, scalars=SETTINGS)
    bench.say(1, VersionVector((), VectorKind.AGREE))
    batches = [signed(9, 16 * i, some_codes(16, i)) for i in range(4)]
    bench.say(1, push(batches[0]))
    assert [type(message) for message in bench.said(2)] == [VersionVector], (
        "the peer is notified of a new author, and may request it"
    )
    bench.say(2, push(batches[0]))
    assert [type(message) for message in bench.said(2)] == [Prune]
    bench.say(1, push(batches[1]))
    assert not bench.said(2), "once"
    bench.say(1, push(batches[3]))
    (ask,) = bench.said(1)
    assert isinstance(ask, BatchRequest)
    assert [places for _, *places in ask.wants] == [[32, 48]]
    bench.say(1, SignedBatches((batches[2],), BatchesKind.END))
    assert not bench.said(1)
    status = bench.ledger.status()
    assert (status.entries, status.missing, status.copies) == (64, 0, 1)


def test_waits_for_a_push_before_requesting() -> None:
    bench = bench_with(1, 2, scalars=SETTINGS)
    bench.say(1, push(signed(9, 0, some_codes(16, 0))))
    row = AuthorSummary(bench.ledger.ledger.tag(log_of(9)), 0, 32, bytes(16))
    bench.say(2, VersionVector((row,), VectorKind.AGREE))
    assert not bench.sent(BatchRequest, 2), "peer 1 may be pushing it"
    bench.wait(IN_FLIGHT_S + 2 * HANDSHAKE_S_MAX)
    ask = next(message for message in bench.sent(BatchRequest, 2, bench.all))
    assert ask.wants == ((row.tag, 16, COUNT_MAX),)


def test_answer_fits_the_window_and_resubscribes_the_peer() -> None:
    bench = bench_with(1, 2, scalars=SETTINGS)

    def pong(after: float = 0.01) -> None:
        for message in bench.said(2):
            if isinstance(message, Ping):
                bench.say(2, Pong(message.token), after=after)

    for i in range(400):
        bench.say(1, push(signed(9, 1024 * i, some_codes(1024, i))), after=0.02)
        pong()
    tag = bench.ledger.ledger.tag(log_of(9))
    bench.say(2, BatchRequest(((tag, 1024 * 400, COUNT_MAX),)))
    pong()
    bench.say(2, Prune((tag,)))
    bench.say(1, push(signed(9, 1024 * 400, some_codes(16, "x"))))
    assert not bench.said(2)
    frames = []
    for _ in range(12):
        bench.say(2, BatchRequest(((tag, 0, COUNT_MAX), (bytes(20), 0, COUNT_MAX))), after=0.1)
        parts = [message.kind for message in bench.sent(SignedBatches, 2)]
        assert parts == [BatchesKind.ANSWER] * (len(parts) - 1) + [BatchesKind.FULL]
        frames.append(len(parts))
        pong(after=20.0)
    assert 8 <= frames[0] <= LAPTOP.answer_frames_max, "a fast link gets a full window"
    assert frames[-1] == 1, "a congested link gets less"
    for _ in range(12):
        bench.say(2, BatchRequest(((tag, 0, 1),)), after=1.0)
        pong()
    bench.say(1, push(signed(9, 1024 * 400 + 16, some_codes(16, "y"))))
    assert [type(message) for message in bench.said(2)] == [SignedBatches]
    effects = [bench.say(2, BatchRequest(((tag, 0, COUNT_MAX),))) for _ in range(100)]
    assert sum(map(len, effects)) < 60 * LAPTOP.answer_frames_max, (
        "requests cannot cause unlimited traffic"
    )


def test_forgets_claims_that_a_peer_cannot_serve() -> None:
    bench = bench_with(1, scalars=SETTINGS)
    bench.say(
        1,
        VersionVector((AuthorSummary(bytes(range(20)), 0, 1 << 40, bytes(16)),), VectorKind.AGREE),
    )
    (ask,) = bench.said(1)
    assert isinstance(ask, BatchRequest)
    status = bench.ledger.status()
    assert status.missing == 1 << 40
    bench.say(1, SignedBatches((), BatchesKind.END), after=0.1)
    status = bench.ledger.status()
    assert status.missing == 0
    assert not bench.said(1)


@pytest.mark.parametrize(
    "answer",
    [
        Ping(1),
        SignedBatches((), BatchesKind.END),
        SignedBatches((signed(8, 5, b"a"),), BatchesKind.ANSWER),
    ],
)
def test_false_claim_about_the_local_log_does_not_stop_training(
    answer: Message,
) -> None:
    """The claim is plausible after a restored backup, but the node waits only for a while."""
    bench = bench_with(1, scalars=SETTINGS)
    claim = VersionVector(
        (AuthorSummary(bench.ledger.ledger.tag(log_of(0)), 0, 1 << 20, bytes(16)),),
        VectorKind.AGREE,
    )
    bench.say(1, claim)
    assert not Bench.of(fx.TakeSteps, bench.do(ev.StepsTaken(0, b"", 1.0), after=1.0))
    for _ in range(100):
        bench.wait(0.9)
        bench.say(1, answer)
        bench.say(1, claim)
    for _ in Bench.of(fx.Fingerprint, bench.all):
        bench.do(ev.Fingerprinted(bytes(16)))
    assert len(Bench.of(fx.TakeSteps, bench.all)) == 2


def test_slow_answer_does_not_block_other_peers() -> None:
    bench = bench_with(1, 2, scalars=SETTINGS)
    claim = VersionVector(
        (AuthorSummary(bench.ledger.ledger.tag(log_of(9)), 0, 1024, bytes(16)),), VectorKind.AGREE
    )
    for _ in range(40):
        for number in (1, 2):
            bench.say(number, claim)
        bench.say(
            1, SignedBatches((signed(8, 0, some_codes(1, "a")),), BatchesKind.ANSWER), after=0.9
        )
        bench.tick()
    assert bench.sent(BatchRequest, 2, bench.all)


@pytest.mark.realtime
def test_requests_and_claims_cost_little_cpu_time() -> None:
    """Regression test: a frame that repeated authors took 2 s to pack or hash their batches."""
    code = SparseCode(2000)
    bench = bench_with(1, 2, scalars=SparseSettings(code.name))
    payload = code.pack(sparse_entry(code, 0))
    batches = [sign_batch(identity(9), SCOPE, step, 1, payload) for step in range(799)]
    for group in split_into_frames(batches, LAPTOP):
        bench.say(1, SignedBatches(group, BatchesKind.PUSH), after=0.02)
    tag = bench.ledger.ledger.tag(log_of(9))
    for _ in range(30):  # The peer answers quickly, so its window is large.
        bench.say(2, BatchRequest(((tag, 0, COUNT_MAX),)), after=0.1)
        for ping in bench.sent(Ping, 2):
            bench.say(2, Pong(ping.token), after=0.001)
    question = BatchRequest(((tag, 0, 0),) * ASK_ITEMS_MAX)
    assert min(cpu_s(bench, question) for _ in range(3)) < 0.02
    row = AuthorSummary(tag, 0, 799, bytes(16))
    bench.say(2, VersionVector((row, row), VectorKind.AGREE))
    assert bench.score(2) > 0, "each author once"


def cpu_s(bench: Bench, message: Message) -> float:
    """CPU time that a frame of peer 2 takes on the reference core."""
    data = encode(message)
    began = time.thread_time()
    bench.raw(2, data, after=1.0)
    return (time.thread_time() - began) / slowdown()


def test_a_peer_learns_that_an_answer_was_truncated() -> None:
    bench = bench_with(1, 2, scalars=SETTINGS)
    for i in range(100):
        bench.say(1, push(signed(9, 1024 * i, some_codes(1024, i))), after=0.03)
    tag = bench.ledger.ledger.tag(log_of(9))
    bench.say(2, BatchRequest(((tag, 0, COUNT_MAX),)))
    assert bench.sent(SignedBatches, 2)[-1].kind is BatchesKind.FULL
    [vector] = bench.sent(VersionVector, 2)
    assert [(row.tag, row.count) for row in vector.rows] == [(tag, 1024 * 100)]
