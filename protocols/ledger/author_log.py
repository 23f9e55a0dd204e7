"""One append-only log: its entries, the signatures that cover them, and its hash chain.

This is a plain data structure. The caller unpacks and verifies each batch before adding it.

A log has no gaps, so an entry count and a hash identify it. The chain has one link per entry::

    chain(0) = SHA-256("p2pnode/1 log" | scope | log)
    chain(n) = SHA-256(chain(n - 1) | entry n)

The last 8 bytes of each link are replaced with the total size of the entries so far, so that a
checkpoint records how much each author has contributed. One link per block is cached. Entries are
hashed in canonical form, so the chain does not depend on how they were divided into batches.

Sources: Tarr et al. 2019 (Secure Scuttlebutt); Haber and Stornetta 1991 (hash chains).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from hashlib import sha256

from p2pnode.protocols.wire.entries import (
    CHAIN_BYTES,
    EntryRange,
    PrefixHash,
)
from p2pnode.protocols.wire.identity import LogId, is_past

STEPS_MAX = (1 << 48) - 1  # Six bytes on the wire: a million years at ten entries per second.
# An author controls the hashed data, and could find a collision of 8 bytes in minutes.
HEAD_BYTES = 16
LOG_CONTEXT = b"p2pnode/1 log\x00"
BATCH_BYTES = 240  # Memory per batch, excluding entries. Measured with tracemalloc.
LOG_BYTES = 1024  # Memory per log, excluding batches and entries. Measured with tracemalloc.
SIZE_BYTES = 8  # The total size at the end of each link.
TOTAL_SIZE_MAX = 1 << 60  # Leaves room within 63 bits for entries that wait beyond the bound.

Sizes = Callable[[bytes], Sequence[int]]  # See `EntryCode.sizes`.


@dataclass(frozen=True, slots=True)
class SignedRange:
    """A signature over entries `first` to `last - 1`."""

    first: int
    last: int
    signature: bytes


class AuthorLog:
    """The entries of one log that are held in memory.

    Args:
        scope: Digests of swarm and schema, to which signatures are bound.
        log: The log's id.
        width: Bytes per entry.
        block: Number of entries between two cached links of the chain.
        sizes: Computes the size of each entry.

    Attributes:
        base: Number of entries that have been compacted into the checkpoint.
        start: The first step in memory. It is below `base` if a batch straddles the checkpoint.
        is_closed: True if compaction, rather than a fork, has ended the log.
        banned_from: If the author is banned, the first step that does not count.
    """

    def __init__(self, scope: bytes, log: LogId, width: int, block: int, sizes: Sizes) -> None:
        self.id = log
        self.base = 0
        self.start = 0
        self.is_closed = is_past(log)
        self.banned_from: int | None = None
        self._width = width
        self._block = block
        self._sizes = sizes
        self._void_from: int | None = 0 if self.is_closed else None  # Set by a fork or by closing.
        self._codes = bytearray()
        self._batches: list[SignedRange] = []  # Sorted and without gaps; neighbors may overlap.
        # The links at `base` and at each block after it, computed on demand.
        initial_hash = sha256(LOG_CONTEXT + scope + log).digest()[:-SIZE_BYTES]
        self._chains = [initial_hash + bytes(SIZE_BYTES)]

    # Entry counts

    @property
    def void_from(self) -> int | None:
        """The step from which uncompacted entries don't count, or None if all count."""
        steps = [step for step in (self._void_from, self.banned_from) if step is not None]
        return min(steps, default=None)

    @property
    def is_forked(self) -> bool:
        """True if the author has signed two different entries for one step."""
        return self._void_from is not None and not self.is_closed

    @property
    def end(self) -> int:
        """Number of signed entries, including void entries that share a batch with valid ones."""
        return self._batches[-1].last if self._batches else self.base

    @property
    def count(self) -> int:
        """Number of entries that count: signed and not void."""
        return min(self.end, self.limit)

    @property
    def limit(self) -> int:
        """Largest number of entries that can ever count, unless a checkpoint holds more."""
        return STEPS_MAX if self.void_from is None else max(self.void_from, self.base)

    @property
    def total(self) -> int:
        """Number of entries, including unpublished entries of this node."""
        return self.start + len(self._codes) // self._width

    @property
    def summed_count(self) -> int:
        """Number of entries that belong in the sum: `count`, plus any unpublished entries."""
        return self.count if self.void_from is not None else self.total

    @property
    def signed_state(self) -> tuple[int, int | None, int, bytes]:
        """A value that changes when entries are signed or voided, but not when they are
        appended.
        """
        return self.end, self.void_from, self.base, self._chains[0]

    @property
    def memory_bytes(self) -> int:
        """Estimated memory use."""
        return (
            LOG_BYTES
            + len(self._codes)
            + BATCH_BYTES * len(self._batches)
            + CHAIN_BYTES * len(self._chains)
        )

    def codes(self, first: int, last: int) -> bytes:
        """Return entries `first` to `last - 1`, which must be in memory."""
        assert self.start <= first <= last <= self.total, "entries are not in memory"
        begin = (first - self.start) * self._width
        end = (last - self.start) * self._width
        return bytes(self._codes[begin:end])

    def span(self, first: int, last: int) -> tuple[EntryRange, ...]:
        """Return entries `first` to `last - 1` as a tuple of one range, or as an empty tuple."""
        return (EntryRange(self.id, first, self.codes(first, last)),) if first < last else ()

    # Hashes

    def chain_at(self, count: int) -> bytes:
        """Return the link after `count` entries.

        Raises:
            ValueError: `count` is below `base` or above the number of valid entries.
        """
        if not self.base <= count <= self.count:
            raise ValueError(f"no hash at {count} in a log from {self.base} to {self.count}")
        index = (count - self.base) // self._block
        while len(self._chains) <= index:
            first = self.base + self._block * (len(self._chains) - 1)
            block = self.codes(first, first + self._block)
            self._chains.append(self._extend_chain(self._chains[-1], block))
        rest = self.codes(self.base + self._block * index, count)
        return self._extend_chain(self._chains[index], rest)

    def _extend_chain(self, link: bytes, codes: bytes) -> bytes:
        if not codes:
            return link
        total = total_size(link)
        for index, size in enumerate(self._sizes(codes)):
            total += size
            entry = codes[index * self._width : (index + 1) * self._width]
            link = sha256(link + entry).digest()[:-SIZE_BYTES] + total.to_bytes(SIZE_BYTES, "big")
        return link

    @property
    def base_chain(self) -> bytes:
        """The link at `base`."""
        return self._chains[0]

    def head(self, count: int) -> bytes:
        """Return the 16-byte hash of the first `count` entries. See `chain_at`."""
        return self.chain_at(count)[:HEAD_BYTES]

    def prefix_hash(self, count: int) -> PrefixHash:
        """Return the prefix hash of the first `count` entries. See `chain_at`."""
        return PrefixHash(self.id, count, self.chain_at(count))

    # Batches

    def batches_from(self, first: int) -> Iterator[SignedRange]:
        """Return the batches that cover the entries from step `first` on, in order."""
        index = bisect_right(self._batches, first, key=lambda batch: batch.last)
        return iter(self._batches[index:])

    def difference(self, first: int, codes: bytes) -> int | None:
        """Return the first step at which entries starting at `first` contradict signed entries."""
        if not self._batches:
            return None
        low = max(first, self._batches[0].first)
        high = min(first + len(codes) // self._width, self.end)
        if low >= high:
            return None
        overlap = codes[(low - first) * self._width : (high - first) * self._width]
        return first_difference(self.codes(low, high), overlap, low, self._width)

    def extend(self, first: int, codes: bytes, signature: bytes) -> None:
        """Add a batch. It must leave no gap, match where it overlaps, and contain new entries."""
        last = first + len(codes) // self._width
        assert first <= self.end < last, "the batch leaves a gap or adds nothing"
        if first < self.start:
            self._codes[:0] = codes[: (self.start - first) * self._width]
            self.start = first
        offset = (first - self.start) * self._width
        self._codes[offset : offset + len(codes)] = codes

        # Keep only the batches that are needed to cover all entries.
        while self._batches:
            covered_before = self._batches[-2].last if len(self._batches) > 1 else self.base
            if covered_before < first:
                break
            self._batches.pop()
        self._batches.append(SignedRange(first, last, signature))
        self._drop_compacted()

    # Unpublished entries

    def append(self, codes: bytes) -> None:
        """Append entries that this node has produced but not signed yet."""
        self._codes += codes

    def forget_unpublished(self) -> None:
        """Drop the entries that aren't signed."""
        del self._codes[(self.end - self.start) * self._width :]

    # Truncation

    def void_at(self, step: int) -> None:
        """Void all entries from the block that contains `step`. The earliest such block wins."""
        block = step - step % self._block
        self._void_from = block if self._void_from is None else min(self._void_from, block)
        self._drop_void()

    def close_at(self, count: int) -> None:
        """End the log after `count` entries, because compaction has joined only those."""
        self._void_from = count
        self.is_closed = True
        self._drop_void()

    def set_ban(self, count: int | None) -> None:
        """Stop counting entries from step `count` on, or count all entries again if it is None."""
        self.banned_from = count
        if count is not None:
            self._drop_void()

    def adopt(self, prefix: PrefixHash) -> None:
        """Move the base to `prefix`, which may be of another branch, and keep the entries above it.

        Raises:
            ValueError: `prefix` is below the current base.
        """
        if prefix.count < self.base:
            raise ValueError(f"a checkpoint at {prefix.count} of a log that begins at {self.base}")
        self.base = prefix.count
        self._chains = [prefix.chain]
        self._batches = [batch for batch in self._batches if batch.last > prefix.count]
        self._drop_compacted()
        if self.void_from is not None:
            self._drop_void()

    def _drop_compacted(self) -> None:
        """Drop the entries below both the base and the first batch."""
        first = min(self.base, self._batches[0].first) if self._batches else self.base
        if first > self.start:
            del self._codes[: (first - self.start) * self._width]
        self.start = first

    def _drop_void(self) -> None:
        limit = max(self.void_from or 0, self.base)
        while self._batches and self._batches[-1].first >= limit:
            self._batches.pop()
        del self._codes[max(self.end - self.start, 0) * self._width :]
        del self._chains[(limit - self.base) // self._block + 1 :]
        self._drop_compacted()


def total_size(link: bytes) -> int:
    """Return the total size of all entries up to a link of a chain."""
    return int.from_bytes(link[-SIZE_BYTES:], "big")


def first_difference(left: bytes, right: bytes, first: int, width: int) -> int | None:
    """Return the first step at which two equally long ranges differ. Both start at step `first`."""
    if left == right:
        return None
    boundaries = range(width, len(left), width)
    return first + bisect_left(boundaries, True, key=lambda end: left[:end] != right[:end])
