"""The table of all logs, with their digest, and the compaction that keeps it small.

**Compaction** drops the oldest entries that are already in the sum. It needs no disk and nobody's
consent: a peer that still lacks those entries fetches a checkpoint instead. A log without entries
in memory is *idle*, and costs one hash. If there are too many logs, those that have been idle
longest are *forgotten*, and only their totals remain.

The digest is a sum of one hash per log, including forgotten logs. So neither compacting nor
forgetting changes it, and it is cheap to update. `ledger` decides which entries go into the table.

Source: Bellare and Micciancio 1997 (incremental hashing).
"""

import heapq
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import sha256

from p2pnode.protocols.ledger.author_log import (
    POSITION_MAX,
    AuthorLog,
    StoredBatch,
    memory_bytes,
    total_size,
)
from p2pnode.protocols.wire.entries import (
    CHAIN_BYTES,
    FORGOTTEN_LOGS,
    AuthorSummary,
    PrefixHash,
    SignedBatch,
)
from p2pnode.protocols.wire.identity import KEY_BYTES, LOG_ID_BYTES, LogId, PeerId, author_of
from p2pnode.protocols.wire.limits import Limits, remember

AUTHOR_BYTES = 13  # The part of a tag that identifies the author. The rest identifies the start.
DIGEST_BYTES = 16
DIGEST_MODULUS = 1 << (8 * DIGEST_BYTES)

# Compaction begins above the first fraction of a limit, and ends at the second. The remaining third
# of the memory is for entries that are not in the sum yet.
MEMORY_LEVELS = (2 / 3, 1 / 3)  # Fractions of `ledger_bytes_max`.
# Fractions of `ledger_logs_max`. They are low, so that a log is idle long before it is forgotten.
LIVE_LOG_LEVELS = (1 / 2, 1 / 4)
LOG_LEVELS = (7 / 8, 3 / 4)  # Fractions of `ledger_logs_max`.
RECENT_IDLE_SHARE = 1 / 256  # Of `ledger_logs_max`: so few that no peer has forgotten them.


def row_hash(row: AuthorSummary) -> int:
    """Return a log's term in the digest."""
    if not row.count:
        return 0
    digest = sha256(row.tag + row.count.to_bytes(8, "big") + row.head).digest()
    return int.from_bytes(digest[:DIGEST_BYTES], "big")


def is_valid_log(log: LogId) -> bool:
    """Return True if a tag can name this log. Tags leave out the first byte of the start number."""
    return len(log) == LOG_ID_BYTES and log[KEY_BYTES] == 0 and log != FORGOTTEN_LOGS


class LogTable:
    """All logs that have entries.

    Attributes:
        logs: The logs by id. Other classes only read this.
        live: The logs that have entries in memory. Other classes only read this.
        entries: Number of entries, including compacted and forgotten entries.
        memory_bytes: Estimated memory use of all batches.
        changes: Increases whenever `digest` may have changed.
        compactions: How often entries have been compacted.
    """

    def __init__(self, scope: bytes, limits: Limits) -> None:
        self._scope = scope
        self._limits = limits
        self.logs: dict[LogId, AuthorLog] = {}
        self.live: dict[LogId, AuthorLog] = {}
        self.entries = 0
        self.memory_bytes = 0
        self.changes = 0
        self.compactions = 0
        self._hash_sum = 0
        self._forgotten_entries = 0
        self._recently_forgotten: dict[LogId, None] = {}
        self._forgotten_hash = 0
        self._arrivals = 0
        self._closed: set[LogId] = set()  # Logs to compact as soon as they are in the sum.
        self._by_tag: dict[bytes, AuthorLog] = {}
        self._by_author: dict[PeerId, dict[LogId, AuthorLog]] = {}

    # Contents

    @property
    def digest(self) -> bytes:
        """A 16-byte hash of all entries."""
        return (self._hash_sum % DIGEST_MODULUS).to_bytes(DIGEST_BYTES, "big")

    @property
    def is_full(self) -> bool:
        """True if there is room for at most one more log, which is kept for this node."""
        return len(self.logs) >= self._limits.ledger_logs_max - 1

    @property
    def authors(self) -> set[PeerId]:
        """The authors of all logs."""
        return set(self._by_author)

    @property
    def uncompacted_entries(self) -> int:
        """Number of entries in memory."""
        return sum(log.count - log.base.count for log in self.live.values())

    @property
    def recently_idle(self) -> list[AuthorLog]:
        """The few idle logs that have grown last."""
        idle = (log for log in self.logs.values() if not log.stored)
        count = int(RECENT_IDLE_SHARE * self._limits.ledger_logs_max)
        return heapq.nlargest(count, idle, key=lambda log: log.last_arrival)

    def tag(self, name: LogId) -> bytes:
        """Return the 20-byte short name of a log."""
        if (log := self.logs.get(name)) is not None:
            return log.tag
        return self.author_tag(author_of(name)) + name[KEY_BYTES + 1 :]

    def author_tag(self, author: PeerId) -> bytes:
        """Return the first `AUTHOR_BYTES` bytes of the tags of an author's logs."""
        return sha256(self._scope + author).digest()[:AUTHOR_BYTES]

    def find(self, tag: bytes) -> AuthorLog | None:
        """Return the log with this tag, if it has entries."""
        return self._by_tag.get(tag)

    def count(self, name: LogId) -> int:
        """Return the number of entries of a log."""
        log = self.logs.get(name)
        return 0 if log is None else log.count

    def counts(self) -> dict[LogId, int]:
        """Return the number of entries of each log."""
        return {name: log.count for name, log in self.logs.items()}

    def author_counts(self, author: PeerId) -> dict[LogId, int]:
        """Return the number of entries in each of an author's logs."""
        return {name: log.count for name, log in self._by_author.get(author, {}).items()}

    def author_size(self, author: PeerId) -> int:
        """Return the total size (magnitude, not bytes) of an author's entries."""
        return sum(total_size(log.chain) for log in self._by_author.get(author, {}).values())

    # Changes

    @contextmanager
    def _modify(self, name: LogId) -> Iterator[AuthorLog]:
        """Yield a log, which may be new, and update the totals and indexes afterward."""
        log = self.logs.get(name) or AuthorLog(self._scope, name, self.tag(name))
        before = log.row
        yield log
        self.entries += log.count - before.count
        self._hash_sum += row_hash(log.row) - row_hash(before)
        self.changes += 1
        if log.stored:
            self.live[name] = log
        else:
            self.live.pop(name, None)
        if log.count:
            self.logs[name] = log
            self._by_tag[log.tag] = log
            self._by_author.setdefault(author_of(name), {})[name] = log
        elif name in self.logs:
            self._unlist(log)

    def _unlist(self, log: AuthorLog) -> None:
        author = author_of(log.id)
        del self.logs[log.id]
        del self._by_tag[log.tag]
        del self._by_author[author][log.id]
        if not self._by_author[author]:
            del self._by_author[author]

    def _release(self, dropped: Sequence[StoredBatch]) -> None:
        self.memory_bytes -= sum(memory_bytes(stored.batch) for stored in dropped)

    def _append(self, batch: SignedBatch, size: int, state: bytes) -> None:
        self._arrivals += 1
        self.memory_bytes += memory_bytes(batch)
        with self._modify(batch.log) as log:
            log.append(batch, size=size, arrival=self._arrivals, state=state)

    def _truncate(self, name: LogId, count: int) -> None:
        """Remove the batches of a log that end after `count`."""
        with self._modify(name) as log:
            self._release(log.truncate(count))

    def _reset(self, name: LogId, base: PrefixHash | None) -> None:
        """Replace a log with one that has only compacted entries, or none."""
        with self._modify(name) as log:
            self._release(log.truncate(0))
            log.base = base or AuthorLog(self._scope, name, log.tag).base

    # Compaction

    def compact(
        self, applied: Mapping[LogId, int], keep: LogId, *, is_lean: bool = False
    ) -> list[LogId]:
        """Drop old entries and idle logs, if there are too many.

        Args:
            applied: How many entries of each log are in the sum. Only applied entries are dropped.
            keep: A log that must not be forgotten.
            is_lean: True if no peer is likely to need old entries.

        Returns:
            The logs that have been forgotten.
        """
        self._compact_closed(applied)
        bytes_max = self._limits.ledger_bytes_max
        if is_lean:
            bytes_max = min(bytes_max, self._limits.ledger_lean_bytes_max)
        bytes_high, bytes_low = (level * bytes_max for level in MEMORY_LEVELS)
        live_high, live_low = (level * self._limits.ledger_logs_max for level in LIVE_LOG_LEVELS)
        if self.memory_bytes > bytes_high or len(self.live) > live_high:
            self._drop_oldest(applied, bytes_max=bytes_low, live_max=live_low)

        logs_high, logs_low = (level * self._limits.ledger_logs_max for level in LOG_LEVELS)
        if len(self.logs) <= logs_high and not self.is_full:
            return []
        idle = [log for log in self.logs.values() if not log.stored and log.id != keep]
        idle.sort(key=lambda log: log.last_arrival)
        forgotten = idle[: len(self.logs) - int(logs_low)]
        for log in forgotten:
            self._unlist(log)
            remember(self._recently_forgotten, log.id, None, self._limits.ledger_logs_max)
            self.entries -= log.count
            self._hash_sum -= row_hash(log.row)
            self._set_forgotten(
                self._forgotten_entries + log.count, self._forgotten_hash + row_hash(log.row)
            )
        return [log.id for log in forgotten]

    def has_forgotten(self, name: LogId) -> bool:
        """Return True if a log was forgotten recently. A peer may still send it from the start."""
        return name in self._recently_forgotten and name not in self.logs

    def _set_idle_order(self, names: Iterable[LogId]) -> None:
        """Record that these logs have grown in this order, and after all other logs."""
        for name in names:
            self._arrivals += 1
            self.logs[name].last_arrival = self._arrivals

    def _compact_closed(self, applied: Mapping[LogId, int]) -> None:
        self._closed = {name for name in self._closed if name in self.live}
        for name in sorted(self._closed):
            log = self.live[name]
            if applied.get(name, 0) >= log.count:
                self._release(log.compact(log.count))
                del self.live[name]
                self.compactions += 1

    def _drop_oldest(
        self, applied: Mapping[LogId, int], *, bytes_max: float, live_max: float
    ) -> None:
        candidates = [
            stored
            for name, log in self.live.items()
            for stored in log.stored[: log.index_after(applied.get(name, 0))]
        ]
        candidates.sort(key=lambda stored: stored.arrival)
        for stored in candidates:
            if self.memory_bytes <= bytes_max and len(self.live) <= live_max:
                break
            log = self.live[stored.batch.log]
            self._release(log.compact(stored.end))
            if not log.stored:
                del self.live[log.id]
        if candidates:
            self.compactions += 1

    def _set_forgotten(self, entries: int, hash_sum: int) -> None:
        entries = min(entries, POSITION_MAX)
        self.entries += entries - self._forgotten_entries
        self._hash_sum += hash_sum - self._forgotten_hash
        self._forgotten_entries = entries
        self._forgotten_hash = hash_sum % DIGEST_MODULUS
        self.changes += 1

    # Version vectors of checkpoints

    @property
    def _forgotten_prefix(self) -> PrefixHash:
        chain = self._forgotten_hash.to_bytes(CHAIN_BYTES, "big")
        return PrefixHash(FORGOTTEN_LOGS, self._forgotten_entries, chain)

    def vector_at(self, applied: Mapping[LogId, int]) -> tuple[PrefixHash, ...]:
        """Return the version vector of a sum that holds this many entries of each log.

        The logs that have been idle longest come first, so that a node which continues from this
        vector knows which logs it can forget.
        """
        vector = [self._forgotten_prefix]
        for log in sorted(self.logs.values(), key=lambda log: log.last_arrival):
            prefix = log.prefix_at(applied.get(log.id, 0))
            assert prefix is not None, "the sum holds whole batches, and all compacted entries"
            vector.append(prefix)
        return tuple(prefix for prefix in vector if prefix.count)

    def contains(self, prefix: PrefixHash) -> bool:
        """Return True if a log begins with `prefix`, and all its later entries are in memory."""
        if prefix.log == FORGOTTEN_LOGS:
            return prefix == self._forgotten_prefix
        log = self.logs.get(prefix.log)
        return log is not None and log.prefix_at(prefix.count) == prefix

    def continues(self, vector: Sequence[PrefixHash]) -> bool:
        """Return True if the table equals the checkpoint at `vector` plus entries in memory."""
        listed = {prefix.log for prefix in vector}
        bases = [self._forgotten_prefix, *(log.base for log in self.logs.values())]
        if any(base.count and base.log not in listed for base in bases):
            return False
        return all(self.contains(prefix) for prefix in vector)

    def can_hold(self, vector: Sequence[PrefixHash]) -> bool:
        """Return True if an untrusted version vector is well-formed and fits into the table."""
        names = {prefix.log for prefix in vector} - {FORGOTTEN_LOGS}
        if len({prefix.log for prefix in vector}) < len(vector):
            return False
        if len(names) > self._limits.ledger_logs_max or not all(map(is_valid_log, names)):
            return False
        return all(
            0 < prefix.count <= POSITION_MAX and len(prefix.chain) == CHAIN_BYTES
            for prefix in vector
        )
