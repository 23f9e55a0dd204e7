"""The same entries give the same ledger and the same bits, however they were delivered.

Examples are short byte programs that Hypothesis generates and shrinks. For the full test, run
`LEDGER_EXAMPLES=10000 pytest --timeout 0`.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from p2pnode.protocols.ledger.ledger import LedgerChange
from p2pnode.protocols.ledger.log_table import CheckpointRefusal
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash, SignedBatch
from p2pnode.protocols.wire.identity import LogId, PeerId
from tests.support.ledgers import (
    RECIPE,
    Replica,
    check_equal,
    codes_of,
    log_of,
    meet_until_quiet,
    run_of,
)

EXAMPLES = int(os.environ.get("LEDGER_EXAMPLES", "12"))
FULLY = settings(max_examples=EXAMPLES, deadline=None, suppress_health_check=list(HealthCheck))
LENGTHS = (64, 1, 2, 3, 7, 16, 200, 255, 256, 300)

AUTHORS = (1, 2)
REPLICAS = (4, 5, 6)
ATTACKERS = (7, 8)


class Program:
    """Interprets bytes as choices. The program ends when they are used up."""

    def __init__(self, data: bytes) -> None:
        self._bytes: Iterator[int] = iter(data)
        self.over = False

    def choose(self, count: int) -> int:
        """A number below `count`."""
        value = next(self._bytes, None)
        self.over = value is None
        return (value or 0) * count >> 8


def splits(number: int, length: int, program: Program) -> list[SignedBatch]:
    """An author's whole log in batches of chosen lengths, some of which overlap."""
    batches = []
    last = 0
    while last < length:
        first = max(0, last - program.choose(4))
        last = min(length, max(first + LENGTHS[program.choose(len(LENGTHS))], last + 1))
        batches.append(run_of(number, first, codes_of(number, first, last)))
    return batches


def stable_counts(replicas: list[Replica]) -> dict[LogId, int]:
    """Return the length of the prefix of each log on which all replicas agree."""
    counts = {}
    for log in {log for replica in replicas for log in replica.ledger.logs}:
        count = min(replica.ledger.counts().get(log, 0) for replica in replicas)
        if len({replica.ledger.head_at(log, count) for replica in replicas}) == 1:
            counts[log] = count
    return counts


def is_comparable(vector: tuple[PrefixHash, ...], vectors: list[tuple[PrefixHash, ...]]) -> bool:
    """Return True if this checkpoint is ordered with, and on the same branches as, all others.

    A swarm must maintain this invariant.
    """
    here = {prefix.log: prefix for prefix in vector}
    for other in vectors:
        there = {prefix.log: prefix for prefix in other}
        signs = {_count(here, author) - _count(there, author) for author in here | there}
        shared = here.keys() & there.keys()
        clash = any(
            here[author].count == there[author].count and here[author] != there[author]
            for author in shared
        )
        if clash or (min(signs, default=0) < 0 < max(signs, default=0)):
            return False
    return True


def _count(prefixes: dict[PeerId, PrefixHash], author: PeerId) -> int:
    return prefixes[author].count if author in prefixes else 0


@FULLY
@given(st.binary(min_size=40, max_size=240))
def test_sum_is_independent_of_order_batching_and_repetition(data: bytes) -> None:
    program = Program(data)
    lengths = {
        number: LENGTHS[program.choose(len(LENGTHS))] + program.choose(2) * 240
        for number in AUTHORS
    }
    batches = [
        batch
        for number in AUTHORS
        for _ in range(2)
        for batch in splits(number, lengths[number], program)
    ]
    replicas = [Replica(number) for number in REPLICAS]
    while not program.over:
        replica = replicas[program.choose(len(replicas))]
        match program.choose(16):
            case 0:
                replica.restart()
            case 1:
                replica.compact(replica.ledger.vector_at(stable_counts(replicas)))
            case 2 | 3:
                checkpoint = replicas[program.choose(len(replicas))].checkpoint
                assert (
                    checkpoint is None
                    or replica.adopt(checkpoint)
                    or replica.ledger.refusal(checkpoint.vector) is CheckpointRefusal.BEHIND
                )
            case 4 | 5 | 6:
                number = AUTHORS[program.choose(len(AUTHORS))]
                replica.receive(*(batch for batch in batches if batch.log == log_of(number)))
            case _:
                replica.receive(batches[program.choose(len(batches))])
    for replica in replicas:
        for batch in sorted(batches, key=lambda batch: batch.first):
            replica.receive(batch)
        assert replica.ledger.entries == sum(lengths.values())
    check_equal(replicas)
    whole = Replica(9)
    whole.take(
        LedgerChange(
            tuple(
                EntryRange(log_of(number), 0, codes_of(number, 0, lengths[number]))
                for number in AUTHORS
            )
        )
    )
    assert whole.sums.digest() == replicas[0].sums.digest()


def lie(replica: Replica, number: int, program: Program) -> SignedBatch:
    """Return an attacker's batch that extends or overlaps a replica's log on one of a few forks."""
    length = LENGTHS[program.choose(len(LENGTHS))]
    version = max(0, program.choose(12) - 8)
    end = replica.ledger.counts().get(log_of(number), 0)
    first = max(0, end - (0, 0, 0, 0, 1, 5, 255, 300)[program.choose(8)])
    split = (0, 10, 255, 256, 300, 520)[program.choose(6)]
    codes = bytearray(codes_of(number, first, first + length))
    for step in range(max(split, first), first + length):
        codes[step - first] = (codes[step - first] + version) % 128
    return run_of(number, first, bytes(codes))


@FULLY
@given(st.binary(min_size=40, max_size=240))
def test_converges_without_losing_honest_entries_under_equivocation(
    data: bytes,
) -> None:
    program = Program(data)
    replicas = [Replica(number) for number in REPLICAS]
    published: dict[PeerId, list[SignedBatch]] = {replica.peer: [] for replica in replicas}
    signed: defaultdict[LogId, bytes] = defaultdict(bytes)

    def publish(replica: Replica, upto: int, entries_max: int) -> None:
        batches = replica.publish(upto, entries_max)
        published[replica.peer] += batches
        for batch in batches:
            signed[batch.log] += RECIPE.rule.unpack(batch.payload, batch.count)

    vectors: list[tuple[PrefixHash, ...]] = []
    while not program.over:
        replica = replicas[program.choose(len(replicas))]
        match program.choose(12):
            case 0:
                replica.restart()
            case 1 | 6:
                present = replicas[: 2 + program.choose(2)]
                vector = (
                    replica.ledger.vector_at(stable_counts(present)) if replica in present else ()
                )
                if vector and is_comparable(vector, vectors):
                    replica.compact(vector)
                    vectors.append(vector)
            case 2:
                replica.ask(replicas[program.choose(len(replicas))])
            case 3:
                replica.train(
                    codes_of(9, 0, LENGTHS[program.choose(len(LENGTHS))], program.choose(8))
                )
            case 4:
                publish(
                    replica, replica.ledger.next_step - program.choose(3), 1 + program.choose(300)
                )
            case 5:
                other = replicas[program.choose(len(replicas))]
                replica.receive(*published[other.peer][-3:])
            case _:
                replica.receive(lie(replica, ATTACKERS[program.choose(len(ATTACKERS))], program))
    for replica in replicas:
        publish(replica, replica.ledger.next_step, 256)
    meet_until_quiet(replicas)
    check_equal(replicas)
    for log, codes in signed.items():
        assert replicas[0].ledger.counts().get(log, 0) == len(codes)
        for replica in replicas:
            base = {prefix.log: prefix.count for prefix in replica.ledger.checkpoint_vector}.get(
                log, 0
            )
            held = b"".join(
                span.codes for span in replica.ledger.ranges_after({}) if span.log == log
            )
            assert held == codes[base:]
