"""One append-only log: a hash of its compacted entries, and the signed batches that follow them.

This is a plain data structure. The caller verifies each batch before appending it.

A log has no gaps, so an entry count and a hash identify it. The chain has one link per batch::

    chain(0) = SHA-256("p2pnode/1 log" | scope | log)
    chain(n) = SHA-256(chain(n - 1) | entry count of batch n | payload of batch n)

The last 8 bytes of each link are replaced with the total size of the entries so far (their
magnitude, from `EntryCode.sizes`), so that a checkpoint records how much each author has
contributed. The two bytes before them hold the result of `EntryCode.state_after`.

Sources: Tarr et al. 2019 (Secure Scuttlebutt); Haber and Stornetta 1991 (hash chains).
"""

from bisect import bisect_right
from dataclasses import dataclass
from hashlib import sha256

from p2pnode.protocols.wire.entries import (
    CHAIN_BYTES,
    CODE_STATE_BYTES,
    AuthorSummary,
    PrefixHash,
    SignedBatch,
)
from p2pnode.protocols.wire.identity import LogId

POSITION_MAX = (1 << 48) - 1  # Six bytes on the wire: a million years at ten entries per second.
# An author controls the hashed data, and could find a collision of 8 bytes in minutes.
HEAD_BYTES = 16
LOG_CONTEXT = b"p2pnode/1 log\x00"
BATCH_BYTES = 480  # Memory per batch, excluding its payload and path. Measured with tracemalloc.
SIZE_BYTES = 8  # The total size at the end of each link.
TOTAL_SIZE_MAX = 1 << 60  # Total sizes saturate here.
INITIAL_STATE = bytes(CODE_STATE_BYTES)
_HASH_BYTES = CHAIN_BYTES - CODE_STATE_BYTES - SIZE_BYTES


@dataclass(frozen=True, slots=True)
class StoredBatch:
    """A batch, the link of the chain after it, and its rank in the order of arrival."""

    batch: SignedBatch
    chain: bytes
    arrival: int

    @property
    def end(self) -> int:
        """The position after the batch's last entry."""
        return self.batch.end


class AuthorLog:
    """The part of one log that is in memory.

    Attributes:
        id: The log's id.
        tag: The log's short name on the wire.
        base: The count and hash of the compacted entries.
        stored: The batches above `base`, in order and without gaps.
        last_arrival: Orders the logs by when they last grew, also if they have been compacted.
    """

    __slots__ = ("base", "id", "last_arrival", "stored", "tag")

    def __init__(self, scope: bytes, log: LogId, tag: bytes) -> None:
        initial_hash = sha256(LOG_CONTEXT + scope + log).digest()[:_HASH_BYTES]
        self.id = log
        self.tag = tag
        self.base = PrefixHash(log, 0, initial_hash.ljust(CHAIN_BYTES, b"\0"))
        self.stored: list[StoredBatch] = []
        self.last_arrival = 0

    @property
    def count(self) -> int:
        """Number of entries, including compacted entries."""
        return self.stored[-1].end if self.stored else self.base.count

    @property
    def chain(self) -> bytes:
        """The link after all entries."""
        return self.stored[-1].chain if self.stored else self.base.chain

    @property
    def row(self) -> AuthorSummary:
        """The log's row in a version vector."""
        return AuthorSummary(self.tag, self.base.count, self.count, self.chain[:HEAD_BYTES])

    def index_after(self, position: int) -> int:
        """Return the index in `stored` of the first batch with an entry at or after `position`."""
        return bisect_right(self.stored, position, key=lambda stored: stored.end)

    def prefix_at(self, count: int) -> PrefixHash | None:
        """Return the hash of the first `count` entries, unless no batch in memory ends there."""
        if count == self.base.count:
            return self.base
        index = self.index_after(count) - 1
        if index < 0 or self.stored[index].end != count:
            return None
        return PrefixHash(self.id, count, self.stored[index].chain)

    def append(
        self, batch: SignedBatch, *, size: int, arrival: int, state: bytes = INITIAL_STATE
    ) -> None:
        """Add the next batch, whose entries have the total size `size`."""
        assert batch.first == self.count, "a log has no gaps"
        total = min(TOTAL_SIZE_MAX, total_size(self.chain) + size)
        digest = sha256(self.chain + batch.count.to_bytes(4, "big") + batch.payload).digest()
        chain = digest[:_HASH_BYTES] + state + total.to_bytes(SIZE_BYTES, "big")
        self.stored.append(StoredBatch(batch, chain, arrival))
        self.last_arrival = arrival

    def compact(self, count: int) -> list[StoredBatch]:
        """Move the base past all batches that end at or before `count`, and return them."""
        index = self.index_after(count)
        dropped = self.stored[:index]
        if dropped:
            self.base = PrefixHash(self.id, dropped[-1].end, dropped[-1].chain)
            del self.stored[:index]
        return dropped

    def truncate(self, count: int) -> list[StoredBatch]:
        """Remove and return all batches that end after `count`."""
        index = self.index_after(count)
        dropped = self.stored[index:]
        del self.stored[index:]
        return dropped


def memory_bytes(batch: SignedBatch) -> int:
    """Return the estimated memory use of a stored batch."""
    return BATCH_BYTES + len(batch.payload) + len(batch.path)


def code_state(link: bytes) -> bytes:
    """Return what the code has recorded about the entries up to a link of a chain."""
    return link[_HASH_BYTES:-SIZE_BYTES]


def total_size(link: bytes) -> int:
    """Return the total size of all entries up to a link of a chain."""
    return min(TOTAL_SIZE_MAX, int.from_bytes(link[-SIZE_BYTES:], "big"))
