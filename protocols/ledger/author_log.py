"""One log of an author as this node holds it: entries in the order of their steps, and the signed
batches that cover them.

Owns all knowledge of a single log: its base (`base`: entries below it are compacted into a
checkpoint), its entries above it, their signatures, and the hashes of its prefixes. Must never
decide about trust: the caller has unpacked and verified every batch. Pure data, no time.

A log is a contiguous prefix, so a number of entries and one hash name it. The hash chain has a link
for every entry,

    chain(0) = SHA-256("p2pnode/1 log" | scope | log),    chain(n) = SHA-256(chain(n - 1) | entry n)

The last 8 bytes of a link are replaced by the sum of the sizes of the entries so far: checkpoints
and checkpoints tell how much an author has contributed. One link in each block of entries is kept.
Codes are canonical, so equal entries have equal chains, however they were divided into batches. Of
overlapping batches, only those needed to cover the entries are kept.

Idea: append-only logs named by a prefix, as in Secure Scuttlebutt (Tarr et al. 2019); hash chains,
Haber and Stornetta 1991.

Two nodes compare an author's entries by the row of one node and the log of the other (`compare`).
Rows are unsigned: a false row costs at most a request in vain.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from hashlib import sha256

from p2pnode.protocols.wire.entries import (
    CHAIN_BYTES,
    AuthorSummary,
    EntryRange,
    PrefixHash,
    SignedBatch,
)
from p2pnode.protocols.wire.identity import LogId, is_past

# Entries of one author: a million years at ten a second; six bytes on the wire.
STEPS_MAX = (1 << 48) - 1
# An author chooses what is hashed: two logs with the same 8-byte head take 2^32 tries, so minutes.
HEAD_BYTES = 16
LOG_CONTEXT = b"p2pnode/1 log\x00"
BATCH_BYTES = 240  # a batch beside its entries: 97 for the signature, the rest Python (tracemalloc)
LOG_BYTES = 1024  # a log beside its batches and entries (tracemalloc)
SIZE_BYTES = 8  # of the sum of all entries' sizes, at the end of a link
# Largest sum of sizes: with the entries that may wait beyond it, sums stay within 63 bits.
GONE_MAX = 1 << 60

Sizes = Callable[[bytes], Sequence[int]]  # as `EntryCode.sizes`


@dataclass(frozen=True, slots=True)
class SignedRange:
    """One signature over entries `first` to `last - 1`."""

    first: int
    last: int
    signature: bytes


class AuthorLog:
    """Entries from `start` on: all above `base`, and those of the first batch.

    Those from `end` on are ours and unpublished.

    `barred`: the author is banned, and entries from this step on don't count, unless they are
    compacted. None: all count.
    """

    def __init__(self, scope: bytes, log: LogId, width: int, block: int, sizes: Sizes) -> None:
        """Create an empty log.

        `width`: bytes of an entry. `block`: entries between two kept links. `scope`: of signatures.
        """
        self.id = log
        self._width = width
        self._block = block
        self.base = self.start = 0
        # By a checkpoint: nothing above it counts, though its author is no attacker.
        self.ended = is_past(log)
        # From here on: two entries were signed at one step, or a checkpoint ended it.
        self._void: int | None = 0 if self.ended else None
        self.barred: int | None = None
        self._codes = bytearray()
        # By `first` and by `last`; each begins at the end of the ones before, or earlier.
        self._batches: list[SignedRange] = []
        self._sizes = sizes
        # at `base` and each block after it, computed when needed
        self._chains = [
            sha256(LOG_CONTEXT + scope + log).digest()[:-SIZE_BYTES] + bytes(SIZE_BYTES)
        ]

    # --- numbers of entries -----------------------------------------------------------------------

    @property
    def void(self) -> int | None:
        """First step that doesn't count, unless it is compacted. None: all count."""
        return min((step for step in (self._void, self.barred) if step is not None), default=None)

    @property
    def is_forked(self) -> bool:
        """Return True if two entries were signed at one step."""
        return self._void is not None and not self.ended

    @property
    def end(self) -> int:
        """Number of signed entries, with void ones that share a batch with valid ones."""
        return self._batches[-1].last if self._batches else self.base

    @property
    def count(self) -> int:
        """Number of entries that count: signed and not void."""
        return min(self.end, self.limit)

    @property
    def limit(self) -> int:
        """Largest number of entries that can ever count, unless a checkpoint holds more."""
        return STEPS_MAX if self.void is None else max(self.void, self.base)

    @property
    def total(self) -> int:
        """Number of entries, with our own unpublished ones."""
        return self.start + len(self._codes) // self._width

    @property
    def valid(self) -> int:
        """Number of entries in the sum: those that count, and our own unpublished ones."""
        return self.count if self.void is not None else self.total

    @property
    def outline(self) -> tuple[int, int | None, int, bytes]:
        """Value that changes with every signed or void entry, and not with unpublished ones."""
        return self.end, self.void, self.base, self._chains[0]

    @property
    def held(self) -> int:
        """Memory taken, in bytes (estimate)."""
        return (
            LOG_BYTES
            + len(self._codes)
            + BATCH_BYTES * len(self._batches)
            + CHAIN_BYTES * len(self._chains)
        )

    def codes(self, first: int, last: int) -> bytes:
        """Return entries `first` to `last - 1`, all of them held."""
        assert self.start <= first <= last <= self.total, "entries that aren't held"
        return bytes(
            self._codes[(first - self.start) * self._width : (last - self.start) * self._width]
        )

    def span(self, first: int, last: int) -> tuple[EntryRange, ...]:
        """Return the same as a range; an empty tuple if there are no entries."""
        return (EntryRange(self.id, first, self.codes(first, last)),) if first < last else ()

    # --- hashes -----------------------------------------------------------------------------------

    def chain_at(self, count: int) -> bytes:
        """Return the link after `count` entries.

        ValueError unless `count` is between the base and the entries that count.
        """
        if not self.base <= count <= self.count:
            raise ValueError(f"no mark at {count} in a log from {self.base} to {self.count}")
        kept = (count - self.base) // self._block
        for first in range(
            self.base + self._block * (len(self._chains) - 1),
            self.base + self._block * kept,
            self._block,
        ):
            self._chains.append(
                self._link(self._chains[-1], self.codes(first, first + self._block))
            )
        return self._link(self._chains[kept], self.codes(self.base + self._block * kept, count))

    def _link(self, last: bytes, codes: bytes) -> bytes:
        """Return the link after these entries; `last` is the link before them."""
        total = size_before(last)
        width = self._width
        for index, size in enumerate(self._sizes(codes) if codes else ()):
            total += size
            entry = codes[index * width : (index + 1) * width]
            last = sha256(last + entry).digest()[:-SIZE_BYTES] + total.to_bytes(SIZE_BYTES, "big")
        return last

    @property
    def base_chain(self) -> bytes:
        """Link at the base."""
        return self._chains[0]

    def head(self, count: int) -> bytes:
        """Return the hash of the first `count` entries (16 bytes). ValueError as of `chain_at`."""
        return self.chain_at(count)[:HEAD_BYTES]

    def prefix_hash(self, count: int) -> PrefixHash:
        """Return the prefix hash after `count` entries. ValueError as of `chain_at`."""
        return PrefixHash(self.id, count, self.chain_at(count))

    # --- batches ----------------------------------------------------------------------------------

    def batches_from(self, first: int) -> Iterator[SignedRange]:
        """Return the batches that hold the entries from `first` on, in order."""
        at = bisect_right(self._batches, first, key=lambda batch: batch.last)
        return iter(self._batches[at:])

    def difference(self, first: int, codes: bytes) -> int | None:
        """Return the first step at which `codes`, from step `first` on, differ from our signed
        entries; None if they agree.
        """
        if not self._batches:
            return None
        low = max(first, self._batches[0].first)
        high = min(first + len(codes) // self._width, self.end)
        theirs = codes[(low - first) * self._width : (high - first) * self._width]
        return (
            first_difference(self.codes(low, high), theirs, low, self._width)
            if low < high
            else None
        )

    def extend(self, first: int, codes: bytes, signature: bytes) -> None:
        """Append a batch that begins at the end or before, agrees where it overlaps, and adds
        entries.
        """
        last = first + len(codes) // self._width
        assert first <= self.end < last, "a batch that leaves a gap, or adds nothing"
        if first < self.start:
            self._codes[:0] = codes[: (self.start - first) * self._width]
            self.start = first
        at = (first - self.start) * self._width
        self._codes[at : at + len(codes)] = codes
        self._batches.append(SignedRange(first, last, signature))
        while (
            len(self._batches) > 1
            and (self._batches[-3].last if len(self._batches) > 2 else self.base) >= first
        ):
            del self._batches[-2]  # the batches before and after it cover all its entries
        self._shed()

    # --- our own entries --------------------------------------------------------------------------

    def append(self, codes: bytes) -> None:
        """Append entries of ours that aren't signed yet."""
        self._codes += codes

    def forget_unpublished(self) -> None:
        """Drop the entries that aren't signed."""
        del self._codes[(self.end - self.start) * self._width :]

    # --- endings ----------------------------------------------------------------------------------

    def condemn(self, step: int) -> None:
        """Void all entries from the block of `step` on.

        Of several calls, the earliest block counts.
        """
        block = step - step % self._block
        self._void = block if self._void is None else min(self._void, block)
        self._drop_void()

    def end_at(self, count: int) -> None:
        """End the log at step `count`, since the other nodes have joined it with only these
        entries.
        """
        self._void = count
        self.ended = True
        self._drop_void()

    def bar(self, count: int | None) -> None:
        """Stop counting entries from step `count` on, while the author is banned or no member.

        None: count all again.
        """
        self.barred = count
        if count is not None:
            self._drop_void()

    def adopt(self, prefix: PrefixHash) -> None:
        """Begin at `prefix`, which may be of another branch than ours, and keep our entries above
        it.

        ValueError below our base.
        """
        if prefix.count < self.base:
            raise ValueError(f"a checkpoint at {prefix.count} of a log that begins at {self.base}")
        self.base = prefix.count
        self._chains = [prefix.chain]
        self._batches = [batch for batch in self._batches if batch.last > prefix.count]
        self._shed()
        if self.void is not None:
            self._drop_void()

    def _shed(self) -> None:
        """Drop the entries below both the base and the first batch."""
        first = min(self.base, self._batches[0].first) if self._batches else self.base
        if first > self.start:
            del self._codes[: (first - self.start) * self._width]
        self.start = first

    def _drop_void(self) -> None:
        limit = max(self.void or 0, self.base)
        while self._batches and self._batches[-1].first >= limit:
            self._batches.pop()
        del self._codes[max(self.end - self.start, 0) * self._width :]
        del self._chains[(limit - self.base) // self._block + 1 :]
        self._shed()


def size_before(link: bytes) -> int:
    """Return the sum of the sizes of all entries before a link of a chain."""
    return int.from_bytes(link[-SIZE_BYTES:], "big")


def first_difference(one: bytes, other: bytes, first: int, width: int) -> int | None:
    """Return the first step at which two equally long sequences of entries, both from step `first`
    on, differ; None if equal.
    """
    if one == other:
        return None
    ends = range(width, len(one), width)  # of all entries but the last
    return first + bisect_left(ends, True, key=lambda end: one[:end] != other[:end])


OVERHEAD_BYTES = 256  # of a waiting batch in memory, about


class EarlyBatches:
    """Batches that wait for the entries before them, by log and first step. `bytes_max`: of memory.

    The oldest are dropped first. Holds only batches that their author signed. Idea: the reassembly
    queue of TCP.
    """

    def __init__(self, bytes_max: int) -> None:
        self._batches: dict[tuple[LogId, int], SignedBatch] = {}
        # By log: one with very many batches doesn't slow down the others.
        self._firsts: dict[LogId, set[int]] = {}
        self._bytes_max = bytes_max
        self.held = 0

    def has(self, batch: SignedBatch) -> bool:
        """Return True if a batch with the same log and first step is held."""
        return (batch.log, batch.first) in self._batches

    def keep(self, batch: SignedBatch) -> None:
        """Keep a batch whose signature has been verified."""
        self._batches[batch.log, batch.first] = batch
        self._firsts.setdefault(batch.log, set()).add(batch.first)
        self.held += OVERHEAD_BYTES + len(batch.payload)
        while self.held > self._bytes_max:
            self.pop(*next(iter(self._batches)))

    def next_of(self, log: LogId, after: int) -> int | None:
        """Return the first step of this log's next batch after step `after`."""
        return min((first for first in self._firsts.get(log, ()) if first > after), default=None)

    def pop(self, log: LogId, first: int) -> SignedBatch | None:
        """Remove and return the batch that begins at step `first`; None if there is none."""
        batch = self._batches.pop((log, first), None)
        if batch is not None:
            self.held -= OVERHEAD_BYTES + len(batch.payload)
            self._firsts[log].discard(first)
            if not self._firsts[log]:
                del self._firsts[log]
        return batch


class LogRelation(Enum):
    """Outcome of comparing a peer's row with our log."""

    SAME = "same"
    AHEAD = "ahead"  # the peer lacks entries that we have, or knows that they don't count
    # The peer has entries that we lack: request batches from `LogComparison.first` on.
    MISSING = "missing"
    UNKNOWN = "unknown"  # the same, of an unknown author: request them by tag, from 0 on
    # The peer has another branch: request batches from `LogComparison.first` on, and `add` will
    # find a proof.
    FORKED = "forked"
    # The peer has compacted entries that we lack or have otherwise: we need its checkpoint.
    BELOW = "below"


@dataclass(frozen=True, slots=True)
class LogComparison:
    """Outcome of comparing a row with our log of that id (None: unknown).

    `first`: the step to request from.
    """

    kind: LogRelation
    log: LogId | None = None
    first: int = 0


def compare(log: AuthorLog | None, row: AuthorSummary) -> LogComparison:
    """Compare a peer's row with `log`, our log of the same author; None: the author is unknown
    here.
    """
    if log is None:
        return LogComparison(
            LogRelation.BELOW
            if row.base
            else LogRelation.UNKNOWN
            if row.count
            else LogRelation.SAME
        )
    if row.base > log.count:
        return LogComparison(LogRelation.BELOW, log.id)
    if row.count > log.count:
        return LogComparison(
            LogRelation.AHEAD if log.count == log.limit else LogRelation.MISSING, log.id, log.count
        )
    if row.count < log.base:
        return LogComparison(LogRelation.AHEAD, log.id)
    ours = log.head(row.count)
    if ours == row.head:
        return LogComparison(
            LogRelation.SAME if row.count == log.count else LogRelation.AHEAD, log.id
        )
    # The peer's branch wins if it has compacted further, or as far and has the greater head
    yields = row.base > log.base or (
        row.base == log.base > 0 and row.count == log.count and row.head > ours
    )
    return LogComparison(LogRelation.BELOW if yields else LogRelation.FORKED, log.id, log.base)
