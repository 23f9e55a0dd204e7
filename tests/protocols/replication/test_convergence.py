"""The same entries give the same ledger and the same bits, however they were delivered.

Examples are short byte programs that Hypothesis generates and shrinks. For the full test, run
`LEDGER_EXAMPLES=10000 pytest --timeout 0`.
"""

import os
from collections import defaultdict
from collections.abc import Iterator

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from p2pnode.protocols.wire.entries import EntryRange, SignedBatch
from p2pnode.protocols.wire.identity import LogId, PeerId
from tests.support.ledgers import (
    SCALARS_CONFIG,
    Replica,
    check_equal,
    codes_of,
    compact_to,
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
    """An author's whole log in batches of chosen lengths."""
    batches = []
    last = 0
    while last < length:
        first = last
        last = min(length, first + LENGTHS[program.choose(len(LENGTHS))])
        batches.append(run_of(number, first, codes_of(number, first, last)))
    return batches


@FULLY
@given(st.binary(min_size=40, max_size=240))
def test_sum_is_independent_of_order_batching_and_repetition(data: bytes) -> None:
    program = Program(data)
    lengths = {
        number: LENGTHS[program.choose(len(LENGTHS))] + program.choose(2) * 240
        for number in AUTHORS
    }
    batches = [batch for number in AUTHORS for batch in splits(number, lengths[number], program)]
    replicas = [Replica(number) for number in REPLICAS]
    while not program.over:
        replica = replicas[program.choose(len(replicas))]
        match program.choose(16):
            case 0:
                replica.restart()
            case 1:
                compact_to(replica.ledger, replica.counts)
            case 2:
                replica.save()
            case 3:
                replica.adopt(replicas[program.choose(len(replicas))])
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
    for number in AUTHORS:
        whole.apply(EntryRange(log_of(number), 0, codes_of(number, 0, lengths[number])))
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


def run_with_attackers(data: bytes, *, compacts: bool) -> list[Replica]:
    """Run a program until all replicas agree. Return them."""
    program = Program(data)
    replicas = [Replica(number) for number in REPLICAS]
    published: dict[PeerId, list[SignedBatch]] = {replica.peer: [] for replica in replicas}
    signed: defaultdict[LogId, bytes] = defaultdict(bytes)

    def publish(replica: Replica, count: int, batch_entries: int) -> None:
        batches = replica.publish(max(0, count), batch_entries)
        published[replica.peer] += batches
        for batch in batches:
            assert batch.first == len(signed[batch.log]), "a step is signed once"
            signed[batch.log] += SCALARS_CONFIG.rule.unpack(batch.payload, batch.count)

    while not program.over:
        replica = replicas[program.choose(len(replicas))]
        other = replicas[program.choose(len(replicas))]
        match program.choose(12):
            case 0:
                replica.restart()
            case 1 if compacts:
                compact_to(replica.ledger, replica.counts)
            case 2:
                for node in (replica, other):
                    publish(node, node.ledger.unpublished, 256)
                replica.ask(other)
            case 3:
                length = LENGTHS[program.choose(len(LENGTHS))]
                replica.train(codes_of(9, 0, length, program.choose(8)))
            case 4:
                count = replica.ledger.unpublished - program.choose(3)
                publish(replica, count, 1 + program.choose(300))
            case 5:
                replica.receive(*published[other.peer][-3:])
            case 6:
                publish(replica, replica.ledger.unpublished, 256)
                replica.save()
            case _:
                replica.receive(lie(replica, ATTACKERS[program.choose(len(ATTACKERS))], program))
    for replica in replicas:
        publish(replica, replica.ledger.unpublished, 256)
    meet_until_quiet(replicas)
    return replicas


@FULLY
@given(st.binary(min_size=40, max_size=240), st.booleans())
def test_converges_under_equivocation(data: bytes, compacts: bool) -> None:
    check_equal(run_with_attackers(data, compacts=compacts))
