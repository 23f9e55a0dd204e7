"""The Byzantine bound admits the same entries on every node, and limits attackers."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence

import pytest
from torch import nn

from p2pnode.protocols.ledger import byzantine_bound
from p2pnode.protocols.ledger.author_log import SIZE_BYTES, TOTAL_SIZE_MAX
from p2pnode.protocols.ledger.equivocation import sign_batch
from p2pnode.protocols.ledger.ledger import Ledger, LedgerChange
from p2pnode.protocols.spsa.codes import Code
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import EquivocationProof, PrefixHash, SavedLedger, SignedBatch
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.core import identity, log_of
from tests.support.ledgers import SCALARS_CONFIG, SCOPE, SWARM, compact_to, decoded

SCALARS = SCALARS_CONFIG.bounded(2)
CODE = SCALARS.rule
FEW = 50 * Code.size_max
# Gradients, whose entries have the sizes 1, 17, 33 and 129.
TINY = 0.0
SMALL = 0.125
MEDIUM = 0.25
LARGEST = 1.0
LATER = 1e9  # In seconds: long enough to avoid the rate limit.


@pytest.fixture(autouse=True)
def small_allowance(monkeypatch: pytest.MonkeyPatch) -> None:
    """Always admit one small entry of a log, but not two."""
    monkeypatch.setattr(CODE, "size_min", 20)


def batches(author: int, gradients: Sequence[float]) -> list[SignedBatch]:
    """A log with one batch for each of these gradients."""
    return [
        sign_batch(identity(author), SCOPE, step, 1, SCALARS.encode(gradient))
        for step, gradient in enumerate(gradients)
    ]


def ledger(*batches: SignedBatch) -> Ledger:
    made = Ledger(PeerId(bytes(32)), SCOPE, CODE, LAPTOP)
    fill(made, batches)
    return made


def fill(made: Ledger, batches: Iterable[SignedBatch]) -> None:
    """Deliver the batches repeatedly until nothing is new, as repair does."""
    left = list(batches)
    now = LATER
    while True:
        now += LATER
        rest = [batch for batch in left if not made.add(batch, now).batches]
        if len(rest) == len(left):
            return
        left = rest


def counted(made: Ledger) -> list[int]:
    """Return the numbers of admitted entries of authors 1, 2, and so on."""
    return [made.admitted(log_of(author)) for author in range(1, 7)]


def test_oversized_entry_waits_with_its_successors() -> None:
    honest = [batches(author, [SMALL, SMALL, SMALL]) for author in (1, 2, 3)]
    attacker = batches(4, [SMALL, LARGEST, SMALL])
    assert counted(ledger(*honest[0], *attacker)) == [1, 0, 0, 1, 0, 0]
    assert counted(ledger(*honest[0], *honest[1], *attacker)) == [3, 3, 0, 1, 0, 0]
    assert counted(ledger(*honest[0], *honest[1], *honest[2], *attacker)) == [3, 3, 3, 1, 0, 0]


def test_author_with_too_many_entries_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(byzantine_bound, "WAITING_BYTES_MAX", 100 * (CODE.entry_bytes + SIZE_BYTES))
    many = batches(1, [TINY] * 50)
    few = [batches(author, [TINY] * 16) for author in (2, 3)]
    assert counted(ledger(*many))[0] == 20
    assert counted(ledger(*many, *few[0], *few[1])) == [40, 16, 16, 0, 0, 0]
    endless = ledger(*batches(1, [TINY] * 150))
    assert endless.entries == 20 + 100, "no further entries of the author are stored"


@pytest.mark.parametrize("starts", [(1, 2, 3), (3, 2, 1)])
def test_each_log_of_an_author_has_its_own_allowance(starts: Sequence[int]) -> None:
    """No log displaces another. SECURITY.md lists the price: restarts evade the bound."""
    author = identity(1)
    payload = SCALARS.encode(SMALL)
    made = ledger()
    for start in starts:
        fill(made, [sign_batch(author, SCOPE, step, 1, payload, start) for step in range(3)])
    assert [made.admitted(log_id(author.peer, start)) for start in starts] == [1, 1, 1]


def test_proof_never_lowers_the_bound() -> None:
    logs = [batches(author, [MEDIUM]) for author in (1, 2, 3)]
    made = ledger(*logs[0], *logs[1], *logs[2])
    assert counted(made) == [1, 1, 1, 0, 0, 0]
    made.add_proof(EquivocationProof(logs[2][0], batches(3, [SMALL])[0]))
    assert counted(made) == [1, 1, 0, 0, 0, 0], "admitted entries stay admitted"
    fill(made, batches(4, [LARGEST]))
    assert counted(made) == [1, 1, 0, 0, 0, 0], "a second attacker is still kept out"


@pytest.mark.long
def test_newcomer_receives_interdependent_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each author's later entries are larger than its first, and there are more than may wait."""
    monkeypatch.setattr(byzantine_bound, "WAITING_BYTES_MAX", 50 * (CODE.entry_bytes + SIZE_BYTES))
    logs = [batches(author, [MEDIUM + step / 400 for step in range(300)]) for author in (1, 2, 3)]
    made = Ledger(PeerId(bytes(32)), SCOPE, CODE, LAPTOP)
    while True:
        at = [made.counts().get(log_of(author), 0) for author in (1, 2, 3)]
        wanted = [
            author
            for author in (1, 2, 3)
            if at[author - 1] < 300 and made.wants(made.tag(log_of(author)))
        ]
        if not wanted:
            break
        fill(made, logs[wanted[0] - 1][at[wanted[0] - 1] : at[wanted[0] - 1] + 30])
    assert counted(made)[:3] == [300, 300, 300]


def test_bound_applies_to_local_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CODE, "size_min", 8 * Code.size_max)
    me = identity(9)
    made = Ledger(me.peer, SCOPE, CODE, LAPTOP)
    assert made.allowance() == 8
    made.append_own(SCALARS.encode(LARGEST) * 8)
    assert made.allowance() == 0, "unsigned entries count in the sum too"
    made.sign(me, 8, 1)
    fill(made, [batch for author in (1, 2) for batch in batches(author, [LARGEST] * 4)])
    assert made.allowance() == 5


def test_author_at_the_size_bound_waits() -> None:
    """Otherwise an attacker could keep sending large entries while honest entries shrink."""
    honest = [batches(author, [SMALL, *[TINY] * 16]) for author in (1, 2, 3)]
    attacker = batches(4, [SMALL] * 17)
    assert counted(ledger(*honest[0], *honest[1], *honest[2], *attacker)) == [17, 17, 17, 3, 0, 0]


@pytest.mark.parametrize("size", [TOTAL_SIZE_MAX, TOTAL_SIZE_MAX + 1, (1 << 64) - 1])
def test_total_size_in_a_checkpoint_cannot_overflow(size: int) -> None:
    """The claimed size cannot be verified.

    Regression test: later entries raised an error, even after a restart.
    """
    made = ledger()
    chain = bytes(24) + size.to_bytes(SIZE_BYTES, "big")
    made.adopt([PrefixHash(log_of(number), CODE.log_block, chain) for number in range(1, 5)])
    for number in range(1, 5):
        fill(made, batches(number, [LARGEST] * (CODE.log_block + 8))[CODE.log_block :])
    assert made.entries == 4 * (CODE.log_block + 8)
    assert made.author_size(identity(1).peer) == TOTAL_SIZE_MAX


def scalar_batches(
    author: int, gradients: Sequence[float], draw: random.Random, length: int = 0
) -> list[SignedBatch]:
    """A log of these gradients in batches of this length, or else of any."""
    codes = b"".join(map(SCALARS.encode, gradients))
    found = []
    first = 0
    while first < len(codes):
        last = min(len(codes), first + (length or draw.randrange(1, 100)))
        found.append(sign_batch(identity(author), SCOPE, first, last - first, codes[first:last]))
        first = last
    return found


class Node:
    """A scalar ledger and a model that follows it batch by batch, as a training process does."""

    def __init__(self, *batches: SignedBatch, proofs: Sequence[EquivocationProof] = ()) -> None:
        self.ledger = Ledger(
            PeerId(bytes(32)),
            SCOPE,
            SCALARS.rule,
            LAPTOP,
            saved=SavedLedger((), batches, tuple(proofs)),
        )
        self.model = SpsaModel(nn.Linear(9, 5), SCALARS, SWARM, log_id(PeerId(bytes(32)), 0))
        self.take(LedgerChange())

    def take(self, change: LedgerChange) -> bool:
        self.model.retract(*decoded(change.retract))
        self.model.add(*decoded(self.ledger.ranges_after(self.model.counts)))
        return bool(change.batches)

    def receive(self, batches: Iterable[SignedBatch]) -> None:
        """Deliver the batches repeatedly until nothing is new."""
        left = list(batches)
        while len(
            rest := [batch for batch in left if not self.take(self.ledger.add(batch, 0.0))]
        ) < len(left):
            left = rest


def test_bound_limits_the_total_size_of_scalars(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(SCALARS.rule, "size_min", FEW)
    draw = random.Random(0)
    attacker = log_of(4)
    node = Node()
    node.receive(scalar_batches(4, [1.0] * 2000, draw, length=10))
    assert node.model.counts == {attacker: 50}
    for author in (1, 2):
        node.receive(scalar_batches(author, [0.25] * 1000, draw))
    limit = 50 + 5 * (1000 * 33) // 4 // 129  # The third-largest total, plus a quarter.
    assert node.model.counts[attacker] == limit - limit % 10, "only whole batches count"
    node.receive(scalar_batches(3, [0.25, -0.25] * 600, draw))
    assert [node.model.counts[log_of(author)] for author in (1, 2, 3)] == [1000, 1000, 1200]


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 2))]
)
def test_scalar_sums_are_independent_of_order_and_restarts(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Four honest authors and two attackers, of whom one forks its log."""
    monkeypatch.setattr(SCALARS.rule, "size_min", FEW)
    draw = random.Random(seed)
    honest = [
        scalar_batches(author, [draw.gauss(0, 0.5) for _ in range(draw.randrange(260, 500))], draw)
        for author in (1, 2, 3, 4)
    ]
    attackers = [
        scalar_batches(author, [draw.choice([0.0, 1.0, -1.0]) for _ in range(1500)], draw)
        for author in (5, 6)
    ]
    forked = draw.choice(attackers[1][3:])
    proof = EquivocationProof(
        forked,
        sign_batch(
            identity(6),
            SCOPE,
            forked.first,
            1,
            bytes([1 + SCALARS.rule.unpack(forked.payload, forked.count)[0] % 9]),
        ),
    )
    batches = [batch for log in (*honest, *attackers) for batch in log]
    nodes = [Node() for _ in range(3)]
    for node in nodes:
        draw.shuffle(batches)
        node.receive(batches[: draw.randrange(len(batches))])
        node.take(node.ledger.add_proof(proof))
        node.receive(batches)
    first = nodes[0]
    logged = [
        batch
        for author in first.ledger.logs
        for batch in first.ledger.batches_from(author, 0, 1 << 40)
    ]
    nodes.append(Node(*logged, proofs=first.ledger.proofs))
    assert (
        len({node.ledger.digest for node in nodes})
        == len({node.model.digest for node in nodes})
        == 1
    )
    assert all(first.model.counts[log[0].log] == log[-1].first + log[-1].count for log in honest)
    assert first.model.counts[attackers[0][0].log] < 1000
    admitted = {log: first.ledger.admitted(log) for log in first.ledger.logs}
    compact_to(first.ledger, admitted)
    vector = first.ledger.vector_at(admitted)
    saved = SavedLedger(vector, tuple(logged), first.ledger.proofs)
    again = Ledger(PeerId(bytes(32)), SCOPE, SCALARS.rule, LAPTOP, saved=saved)
    assert {log: again.admitted(log) for log in again.logs} == admitted, (
        "a checkpoint records each author's total size"
    )
