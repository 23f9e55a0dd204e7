"""The replicated ledger: a grow-only set of signed entries that converges on all honest nodes.

A `Ledger` holds every log and every proof of equivocation. It never sends, waits or applies
entries; its methods return a `LedgerChange` for the caller to act on. Invalid input from a peer
raises `RemoteError`. The caller decides whether to trust a checkpoint.

These invariants hold however the input is ordered, split, repeated or overlapped:

* A log has no gaps. All nodes reject the same malformed payloads, so a log with an invalid entry
  simply ends there.
* Two ledgers with the same `digest` have the same entries.
* Applying each `LedgerChange`, retractions first, keeps a sum equal to `ranges_after({})`.

**Forks.** Two signed batches of one log that differ at a step are a proof of equivocation. A proof
needs no trust, so it is accepted from any peer. If f is the earliest disputed step, the number of
entries of that log that count is::

    max(f - f % log_block, base)

The first term only falls, and it falls by whole blocks, so that an author cannot force a million
single-entry rollbacks. The second only rises. Neither depends on the order of arrival. `base` is
the position of this node's checkpoint, in which entries can no longer be separated. A peer's claim
never moves it: otherwise an attacker could fix each half of a swarm on a different branch. Two
nodes that know the same proofs can therefore tell from their version vectors which of them lacks
batches, a checkpoint, or an earlier proof (see `log_comparison`).

This requires that checkpoints never cross: of any two, one must have at least as many entries of
every log as the other. `compaction` ensures this by requiring a majority.

**The local log.** Each start of a node begins a new log, so a restored backup cannot contradict
anything. New entries are in the sum at once, but are not sent until `sign` has signed them. If a
running process is rolled back, as a virtual machine can be, a peer may know later or different
entries of its log. The node then abandons that log and begins another.

Sources: Tarr et al. 2019 (Secure Scuttlebutt); Haeberlen et al. 2007 (PeerReview); Baquero et al.
2014 (causal stability).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import sha256

from p2pnode.protocols.api.token_buckets import TokenBuckets
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.ledger.author_log import (
    BATCH_BYTES,
    HEAD_BYTES,
    LOG_BYTES,
    STEPS_MAX,
    AuthorLog,
    SignedRange,
)
from p2pnode.protocols.ledger.byzantine_bound import ByzantineBound, SizedCode
from p2pnode.protocols.ledger.early_batches import EarlyBatches
from p2pnode.protocols.ledger.equivocation import (
    check_batch,
    disputed_step,
    sign_batch,
    unpack_batch,
)
from p2pnode.protocols.ledger.joined_logs import LOGS_KEPT
from p2pnode.protocols.ledger.log_comparison import LogComparison, LogRelation, compare
from p2pnode.protocols.ledger.log_table import DIGEST_BYTES, LogTable
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.entries import (
    AuthorSummary,
    EntryCode,
    EntryRange,
    EquivocationProof,
    PrefixHash,
    SignedBatch,
)
from p2pnode.protocols.wire.identity import (
    START_BITS,
    Identity,
    LogId,
    PeerId,
    Verify,
    author_of,
    is_past,
    log_id,
    start_of,
    verify,
)
from p2pnode.protocols.wire.limits import Limits

OPEN_ROSTER = Roster()


# Per author between two compactions, so that a crash-looping node cannot fill the table. Not tuned.
LOGS_MAX = 512
OWN_MEMORY_SHARE = 1 / 16  # Reserved for this node's entries, which are never refused. Not tuned.


@dataclass(frozen=True, slots=True)
class LedgerChange:
    """The effect of an operation on the ledger.

    Attributes:
        add: Entries to add to the sum.
        retract: Entries to remove from the sum first.
        proof: A new or earlier proof of equivocation, to be stored and forwarded.
        batches: New batches, to be stored and forwarded.
    """

    add: tuple[EntryRange, ...] = ()
    retract: tuple[EntryRange, ...] = ()
    proof: EquivocationProof | None = None
    batches: tuple[SignedBatch, ...] = ()


NO_CHANGE = LedgerChange()


class Ledger(LogTable):
    """The logs of all authors. Each batch costs at most one signature check, and a proof two.

    Args:
        author: This node.
        scope: Digests of swarm and schema, to which signatures are bound.
        code: The encoding of entries.
        limits: The node's limits.
        prefixes: The version vector of the saved checkpoint.
        batches: Saved batches. Corrupted batches are skipped, and later fetched from peers.
        proofs: Saved proofs of equivocation.
        verify: Checks a signature.
        start: The number of this start of the node, which identifies its new log.
        members: The authors whose entries count.

    Raises:
        ValueError: The saved ledger contradicts itself or the code.
    """

    def __init__(
        self,
        author: PeerId,
        scope: bytes,
        code: EntryCode,
        limits: Limits,
        *,
        prefixes: Iterable[PrefixHash] = (),
        batches: Iterable[SignedBatch] = (),
        proofs: Iterable[EquivocationProof] = (),
        verify: Verify = verify,
        start: int = 0,
        members: Roster = OPEN_ROSTER,
    ) -> None:
        super().__init__(scope, code, limits, log_id(author, start))
        self._me = author
        self._verify = verify
        self._members = members
        self._bound: ByzantineBound | None = None
        if isinstance(code, SizedCode) and code.byzantine_max:
            self._bound = ByzantineBound(code)
        self._admitted: dict[LogId, int] = {}
        self._admitted_at = -1  # The value of `changes` for which `_admitted` is valid.
        self._proofs: dict[LogId, EquivocationProof] = {}
        self._disputed: dict[LogId, int] = {}  # The first step of each forked log's void blocks.
        self._buckets = TokenBuckets[PeerId](
            limits.entries_per_s_max, limits.entries_burst_max, limits.ledger_logs_max
        )
        self._early = EarlyBatches(limits.early_bytes_max)

        self.adopt(prefixes)
        try:
            self._restore(batches, proofs)
        except RemoteError as error:
            raise ValueError(f"the saved ledger doesn't fit this swarm: {error.reason}") from error
        self.apply_membership()

    def _restore(self, batches: Iterable[SignedBatch], proofs: Iterable[EquivocationProof]) -> None:
        for proof in proofs:
            if self._is_signed(proof.first) and self._is_signed(proof.second):
                self._void_fork(disputed_step(proof, self._code, self._limits), proof)
        intact = filter(self._is_signed, batches)
        for batch in sorted(intact, key=lambda batch: (batch.log, batch.first, -batch.count)):
            codes = unpack_batch(batch, self._code, self._limits)
            if self.is_retired(batch.log):
                continue
            log = self.get_or_create(batch.log)
            step = log.difference(batch.first, codes)
            if step is not None:
                self._void_fork(step, self._make_proof(log, step, batch))
            elif batch.first <= log.end < batch.first + batch.count and log.count < log.limit:
                self._extend(batch, codes)

    # Contents

    @property
    def logs(self) -> tuple[LogId, ...]:
        """The ids of all logs, sorted."""
        return tuple(sorted(self))

    @property
    def authors(self) -> set[PeerId]:
        """The authors of all logs."""
        return set(map(author_of, self))

    @property
    def forked_logs(self) -> tuple[LogId, ...]:
        """The logs for which there is a proof of equivocation, sorted."""
        return tuple(sorted(self._proofs))

    def count_forks(self, author: PeerId) -> int:
        """Return the number of an author's logs that have forked."""
        return sum(author_of(log) == author for log in self._proofs)

    @property
    def proofs(self) -> tuple[EquivocationProof, ...]:
        """One proof per forked log, sorted by log."""
        return tuple(self._proofs[log] for log in self.forked_logs)

    @property
    def proofs_digest(self) -> bytes:
        """A 16-byte hash of the disputed steps.

        Nodes with the same hash need not exchange proofs.
        """
        parts = (log + self._disputed[log].to_bytes(8, "big") for log in self.forked_logs)
        return sha256(b"".join(parts)).digest()[:DIGEST_BYTES]

    @property
    def next_step(self) -> int:
        """The step of this node's next entry."""
        return self[self.own_log].total if self.own_log in self else 0

    @property
    def own_entries(self) -> int:
        """Number of this node's entries from all its starts, including unpublished entries."""
        return sum(self[log].summed_count for log in self.author_logs(self._me))

    @property
    def has_too_many_logs(self) -> bool:
        """True if peers would refuse this node's log, because it has restarted too often."""
        return sum(log != self.own_log for log in self.author_logs(self._me)) >= LOGS_MAX

    @property
    def unpublished(self) -> int:
        """Number of this node's entries that are in the sum but not signed yet."""
        log = self.get(self.own_log)
        return 0 if log is None else log.total - log.end

    def counts(self) -> dict[LogId, int]:
        """Return the number of valid, signed entries of each log that has any."""
        return {name: log.count for name, log in self.items() if log.count}

    def signed_count(self, log: LogId) -> int:
        """Return the number of valid, signed entries of one log."""
        row = self.row(log)
        return 0 if row is None else row.count

    def admitted_counts(self) -> dict[LogId, int]:
        """Return `counts` without the entries that the Byzantine bound holds back. Read-only."""
        if self._bound is None:
            return self.counts()
        if self._admitted_at != self.changes:
            counts = self._bound.counts(self)
            self._admitted = {log: count for log, count in counts.items() if count}
            self._admitted_at = self.changes
        return self._admitted

    def summed_counts(self) -> dict[LogId, int]:
        """Return `admitted_counts` plus this node's unpublished entries: the contents of the
        sum.
        """
        counts = self.admitted_counts().copy()
        own = self.get(self.own_log)
        if own is not None and own.summed_count > own.count == counts.get(self.own_log, 0):
            counts[self.own_log] = own.summed_count
        return counts

    def accepts(self, log: LogId, first: int) -> bool:
        """Return True if a log's entry at step `first` may be stored, provided it leaves no gap."""
        if is_past(log) or self.is_retired(log):
            return False
        if self._bound is None or log == self.own_log:
            return True
        return self._bound.accepts(first, self.admitted_counts().get(log, 0))

    def next_early_step(self, log: LogId) -> int | None:
        """Return the first step after a gap for which a batch is queued, if there is one."""
        return self._early.next_step(log, self.get_or_empty(log).end)

    def allowance(self) -> tuple[int, int]:
        """Return how many more entries this node may add, and their maximum total size (0: any)."""
        if self._bound is None:
            return STEPS_MAX, 0
        is_waiting = self.summed_counts().get(self.own_log, 0) < self.next_step
        count, size_max = self._bound.allowance(self.get_or_empty(self.own_log))
        if is_waiting:
            return 0, size_max
        return count, size_max

    def rows(self) -> tuple[AuthorSummary, ...]:
        """Return the version vector: one row per log that has entries, sorted by tag."""
        rows = [self._row(log) for log in self.values() if log.count]
        return tuple(sorted(rows, key=lambda row: row.tag))

    def row(self, name: LogId) -> AuthorSummary | None:
        """Return one row of the version vector, or None if the log has no entries."""
        log = self.get(name)
        return self._row(log) if log is not None and log.count else None

    def find_log(self, tag: bytes) -> LogId | None:
        """Return the log with this tag, if it is in the table or has been joined."""
        log = self.resolve_tag(tag)
        if log is not None and (log in self or is_past(log) or self.is_retired(log)):
            return log
        return None

    # Members

    def _ban_step(self, log: LogId) -> int | None:
        return None if author_of(log) == self._me else self._members.end_of(log)

    def author_counts(self, author: PeerId) -> dict[LogId, int]:
        """Return the number of valid, signed entries in each of an author's logs."""
        return {log: self[log].count for log in self.author_logs(author)}

    def apply_membership(self) -> LedgerChange:
        """Roll back entries of banned authors. If a ban was lifted, peers send them again."""
        for member in (*self._members.members, *self._members.banned):
            self.register_author(member)
        retracted: list[EntryRange] = []
        for name in self.logs:
            ban_step = self._ban_step(name)
            if self[name].banned_from == ban_step:
                continue
            with self.modify(name) as log:
                old_count = log.summed_count
                codes = log.codes(max(log.base, log.start), old_count)
                log.set_ban(ban_step)
                removed = old_count - log.summed_count
                if removed > 0:
                    tail = codes[-removed * self._code.entry_bytes :]
                    retracted.append(EntryRange(name, log.summed_count, tail))
        return LedgerChange(retract=tuple(retracted))

    # Input from peers

    def add(self, batch: SignedBatch, now: float) -> LedgerChange:
        """Add a batch, and then any queued batches that follow it.

        A batch that leaves a gap is queued. A batch that exceeds a rate or memory limit is dropped,
        and may be requested later.

        Raises:
            RemoteError: No honest node would forward this batch.
        """
        change = self._add_batch(batch, now)
        latest = change
        while latest.batches:
            queued = self._early.pop(batch.log, self.get_or_empty(batch.log).end)
            if queued is None:
                break
            latest = self._add_batch(queued, now)
            change = replace(
                change, add=change.add + latest.add, batches=change.batches + latest.batches
            )
        return change

    def _add_batch(self, batch: SignedBatch, now: float) -> LedgerChange:
        codes = unpack_batch(batch, self._code, self._limits)
        if self.is_retired(batch.log):
            return NO_CHANGE
        log = self.get_or_empty(batch.log)
        if batch.first > log.end:
            if log.void_from is None and not self._early.has(batch):
                check_batch(batch, self._scope, self._verify)
                self._early.keep(batch)
            return NO_CHANGE

        step = log.difference(batch.first, codes)
        if step is not None:
            if self._is_disputed(batch.log, step):
                return NO_CHANGE
            check_batch(batch, self._scope, self._verify)
            return self._void_fork(step, self._make_proof(log, step, batch))

        new_entries = batch.first + batch.count - log.end
        if new_entries <= 0 or log.count == log.limit:
            return NO_CHANGE
        check_batch(batch, self._scope, self._verify)
        if self.accepts(batch.log, batch.first) and self._reserve(batch.log, new_entries, now):
            return self._extend(batch, codes)
        return NO_CHANGE

    def add_proof(self, proof: EquivocationProof) -> LedgerChange:
        """Void the entries that a proof disputes, unless it adds nothing to the known proofs.

        Raises:
            RemoteError: The proof is invalid.
        """
        step = disputed_step(proof, self._code, self._limits)
        log = proof.first.log
        author = author_of(log)
        is_stranger = self._ban_step(log) == 0 and author not in self._members.banned
        has_enough_proofs = self.is_retired(log) and self.count_forks(author) >= LOGS_KEPT
        is_full = len(self._proofs) >= self._limits.ledger_logs_max
        if is_stranger or has_enough_proofs or is_full or self._is_disputed(log, step):
            return NO_CHANGE
        check_batch(proof.first, self._scope, self._verify)
        check_batch(proof.second, self._scope, self._verify)
        return self._void_fork(step, proof) if self._has_room(log) else NO_CHANGE

    def compare(self, row: AuthorSummary) -> LogComparison:
        """Compare a row of a peer's version vector with the local log."""
        if not self._members.is_open and self.resolve_tag(row.tag) is None:
            return LogComparison(LogRelation.SAME)  # Entries of non-members don't count.
        name = self.find_log(row.tag)
        if name is None:
            return compare(None, row)
        if self.is_retired(name):
            return LogComparison(LogRelation.AHEAD, name)
        if not is_past(name):
            return compare(self[name], row)
        joined = self.join_logs(name)
        if joined is not None and (joined.count, joined.chain[:HEAD_BYTES]) == (
            row.count,
            row.head,
        ):
            return LogComparison(LogRelation.SAME, name)
        return LogComparison(LogRelation.BELOW, name)

    def batches_from(
        self, name: LogId, first: int, bytes_max: int, last: int = STEPS_MAX
    ) -> tuple[SignedBatch, ...]:
        """Return signed batches of a log, to answer a request.

        Void entries are included only if they share a batch with valid entries.

        Args:
            name: The log.
            first: The first step to cover. Compacted steps are skipped.
            bytes_max: Approximate limit on the total size. The first batch may exceed it.
            last: All batches start before this step.
        """
        log = self.get(name)
        batches: list[SignedBatch] = []
        if log is None or max(first, log.base) >= log.count:
            return ()
        for signed in log.batches_from(max(first, log.base)):
            if signed.first >= last:
                break
            batch = self._signed_batch(log, signed)
            bytes_max -= len(batch.payload) + len(batch.signature)
            if batches and bytes_max < 0:
                break
            batches.append(batch)
        return tuple(batches)

    def ranges_after(self, counts: Mapping[LogId, int]) -> tuple[EntryRange, ...]:
        """Return the uncompacted entries that belong in the sum, above `counts` (default 0)."""
        ends = self.summed_counts()
        ranges: list[EntryRange] = []
        for name in self.logs:
            log = self[name]
            ranges += log.span(max(counts.get(name, 0), log.base), ends.get(name, 0))
        return tuple(ranges)

    # The local log

    def append_own(self, name: LogId, first: int, codes: bytes) -> LedgerChange:
        """Append entries that this node has produced and already added to its sum.

        They are retracted if log `name` was abandoned in the meantime.
        """
        log = self.get_or_create(self.own_log)
        if name != self.own_log:
            return LedgerChange(retract=(EntryRange(name, first, codes),) if codes else ())
        assert first == log.total, "one job at a time"
        with self.modify(self.own_log):
            log.append(codes)
        return NO_CHANGE

    def sign(self, identity: Identity, end: int, entries_max: int) -> tuple[SignedBatch, ...]:
        """Sign this node's entries before step `end`, in batches of at most `entries_max`."""
        log = self.get(self.own_log)
        start = start_of(self.own_log)
        entries_max = min(entries_max, self._limits.batch_entries_max)
        batches: list[SignedBatch] = []
        while log is not None and log.end < min(end, log.total):
            first = log.end
            last = min(end, log.total, first + entries_max)
            codes = log.codes(first, last)
            payload = self._code.pack(codes)
            batch = sign_batch(identity, self._scope, first, last - first, payload, start)
            with self.modify(self.own_log):
                log.extend(first, codes, batch.signature)
            batches.append(batch)

        # If the clock was wrong at startup, this log would soon be joined as an old one.
        newer_logs = [name for name in self.author_logs(identity.peer) if name > self.own_log]
        if len(newer_logs) > LOGS_KEPT // 2 and not self.unpublished:
            self._begin_log()
        return tuple(batches)

    # Checkpoints

    def head_at(self, name: LogId, count: int) -> bytes | None:
        """Return the 16-byte hash of a log's first `count` entries, or None if it is unknown."""
        with suppress(ValueError):
            return self.prefix_at(name, count).chain[:HEAD_BYTES]
        return None

    @property
    def checkpoint_vector(self) -> tuple[PrefixHash, ...]:
        """The version vector of the current checkpoint."""
        return self.vector_at({})

    def try_join(self, newest: LogId, counts: Mapping[LogId, int]) -> PrefixHash | None:
        """Like `join_logs`, but return None if the counts are out of range."""
        with suppress(ValueError):
            return self.join_logs(newest, counts)
        return None

    def join_old(
        self, vector: Sequence[PrefixHash], pasts: Iterable[PrefixHash], counts: Mapping[LogId, int]
    ) -> tuple[LedgerChange, tuple[PrefixHash, ...]]:
        """Retire old logs, and put their joined prefix hashes into a version vector.

        Args:
            vector: The version vector that is about to be compacted.
            pasts: The joined prefix hashes on which the nodes have agreed.
            counts: How many entries of each log they include. Later entries are retracted.

        Returns:
            The retractions, and the new version vector.
        """
        # A proof may have voided entries since the nodes agreed.
        agreed = [past for past in pasts if self.try_join(past.log, counts) == past]
        retracted = list[EntryRange]()
        joined = {prefix.log: prefix for prefix in vector}
        for past in agreed:
            for name in self.logs_up_to(past.log):
                joined.pop(name, None)
                if self[name].summed_count > (count := counts.get(name, 0)):
                    with self.modify(name) as log:
                        retracted += log.span(max(count, log.base), log.summed_count)
                        log.close_at(count)
            joined[past.log] = past
            self._joined[author_of(past.log)] = past.log
        return LedgerChange(retract=tuple(retracted)), tuple(joined[log] for log in sorted(joined))

    def adopt(self, vector: Iterable[PrefixHash]) -> LedgerChange:
        """Continue from a checkpoint that has replaced the sum.

        Entries above the checkpoint are kept, even if it is of another branch.

        Returns:
            A change that adds all those entries again, including unpublished entries.

        Raises:
            ValueError: There is a `refusal` for the checkpoint. Nothing is changed.
        """
        prefixes = tuple(vector)
        if refusal := self.refusal(prefixes):
            raise ValueError(f"cannot adopt the checkpoint: {refusal.value}")
        own_count = next((prefix.count for prefix in prefixes if prefix.log == self.own_log), 0)
        if own_count > self.get_or_empty(self.own_log).end:
            self._begin_log()
        self._move_base(prefixes)
        if self.is_retired(self.own_log):
            self._begin_log()
        return LedgerChange(add=self.ranges_after({}))

    # Helpers

    def _signed_batch(self, log: AuthorLog, signed: SignedRange) -> SignedBatch:
        payload = self._code.pack(log.codes(signed.first, signed.last))
        return SignedBatch(
            log.id, signed.first, signed.last - signed.first, payload, signed.signature
        )

    def _has_room(self, log: LogId) -> bool:
        num_logs = len(self.author_logs(author_of(log)))
        return log in self or (len(self) < self._limits.ledger_logs_max and num_logs < LOGS_MAX)

    def _make_proof(self, log: AuthorLog, step: int, batch: SignedBatch) -> EquivocationProof:
        """Pair a batch with the stored batch that it contradicts at `step`."""
        return EquivocationProof(self._signed_batch(log, next(log.batches_from(step))), batch)

    def _reserve(self, log: LogId, new_entries: int, now: float) -> bool:
        """Charge new entries to their author's rate limit.

        Return False if they exceed any limit.
        """
        cost = BATCH_BYTES + new_entries * self._code.entry_bytes
        if log not in self:
            cost += LOG_BYTES
        capacity = self._limits.ledger_bytes_max * (1 - OWN_MEMORY_SHARE)
        if not self._has_room(log) or self.memory_bytes + cost > capacity:
            return False
        return self._buckets.take(author_of(log), now, new_entries)

    def _extend(self, batch: SignedBatch, codes: bytes) -> LedgerChange:
        """Store a verified batch that leaves no gap."""
        # If a peer knows more of this node's log, the process has been rolled back.
        retracted = self._begin_log() if batch.log == self.own_log else ()
        with self.modify(batch.log) as log:
            old_count = log.summed_count
            log.extend(batch.first, codes, batch.signature)
            added = log.span(old_count, log.summed_count)
        return LedgerChange(add=added, retract=retracted, batches=(batch,))

    def _begin_log(self, salt: bytes = b"") -> tuple[EntryRange, ...]:
        """Abandon this node's log, and begin one that is newer than all its known logs.

        Args:
            salt: Entries that a clone of this process lacks, so that the two choose different ids.

        Returns:
            The unpublished entries that were discarded.
        """
        discarded: tuple[EntryRange, ...] = ()
        if self.own_log in self:
            with self.modify(self.own_log) as log:
                if log.void_from is None:
                    discarded = log.span(log.end, log.total)
                log.forget_unpublished()
        suffix = int.from_bytes(sha256(self.own_log + salt).digest()[:2], "big")
        newest = start_of(max([self.own_log, *self.author_logs(self._me)]))
        next_second = (newest >> START_BITS) + 1
        self.own_log = log_id(self._me, (next_second << START_BITS) + suffix)
        return discarded

    def _is_disputed(self, log: LogId, step: int) -> bool:
        """Return True if a known proof disputes this log at the block of `step` or before."""
        return log in self._disputed and step - step % self._code.log_block >= self._disputed[log]

    def _void_fork(self, step: int, proof: EquivocationProof) -> LedgerChange:
        name = proof.first.log
        block_start = step - step % self._code.log_block
        self._proofs[name] = proof
        self._disputed[name] = min(block_start, self._disputed.get(name, step))
        if self.is_retired(name):
            self.changes += 1
            return LedgerChange(proof=proof)
        with self.modify(name) as log:
            codes = log.codes(log.base, log.summed_count)
            log.void_at(step)
        if name == self.own_log:
            self._begin_log(salt=codes)
        voided = codes[(log.count - log.base) * self._code.entry_bytes :]
        retracted = (EntryRange(name, log.count, voided),) if voided else ()
        return LedgerChange(retract=retracted, proof=proof)

    def _is_signed(self, batch: SignedBatch) -> bool:
        """Detect disk corruption, for which peers would penalize this node if it forwarded the
        batch.
        """
        with suppress(RemoteError):
            check_batch(batch, self._scope, self._verify)
            return True
        return False
