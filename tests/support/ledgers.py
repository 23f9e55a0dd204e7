"""Ledger replicas that synchronize without a network.

A `Replica` applies its ledger to a real `Sums`, as a training process does. It counts the applied
entries per author, so that none is added twice. It also has a disk to restore from, and creates and
adopts checkpoints.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from torch import Tensor

from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.ledger.equivocation import sign_batch
from p2pnode.protocols.ledger.ledger import Ledger, LedgerChange
from p2pnode.protocols.ledger.log_comparison import LogRelation
from p2pnode.protocols.spsa.codes import code_named
from p2pnode.protocols.spsa.directions import direction_key
from p2pnode.protocols.spsa.recipe import Recipe
from p2pnode.protocols.spsa.sums import Sums
from p2pnode.protocols.wire.entries import EntryRange, EquivocationProof, PrefixHash, SignedBatch
from p2pnode.protocols.wire.identity import Identity, LogId, PeerId, log_id
from p2pnode.protocols.wire.limits import LAPTOP, Limits

SWARM = b"swarm's 16 bytes"
SCOPE = SWARM + b"schema: 16 bytes"
RECIPE = Recipe(lr=0.01, epsilon=0.001, scale=1.0, code="linear", schedule="linear", horizon=300)
PARAMETERS = 130  # more than a block of the keystream
FULL = 1 << 62  # a byte limit that is never reached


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
        len(codes) // RECIPE.rule.entry_bytes,
        RECIPE.rule.pack(codes),
        start,
    )


@dataclass
class Disk:
    """What survives the replica. Runs below the checkpoint are trimmed."""

    vector: tuple[PrefixHash, ...] = ()
    batches: list[SignedBatch] = field(default_factory=list)
    proofs: list[EquivocationProof] = field(default_factory=list)


@dataclass
class LedgerCheckpoint:
    vector: tuple[PrefixHash, ...]
    sums: Sums


class Replica:
    """One node's ledger and sum."""

    def __init__(self, number: int, limits: Limits = LAPTOP) -> None:
        self.identity = identity(number)
        self.limits = limits
        self.peer: PeerId = self.identity.peer
        self.starts = 1
        self.ledger = Ledger(self.peer, SCOPE, RECIPE.rule, limits, start=self.starts)
        self.sums = Sums(PARAMETERS)
        self.counts = dict[LogId, int]()
        self.disk = Disk()
        self.checkpoint: LedgerCheckpoint | None = None

    # --- the sum ----------------------------------------------------------------------------------

    def take(self, change: LedgerChange) -> None:
        """Log and apply what has changed, as a training process does."""
        for span in change.retract:
            last = span.first + len(span.codes)
            count = self.counts.get(span.log, 0)
            assert count <= last, "what is above would be left without what is below"
            if count > span.first:
                self._put(
                    self.sums,
                    EntryRange(span.log, span.first, span.codes[: count - span.first]),
                    -1,
                )
                self.counts[span.log] = span.first
        for span in change.add:
            count = self.counts.get(span.log, 0)
            assert span.first <= count, "a gap"
            self._put(self.sums, EntryRange(span.log, count, span.codes[count - span.first :]), 1)
            self.counts[span.log] = max(count, span.first + len(span.codes))
        self.disk.batches += change.batches
        self.disk.proofs += [change.proof] if change.proof else []

    @staticmethod
    def _put(sums: Sums, span: EntryRange, sign: int) -> None:
        weights = RECIPE.weights(span.first, span.codes) if span.codes else ()
        sums.add(
            (direction_key(SWARM, span.log, span.first + i), sign * int(w))
            for i, w in enumerate(weights)
        )

    def check(self) -> None:
        """Assert that the sum contains exactly the ledger's entries."""
        in_sum = {author: count for author, count in self.counts.items() if count}
        above = {span.log: span.first + len(span.codes) for span in self.ledger.ranges_after({})}
        bases = {prefix.log: prefix.count for prefix in self.ledger.checkpoint_vector}
        assert in_sum == bases | above
        assert self.ledger.entries == sum(self.ledger.counts().values())
        assert self.ledger.unpublished == self.ledger.next_step - self.ledger.counts().get(
            self.ledger.own_log, 0
        )

    # --- what it does -----------------------------------------------------------------------------

    def receive(self, *batches: SignedBatch) -> None:
        for batch in batches:
            self.take(self.ledger.add(batch, now=0.0))

    def train(self, codes: bytes) -> None:
        """Create entries. They reach the sum first, then the ledger and the disk."""
        first = self.ledger.next_step
        log = self.ledger.own_log
        self._put(self.sums, EntryRange(log, first, codes), 1)
        self.counts[log] = first + len(codes)
        self.take(self.ledger.append_own(log, first, codes))

    def publish(self, upto: int, entries_max: int) -> tuple[SignedBatch, ...]:
        batches = self.ledger.sign(self.identity, upto, entries_max)
        self.disk.batches += batches
        return batches

    def compact(self, vector: Sequence[PrefixHash]) -> None:
        """Create a checkpoint as a training process does: a copy of the sum without its tail."""
        sums = sum_of(self.sums.values)
        for span in self.ledger.ranges_after({prefix.log: prefix.count for prefix in vector}):
            self._put(sums, span, -1)
        self.ledger.compact(vector)
        self._store_checkpoint(LedgerCheckpoint(tuple(vector), sums))

    def adopt(self, checkpoint: LedgerCheckpoint) -> bool:
        if self.ledger.refusal(checkpoint.vector):
            return False
        self.sums = sum_of(checkpoint.sums.values)
        self.counts = {prefix.log: prefix.count for prefix in checkpoint.vector}
        self.take(self.ledger.adopt(checkpoint.vector))
        self._store_checkpoint(checkpoint)
        return True

    def _store_checkpoint(self, checkpoint: LedgerCheckpoint) -> None:
        """Store a checkpoint, and trim the entries that it covers from the disk."""
        below = {prefix.log: prefix.count for prefix in checkpoint.vector}
        self.checkpoint = checkpoint
        self.disk.vector = checkpoint.vector
        self.disk.batches = [
            batch
            for batch in self.disk.batches
            if batch.first + batch.count > below.get(batch.log, 0)
        ]

    def restart(self) -> None:
        """Restart from the disk with a new log. Only unpublished entries are lost."""
        self.starts += 1
        restored = Ledger(
            self.peer,
            SCOPE,
            RECIPE.rule,
            self.limits,
            prefixes=self.disk.vector,
            batches=self.disk.batches,
            proofs=self.disk.proofs,
            start=self.starts,
        )
        assert (restored.digest, restored.proofs_digest, restored.entries) == (
            self.ledger.digest,
            self.ledger.proofs_digest,
            self.ledger.entries,
        )
        assert restored.unpublished == restored.next_step == 0
        self.ledger = restored
        self.sums = sum_of(self.checkpoint.sums.values) if self.checkpoint else Sums(PARAMETERS)
        self.counts = {prefix.log: prefix.count for prefix in self.disk.vector}
        self.take(LedgerChange(restored.ranges_after({})))

    def ask(self, other: Replica) -> bool:
        """Fetch missing proofs and entries from another replica. Return whether there were any."""
        before = self.state
        for proof in other.ledger.proofs:
            self.take(self.ledger.add_proof(proof))
        for row in other.ledger.rows():
            seen = self.ledger.compare(row)
            log = other.ledger.find_log(row.tag)
            assert log is not None
            if seen.kind in (LogRelation.MISSING, LogRelation.UNKNOWN, LogRelation.FORKED):
                self.receive(*other.ledger.batches_from(log, seen.first, FULL))
            elif seen.kind is LogRelation.BELOW and other.checkpoint is not None:
                self.adopt(other.checkpoint)
        return self.state != before

    @property
    def state(self) -> tuple[object, ...]:
        return (
            self.ledger.digest,
            self.ledger.proofs_digest,
            self.ledger.checkpoint_vector,
            self.ledger.unpublished,
        )

    def agrees(self, other: Replica) -> bool:
        """Return whether rows and proofs show that there is nothing to fetch."""
        kinds = {self.ledger.compare(row).kind for row in other.ledger.rows()}
        return (
            kinds <= {LogRelation.SAME} and self.ledger.proofs_digest == other.ledger.proofs_digest
        )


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
    *batches: SignedBatch, limits: Limits = LAPTOP, code: str = "linear", author: int = 1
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
