"""Ledger replicas that synchronize without a network.

A `Replica` applies its ledger to a real `Sums`, as a training process does. It counts the applied
entries per log, so that none is added twice. It also has a disk to restore from, and saves and
adopts checkpoints.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from torch import Tensor

from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.ledger.history import (
    HistoryDifference,
    LogRelation,
    compare_histories,
    relate,
)
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.packed_ranges import PackedRange
from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.spsa.codes import code_named
from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.protocols.spsa.directions import direction_key
from p2pnode.protocols.spsa.sums import Sums
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash, SavedLedger, SignedBatch
from p2pnode.protocols.wire.identity import Identity, LogId, PeerId, log_id
from p2pnode.protocols.wire.limits import LAPTOP, Limits

SWARM = b"swarm's 16 bytes"
SCOPE = SWARM + b"schema: 16 bytes"
SCALARS_CONFIG = ScalarsConfig(lr=0.01, epsilon=0.001, scale=1.0, code="log")
PARAMETERS = 130  # more than a block of the keystream
FULL = 1 << 62  # a byte limit that is never reached


def decoded(ranges: Iterable[PackedRange]) -> tuple[EntryRange, ...]:
    """Return the entries of these ranges in canonical form."""
    return tuple(packed.decode() for packed in ranges)


def sum_of(values: Tensor) -> Sums:
    """A sum with a copy of these values."""
    made = Sums(len(values))
    made.load(values)
    return made


def identity(number: int) -> Identity:
    return Identity(bytes([number]) * 32)


def log_of(number: int) -> LogId:
    """The log that author `number` begins first."""
    return log_id(identity(number).peer, 0)


def codes_of(number: int, first: int, last: int, seed: int = 0) -> bytes:
    """Valid entries, different for each author and seed."""
    return bytes(
        (17 * step + 31 * number + 101 * seed + step // 7) % 128 for step in range(first, last)
    )


def run_of(number: int, first: int, codes: bytes, start: int = 0) -> SignedBatch:
    """A signed batch of author `number`."""
    return sign_batch(
        identity(number),
        SCOPE,
        first,
        len(codes) // SCALARS_CONFIG.rule.entry_bytes,
        SCALARS_CONFIG.rule.pack(codes),
        start,
    )


def compact_to(ledger: Ledger, counts: Mapping[LogId, int]) -> None:
    """Compact each log up to a count, as a ledger does when it needs all of its memory."""
    ledger._drop_oldest(counts, bytes_max=0, live_max=0)


def vector_of(ledger: Ledger) -> tuple[PrefixHash, ...]:
    """Return the version vector of a checkpoint that holds the whole ledger."""
    return ledger.vector_at(ledger.counts())


def difference(ledger: Ledger, peer: Ledger) -> HistoryDifference:
    """Compare two histories as `ledger` does with the peer's reply to its version vector."""
    rows = [log.row for name, log in peer.logs.items() if name in peer.live or name in ledger.live]
    return compare_histories(ledger, rows, entries=peer.entries, digest=peer.digest)


@dataclass
class Disk:
    """The state that survives a restart of the replica."""

    vector: tuple[PrefixHash, ...] = ()
    sums: Sums = field(default_factory=lambda: Sums(PARAMETERS))
    bases: tuple[PrefixHash, ...] = ()
    batches: list[SignedBatch] = field(default_factory=list)


class Replica:
    """One node's ledger and sum."""

    def __init__(self, number: int, limits: Limits = LAPTOP) -> None:
        self.identity = identity(number)
        self.limits = limits
        self.peer: PeerId = self.identity.peer
        self.starts = 1
        self.ledger = Ledger(self.peer, SCOPE, SCALARS_CONFIG.rule, limits, start=self.starts)
        self.sums = Sums(PARAMETERS)
        self.counts = dict[LogId, int]()
        self.disk = Disk()
        self.adoptions = 0

    # --- the sum ----------------------------------------------------------------------------------

    def take(self, batches: Sequence[SignedBatch]) -> None:
        """Store and apply new batches, as a training process does."""
        for batch in batches:
            self.apply(*decoded(self.ledger.ranges_of([batch])))
        self.disk.batches += batches

    def apply(self, *spans: EntryRange) -> None:
        for span in spans:
            assert span.first == self.counts.get(span.log, 0), "a gap, or a repetition"
            self._put(span)
            self.counts[span.log] = span.first + len(span.codes)

    def _put(self, span: EntryRange) -> None:
        weights = SCALARS_CONFIG.weights(span.codes) if span.codes else ()
        self.sums.add(
            (direction_key(SWARM, span.log, span.first + i), int(w)) for i, w in enumerate(weights)
        )

    def _load(self, vector: Sequence[PrefixHash], sums: Sums) -> None:
        """Replace the sum with a checkpoint, and add the ledger's entries above it."""
        self.sums = sum_of(sums.values)
        self.counts = {prefix.log: prefix.count for prefix in vector}
        self.apply(*decoded(self.ledger.ranges_after(self.counts)))

    def check(self) -> None:
        """Assert that the sum contains exactly the ledger's entries."""
        ledger = self.ledger
        expected = ledger.counts() | {ledger.own_log: ledger.next_position}
        assert all(
            self.counts.get(log, 0) == expected.get(log, 0) for log in self.counts | expected
        )
        assert ledger.entries == sum(ledger.counts().values())

    # --- operations -------------------------------------------------------------------------------

    def receive(self, *batches: SignedBatch) -> None:
        for batch in batches:
            self.take(self.ledger.add(batch, now=0.0))
            if self.ledger.is_superseded:
                self.publish(self.ledger.unpublished, 256)
                self.ledger.begin_log()

    def train(self, codes: bytes) -> None:
        """Create entries. They reach the sum first, then the ledger."""
        self.apply(EntryRange(self.ledger.own_log, self.ledger.next_position, codes))
        self.ledger.append_own(codes)

    def publish(self, count: int, batch_entries: int) -> tuple[SignedBatch, ...]:
        batches = self.ledger.sign(self.identity, count, batch_entries)
        self.disk.batches += batches
        return batches

    def save(self) -> None:
        """Sign all entries, save the sum, and trim the disk."""
        self.publish(self.ledger.unpublished, 256)
        live = self.ledger.live.values()
        self.disk.vector = self.ledger.vector_at(self.counts)
        self.disk.sums = sum_of(self.sums.values)
        self.disk.bases = tuple(log.base for log in live)
        self.disk.batches = [stored.batch for log in live for stored in log.stored]

    def adopt(self, other: Replica, merge_max: float = math.inf) -> None:
        """Continue from the other replica's current sum."""
        other.save()
        self.publish(self.ledger.unpublished, 256)
        assert self.ledger.can_hold(other.disk.vector)
        self.ledger.adopt(other.disk.vector, merge_max)
        self._load(other.disk.vector, other.disk.sums)
        self.adoptions += 1

    def restart(self) -> None:
        """Restart from the disk with a new log."""
        self.starts += 1
        disk = self.disk
        saved = SavedLedger(disk.vector, tuple(disk.batches), bases=disk.bases)
        self.ledger = Ledger(
            self.peer, SCOPE, SCALARS_CONFIG.rule, self.limits, saved=saved, start=self.starts
        )
        assert self.ledger.unpublished == self.ledger.next_position == 0
        self._load(disk.vector, disk.sums)

    def ask(self, other: Replica) -> bool:
        """Fetch entries or a checkpoint. Return whether anything has changed."""
        before = (self.state, other.state)
        found = difference(self.ledger, other.ledger)
        # Only the node with the longer branch sees a fork, and tells the other.
        if found.is_reachable and difference(other.ledger, self.ledger).is_reachable:
            for name in other.ledger.live:
                self.receive(*other.ledger.batches_from(name, self.ledger.count(name), FULL))
        elif found.should_yield(unit=4):
            self.adopt(other)
        return (self.state, other.state) != before

    @property
    def state(self) -> tuple[object, ...]:
        return self.ledger.digest, self.ledger.own_log, self.ledger.unpublished

    def agrees(self, other: Replica) -> bool:
        """Return whether the rows show that there is nothing to fetch."""
        relations = {relate(self.ledger, log.row) for log in other.ledger.logs.values()}
        return relations <= {LogRelation.SAME}


def meet_until_quiet(replicas: Sequence[Replica]) -> int:
    """Synchronize all pairs until nothing changes. Return the number of rounds."""
    for rounds in range(4 * len(replicas) + 20):
        if not sum(
            replica.ask(other) for replica in replicas for other in replicas if replica is not other
        ):
            return rounds
    raise AssertionError("they talk for ever")


def check_equal(replicas: Sequence[Replica]) -> None:
    """Assert that all replicas have the same digest and state, and nothing to fetch."""
    for replica in replicas:
        replica.check()
        assert all(replica.agrees(other) for other in replicas)
    assert len({replica.ledger.digest for replica in replicas}) == 1
    assert len({replica.sums.digest() for replica in replicas}) == 1


ME = identity(1).peer
ALICE, BOB, EVE = (log_id(identity(number).peer, 0) for number in range(2, 5))


def ledger_of(
    *batches: SignedBatch, limits: Limits = LAPTOP, code: str = "log", author: int = 1
) -> Ledger:
    ledger = Ledger(identity(author).peer, SCOPE, code_named(code), limits)
    for batch in batches:
        ledger.add(batch, now=0.0)
    return ledger


def batch(number: int, first: int, last: int, seed: int = 0, start: int = 0) -> SignedBatch:
    return run_of(number, first, codes_of(number, first, last, seed), start)


def forged(original: SignedBatch) -> SignedBatch:
    return replace(
        original, signature=original.signature[:-1] + bytes([original.signature[-1] ^ 1])
    )


def fault(call: Callable[..., object], *arguments: object) -> RemoteError:
    """Return the violation that `call` attributes to the peer."""
    try:
        call(*arguments)
    except RemoteError as error:
        return error
    raise AssertionError("nobody was blamed")


def other(first: int, last: int, step: int) -> SignedBatch:
    """Return a batch by ALICE with a conflicting entry at `step`."""
    codes = bytearray(codes_of(2, first, last))
    codes[step - first] ^= 1
    return run_of(2, first, bytes(codes))
