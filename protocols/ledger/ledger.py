"""The ledger of one node: the entries of all authors, a grow-only set that is the same at all
honest nodes after an exchange.

Owns all logs, our own among them, and the proofs against logs with two entries at one step. Must
never send, wait or apply entries, nor accept entries without their author's signature. The caller
decides whether to trust a checkpoint. Every fault in input from a stranger is a RemoteError against
its sender.

For any order, division, repetition and overlap of the input:

- A log is a contiguous prefix of entries: a batch that leaves a gap isn't taken. All nodes refuse a
  payload that the code refuses, whoever signed it, so a log with an invalid step has simply ended
  there.
- Two ledgers with one `digest` have the same entries: it covers each log, its count and head (16
  bytes of a hash of all codes).
- Applying a `LedgerChange`, its retractions first, keeps the sum equal to the entries of
  `ranges_after({})`.

**Forks.** Two signed batches of one log that differ at a common step are a proof. It needs no
trust: it is accepted from any peer and forwarded to all. With f the earliest step that any known
proof disputes, the log's entries count up to

    max(256 * (f // 256), base)

and all entries above are void for ever. The first term falls, by whole blocks (or an author could
have us roll back one entry a million times), the second rises; minimum and maximum don't depend on
the order of arrival. `base` is *our own* base: entries below it are in a checkpoint, and can't be
told apart. Only a checkpoint that we made or adopted moves it. If a peer's claim were enough, an
attacker could raise one half of a swarm to one branch of a fork and the other half to the other,
for good. A peer has the checkpoint that we need (BELOW) if it has compacted further than we have
entries, or differs from us and has compacted further. So two nodes that know the same proofs and
differ can tell from their rows which one lacks entries. The missing part is batches (MISSING), a
checkpoint (BELOW), or an earlier proof, which the batches of the other node contain (FORKED).

This relies on checkpoints that don't contradict each other, which the caller must ensure: of any
two that honest nodes make, one has at least as many entries of *every* author as the other. Two
halves of a swarm that each checkpoint alone would break this; `compaction` requires more than half
of the participants for a checkpoint.

**Our own log.** Each start of a node begins a new one, so nothing has to be remembered of earlier
starts, and a restored backup contradicts nothing. Our entries are unsigned at first (`own`), until
`sign`: they are in the sum, but in nothing that is sent. Only where a running process is put back,
as a virtual machine can be, may a peer know more of our present log than we do, or other entries.
Then that log ends, and we begin another (`begin_log`). Checkpoints join the old logs of each author
(`past`).

Idea: version vectors of single-writer logs (Secure Scuttlebutt, Tarr et al. 2019); proofs of
misbehavior, PeerReview (Haeberlen et al. 2007); causal stability (Baquero et al. 2014).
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
    EarlyBatches,
    LogComparison,
    LogRelation,
    SignedRange,
    compare,
)
from p2pnode.protocols.ledger.equivocation import (
    check_batch,
    disputed_step,
    sign_batch,
    unpack_batch,
)
from p2pnode.protocols.ledger.log_table import (
    DIGEST_BYTES,
    LOGS_KEPT,
    ByzantineBound,
    LogTable,
    SizedCode,
)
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

EVERYBODY = Roster()


# Of one author between two checkpoints: a node that restarts every minute must not fill the table
# for all (guess).
LOGS_MAX = 512
OWN_SHARE = 1 / 16  # of the room for entries is kept for our own, which are never refused (guess)


@dataclass(frozen=True, slots=True)
class LedgerChange:
    """Effect of new input: `retract` from the sum, then `add` to it; `batches` and `proof` are to
    be logged.

    `proof`: it ends a log, or ends it earlier than was known, and is to be forwarded.
    """

    add: tuple[EntryRange, ...] = ()
    retract: tuple[EntryRange, ...] = ()
    proof: EquivocationProof | None = None
    batches: tuple[SignedBatch, ...] = ()


NOTHING = LedgerChange()


class Ledger(LogTable):
    """Entries of all authors.

    Every method is quick: at most one signature is verified, or two for a proof.
    """

    def __init__(
        self,
        author: PeerId,
        scope: bytes,
        code: EntryCode,
        limits: Limits,
        prefixes: Iterable[PrefixHash] = (),
        batches: Iterable[SignedBatch] = (),
        proofs: Iterable[EquivocationProof] = (),
        verify: Verify = verify,
        start: int = 0,
        members: Roster = EVERYBODY,
    ) -> None:
        """`author`: ourselves; `start`: the number of our present start.

        `members`: the authors whose entries count.

        `scope`: digests of swarm and schema, which signatures are bound to. `prefixes`, `batches`,
        `proofs`: the logged ledger.

        Entries that the disk has altered are left out, and peers give them back. Raises ValueError
        when the logged ledger contradicts itself or the code.
        """
        super().__init__(scope, code, limits, log_id(author, start))
        self._verify = verify
        # None: no author may lie.
        self._bound = (
            ByzantineBound(code) if isinstance(code, SizedCode) and code.byzantine_max else None
        )
        self._members = members
        self._me = author
        # As counted by the Byzantine bound, and the number of changes at that time.
        self._counted: tuple[int, dict[LogId, int]] = (-1, {})
        self._proofs: dict[LogId, EquivocationProof] = {}
        # Of these logs, the first step of the first disputed block.
        self._disputed: dict[LogId, int] = {}
        self._buckets = TokenBuckets[PeerId](
            limits.entries_per_s_max, limits.entries_burst_max, limits.ledger_authors_max
        )
        self._early = EarlyBatches(limits.early_bytes_max)
        try:  # restore the logged ledger, without batches that leave a gap
            self.adopt(prefixes)
            for proof in proofs:
                if self._is_signed(proof.one) and self._is_signed(proof.other):
                    self._condemn(disputed_step(proof, self._code, self._limits), proof)
            for batch in sorted(
                filter(self._is_signed, batches),
                key=lambda batch: (batch.log, batch.first, -batch.count),
            ):
                codes = unpack_batch(batch, self._code, self._limits)
                if self.is_over(batch.log):
                    continue
                log = self.enter(batch.log)
                step = log.difference(batch.first, codes)
                if step is not None:
                    self._condemn(
                        step,
                        EquivocationProof(
                            self._signed_batch(log, next(log.batches_from(step))), batch
                        ),
                    )
                elif batch.first <= log.end < batch.first + batch.count and log.count < log.limit:
                    self._extend(batch, codes)
        except RemoteError as error:
            raise ValueError(
                f"the ledger that was kept doesn't fit this swarm: {error.reason}"
            ) from None
        self.follow_members()

    # --- contents ---------------------------------------------------------------------------------

    @property
    def logs(self) -> tuple[LogId, ...]:
        """Ids of all logs here, sorted."""
        return tuple(sorted(self))

    @property
    def authors(self) -> set[PeerId]:
        """Authors of these logs."""
        return set(map(author_of, self))

    @property
    def ended(self) -> tuple[LogId, ...]:
        """Logs that ended because two entries were signed at one step, sorted."""
        return tuple(sorted(self._proofs))

    def forks(self, author: PeerId) -> int:
        """Return the number of logs of `author` that ended by a fork."""
        return sum(author_of(log) == author for log in self._proofs)

    @property
    def proofs(self) -> tuple[EquivocationProof, ...]:
        """One proof for each log that ended by a fork, sorted by log."""
        return tuple(self._proofs[log] for log in self.ended)

    @property
    def proofs_digest(self) -> bytes:
        """Hash of the forked logs and their disputed steps (16 bytes): two nodes with the same
        needn't exchange proofs.
        """
        parts = (log + self._disputed[log].to_bytes(8, "big") for log in self.ended)
        return sha256(b"".join(parts)).digest()[:DIGEST_BYTES]

    @property
    def next_step(self) -> int:
        """Step of our next entry."""
        return self[self.own_log].total if self.own_log in self else 0

    @property
    def own_entries(self) -> int:
        """Number of our own entries, of all our starts, unpublished ones too."""
        return sum(self[log].valid for log in self.logs_of(self._me))

    @property
    def used_up(self) -> bool:
        """Return True if this node has so many logs above the last checkpoint that other nodes take
        no more of them.
        """
        return sum(log != self.own_log for log in self.logs_of(self._me)) >= LOGS_MAX

    @property
    def unpublished(self) -> int:
        """Number of our entries that aren't signed yet.

        They are in the sum, and in no other count here.
        """
        return self[self.own_log].total - self[self.own_log].end if self.own_log in self else 0

    def counts(self) -> dict[LogId, int]:
        """Return the number of entries of each log that are signed and count."""
        return {name: log.count for name, log in self.items() if log.count}

    def counted(self) -> dict[LogId, int]:
        """Return the number of those entries that are in the sum: all, unless they may have to wait
        (`ByzantineBound`).

        Read only.
        """
        if self._bound is None:
            return self.counts()
        if self._counted[0] != self.changes:
            self._counted = (
                self.changes,
                {log: count for log, count in self._bound.counts(self).items() if count},
            )
        return self._counted[1]

    def summed(self) -> dict[LogId, int]:
        """Return the same with our unpublished entries, which are in the sum as soon as they are
        made.
        """
        counts = self.counted().copy()
        own = self.get(self.own_log)
        if own is not None and own.valid > own.count == counts.get(self.own_log, 0):
            counts[self.own_log] = own.valid
        return counts

    def takes(self, log: LogId, first: int) -> bool:
        """Return True if the entry at step `first` of a log is taken, if it leaves no gap: few of
        an attacker's may wait.
        """
        if is_past(log) or self.is_over(log):
            return False
        return (
            self._bound is None
            or log == self.own_log
            or self._bound.takes(first, self.counted().get(log, 0))
        )

    def next_early(self, log: LogId) -> int | None:
        """Return the first step held of a log after a gap; None where there is none."""
        return self._early.next_of(log, self.peek(log).end)

    def allowance(self) -> tuple[int, int]:
        """Return how many more entries of ours would count now, and the largest size of each (0:
        any).
        """
        if self._bound is None:
            return STEPS_MAX, 0
        waits = self.summed().get(self.own_log, 0) < self.next_step
        more, size_max = self._bound.allowance(self.peek(self.own_log))
        return 0 if waits else more, size_max

    def rows(self) -> tuple[AuthorSummary, ...]:
        """Summarise each log with entries, sorted by tag."""
        return tuple(
            sorted((self._row(log) for log in self.values() if log.count), key=lambda row: row.tag)
        )

    def row(self, log: LogId) -> AuthorSummary | None:
        """Summarise a log; None where it has no entries."""
        found = self.get(log)
        return self._row(found) if found is not None and found.count else None

    def log_of(self, tag: bytes) -> LogId | None:
        """Return the log that a tag names, if it is here or joined with others; else None."""
        log = self.name_of(tag)
        return (
            log if log is not None and (log in self or is_past(log) or self.is_over(log)) else None
        )

    # --- members ----------------------------------------------------------------------------------

    def _end_of(self, log: LogId) -> int | None:
        return None if author_of(log) == self._me else self._members.end_of(log)

    def ends_of(self, author: PeerId) -> dict[LogId, int]:
        """Return how many entries of each log of an author are here, signed and valid."""
        return {log: self[log].count for log in self.logs_of(author)}

    def follow_members(self) -> LedgerChange:
        """Roll back entries that no longer count since members have changed.

        Peers send those that count again.
        """
        back = list[EntryRange]()
        for member in (*self._members.members, *self._members.banned):
            self.know(member)
        for name in self.logs:
            if self[name].barred == (end := self._end_of(name)):
                continue
            with self.changing(name) as log:
                was = log.valid
                kept = log.codes(max(log.base, log.start), was)
                log.bar(end)
                if log.valid < was:
                    back.append(
                        EntryRange(
                            name, log.valid, kept[(log.valid - was) * self._code.entry_bytes :]
                        )
                    )
        return LedgerChange(retract=tuple(back))

    # --- input from peers -------------------------------------------------------------------------

    def add(self, batch: SignedBatch, now: float) -> LedgerChange:
        """Take the new entries of `batch`, if it leaves no gap, and those of batches that came
        early and now follow.

        Takes nothing if it leaves a gap, comes too fast, or has no room; its entries may be
        requested later. Raises RemoteError for a batch that no honest node would pass on.
        """
        change = last = self._take(batch, now)
        while (
            last.batches
            and (early := self._early.pop(batch.log, self.peek(batch.log).end)) is not None
        ):
            last = self._take(early, now)
            change = replace(
                change, add=change.add + last.add, batches=change.batches + last.batches
            )
        return change

    def _take(self, batch: SignedBatch, now: float) -> LedgerChange:
        codes = unpack_batch(batch, self._code, self._limits)
        if self.is_over(batch.log):
            return NOTHING
        log = self.peek(batch.log)
        last = batch.first + batch.count
        if batch.first > log.end:
            if log.void is None and not self._early.has(batch):
                check_batch(batch, self._scope, self._verify)
                self._early.keep(batch)
            return NOTHING
        step = log.difference(batch.first, codes)
        if step is None and (last <= log.end or log.count == log.limit):
            return NOTHING
        if step is not None and self._knows(batch.log, step):
            return NOTHING
        check_batch(batch, self._scope, self._verify)
        if step is not None:
            return self._condemn(
                step,
                EquivocationProof(self._signed_batch(log, next(log.batches_from(step))), batch),
            )
        if not self.takes(batch.log, batch.first) or not self._may_come(
            batch.log, last - log.end, now
        ):
            return NOTHING
        return self._extend(batch, codes)

    def convict(self, proof: EquivocationProof) -> LedgerChange:
        """Accept a proof.

        Changes nothing if it adds nothing. Raises RemoteError if it proves nothing.
        """
        step = disputed_step(proof, self._code, self._limits)
        log = proof.one.log
        known = self.forks(author_of(log)) if self.is_over(log) else 0
        if (
            (self._end_of(log) == 0 and author_of(log) not in self._members.banned)
            or self._knows(log, step)
            or known >= LOGS_KEPT
            or len(self._proofs) >= self._limits.ledger_authors_max
        ):
            return NOTHING
        check_batch(proof.one, self._scope, self._verify)
        check_batch(proof.other, self._scope, self._verify)
        return self._condemn(step, proof) if self._has_room(log) else NOTHING

    def compare(self, row: AuthorSummary) -> LogComparison:
        """Compare a peer's row with our log."""
        name = self.log_of(row.tag)
        if not self._members.is_open and self.name_of(row.tag) is None:
            # The author is no member: its entries don't count.
            return LogComparison(LogRelation.SAME)
        if name is None:
            return compare(None, row)
        if self.is_over(name):
            return LogComparison(LogRelation.AHEAD, name)
        if not is_past(name):
            return compare(self[name], row)
        past = self.past(name)
        same = past is not None and (past.count, past.chain[:HEAD_BYTES]) == (row.count, row.head)
        return LogComparison(LogRelation.SAME if same else LogRelation.BELOW, name)

    def batches_from(
        self, name: LogId, first: int, bytes_max: int, last: int = STEPS_MAX
    ) -> tuple[SignedBatch, ...]:
        """Return the batches that hold a log's entries from step `first` on (or our base), at least
        one, in about `bytes_max` bytes.

        All begin before step `last`. Void entries are included only where they share a batch with
        valid ones, unsigned ones never.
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
        """Return all entries in the sum above these counts (0 for logs not named) and our bases,
        unpublished ones too.
        """
        logs = (self[name] for name in self.logs)
        ends = self.summed()
        return tuple(
            span
            for log in logs
            for span in log.span(max(counts.get(log.id, 0), log.base), ends.get(log.id, 0))
        )

    # --- our own entries --------------------------------------------------------------------------

    def own(self, name: LogId, first: int, codes: bytes) -> LedgerChange:
        """Take entries made for our log `name`, already in the sum, to be signed later.

        Retracts them if that log has ended.
        """
        log = self.enter(self.own_log)
        if name != self.own_log:
            return LedgerChange(retract=(EntryRange(name, first, codes),) if codes else ())
        assert first == log.total, "one job at a time"
        with self.changing(self.own_log):
            log.append(codes)
        return NOTHING

    def sign(self, identity: Identity, upto: int, entries_max: int) -> tuple[SignedBatch, ...]:
        """Sign our entries before step `upto`, in batches of at most `entries_max`, to be logged
        and published.
        """
        log = self.get(self.own_log)
        started = start_of(self.own_log)
        batches: list[SignedBatch] = []
        while log is not None and log.end < min(upto, log.total):
            first = log.end
            last = min(upto, log.total, log.end + min(entries_max, self._limits.batch_entries_max))
            codes = log.codes(first, last)
            batch = sign_batch(
                identity, self._scope, first, last - first, self._code.pack(codes), started
            )
            with self.changing(self.own_log):
                log.extend(first, codes, batch.signature)
            batches.append(batch)
        later = [log for log in self.logs_of(identity.peer) if log > self.own_log]
        if len(later) > LOGS_KEPT // 2 and not self.unpublished:
            self._begin_log()  # our clock was wrong: our log would soon pass for an old one
        return tuple(batches)

    # --- checkpoints ------------------------------------------------------------------------------

    def head_at(self, name: LogId, count: int) -> bytes | None:
        """Return the head (16 bytes) of a log's first `count` entries; None where it is unknown."""
        with suppress(ValueError):
            return self.prefix_at(name, count).chain[:HEAD_BYTES]
        return None

    @property
    def checkpoint_vector(self) -> tuple[PrefixHash, ...]:
        """Cut at our base."""
        return self.vector_at({})

    def past_at(self, newest: LogId, counts: Mapping[LogId, int]) -> PrefixHash | None:
        """Return an author's logs up to `newest`, joined at these counts; None where that isn't
        possible.
        """
        with suppress(ValueError):
            return self.past(newest, counts)
        return None

    def join_old(
        self, vector: Sequence[PrefixHash], pasts: Iterable[PrefixHash], counts: Mapping[LogId, int]
    ) -> tuple[LedgerChange, tuple[PrefixHash, ...]]:
        """Add `pasts`, on which the other nodes have agreed too, to a checkpoint.

        The joined logs take no more entries from now on.

        `counts`: the number of entries of each log that are joined. Later entries are retracted, as
        no other node joins them.
        """
        # Else a proof has come meanwhile.
        agreed = [past for past in pasts if self.past_at(past.log, counts) == past]
        back = list[EntryRange]()
        joined = {prefix.log: prefix for prefix in vector}
        for past in agreed:
            for name in self.logs_up_to(past.log):
                joined.pop(name, None)
                if self[name].valid > (count := counts.get(name, 0)):
                    with self.changing(name) as log:
                        back += log.span(max(count, log.base), log.valid)
                        log.end_at(count)
            joined[past.log] = past
            self._pasts[author_of(past.log)] = past.log
        return LedgerChange(retract=tuple(back)), tuple(joined[log] for log in sorted(joined))

    def adopt(self, vector: Iterable[PrefixHash]) -> LedgerChange:
        """Begin at the checkpoint of a checkpoint that has replaced the sum.

        `add`: all our entries above it, unpublished ones too.

        Our entries are kept, even where `vector` is of another branch. ValueError, and no change,
        for a checkpoint with a `refusal`.
        """
        prefixes = tuple(vector)
        if reason := self.refusal(prefixes):
            raise ValueError(f"a checkpoint that is {reason}")
        if any(
            prefix.log == self.own_log and prefix.count > self.peek(prefix.log).end
            for prefix in prefixes
        ):
            self._begin_log()
        self._begin_at(prefixes)
        if self.is_over(self.own_log):
            self._begin_log()
        return LedgerChange(self.ranges_after({}))

    # --- inside -----------------------------------------------------------------------------------

    def _signed_batch(self, log: AuthorLog, signed: SignedRange) -> SignedBatch:
        payload = self._code.pack(log.codes(signed.first, signed.last))
        return SignedBatch(
            log.id, signed.first, signed.last - signed.first, payload, signed.signature
        )

    def _has_room(self, log: LogId) -> bool:
        of_author = len(self.logs_of(author_of(log)))
        return log in self or (len(self) < self._limits.ledger_authors_max and of_author < LOGS_MAX)

    def _may_come(self, log: LogId, fresh: int, now: float) -> bool:
        """Return True if there is room for so many more entries, and they don't come too fast."""
        cost = LOG_BYTES * (log not in self) + BATCH_BYTES + fresh * self._code.entry_bytes
        if not self._has_room(log) or self.held + cost > self._limits.ledger_bytes_max * (
            1 - OWN_SHARE
        ):
            return False
        return self._buckets.take(author_of(log), now, fresh)

    def _extend(self, batch: SignedBatch, codes: bytes) -> LedgerChange:
        """Take a verified batch that leaves no gap."""
        back = self._begin_log() if batch.log == self.own_log else ()
        with self.changing(batch.log) as log:
            was = log.valid
            log.extend(batch.first, codes, batch.signature)
            return LedgerChange(log.span(was, max(was, log.valid)), back, batches=(batch,))

    def _begin_log(self, ours: bytes = b"") -> tuple[EntryRange, ...]:
        """End our log, and begin another above all that are known.

        Returns our entries that weren't published.

        `ours`: entries that a copy of this process lacks, if it may have continued the log. They
        give the next log another number than the copy's, and than that of a later start.
        """
        unsaid: tuple[EntryRange, ...] = ()
        if self.own_log in self:
            with self.changing(self.own_log) as log:
                unsaid = log.span(log.end, log.total) if log.void is None else ()
                log.forget_unpublished()
        chosen = int.from_bytes(sha256(self.own_log + ours).digest()[:2], "big")
        newest = start_of(max([self.own_log, *self.logs_of(self._me)]))
        self.own_log = log_id(self._me, ((newest >> START_BITS) + 1 << START_BITS) + chosen)
        return unsaid

    def _knows(self, log: LogId, step: int) -> bool:
        """Return True if a known proof disputes this log at the block of `step` or before."""
        return log in self._disputed and step - step % self._code.log_block >= self._disputed[log]

    def _condemn(self, step: int, proof: EquivocationProof) -> LedgerChange:
        name = proof.one.log
        self._proofs[name] = proof
        self._disputed[name] = min(
            step - step % self._code.log_block, self._disputed.get(name, step)
        )
        if self.is_over(name):
            self.changes += 1
            return LedgerChange(proof=proof)
        with self.changing(name) as log:
            was = log.valid
            kept = log.codes(log.base, was)
            log.condemn(step)
        if proof.one.log == self.own_log:
            self._begin_log(kept)
        gone = kept[(log.count - log.base) * self._code.entry_bytes :]
        return LedgerChange(
            retract=(EntryRange(log.id, log.count, gone),) if gone else (), proof=proof
        )

    def _is_signed(self, batch: SignedBatch) -> bool:
        """Return True if `batch` is as its author signed it: a disk may alter it, and peers would
        blame us for passing it on.
        """
        with suppress(RemoteError):
            check_batch(batch, self._scope, self._verify)
            return True
        return False
