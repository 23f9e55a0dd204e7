"""The table of all logs, with their digest, version vector, entry count and memory use.

Totals are updated incrementally, so that adding an entry stays cheap with a thousand logs. The
table also applies checkpoints to the logs. `ledger` decides which entries go into them.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import Enum
from hashlib import sha256
from itertools import takewhile

from p2pnode.protocols.ledger.author_log import (
    HEAD_BYTES,
    STEPS_MAX,
    TOTAL_SIZE_MAX,
    AuthorLog,
    total_size,
)
from p2pnode.protocols.ledger.joined_logs import LOGS_KEPT, join
from p2pnode.protocols.wire.entries import CHAIN_BYTES, AuthorSummary, EntryCode, PrefixHash
from p2pnode.protocols.wire.identity import (
    KEY_BYTES,
    START_BYTES,
    LogId,
    PeerId,
    author_of,
    is_past,
    past_id,
    start_of,
)
from p2pnode.protocols.wire.limits import Limits

AUTHOR_BYTES = 13  # The part of a tag that identifies the author. The rest identifies the start.
DIGEST_BYTES = 16
START_MAX = (1 << 55) - (1 << 40)  # The highest start number that leaves room for later logs.


class CheckpointRefusal(Enum):
    """Why a checkpoint cannot be adopted. Each value is an explanation for the log."""

    MALFORMED = "its version vector is malformed"
    SIZE_OVERFLOW = "an author's total size is impossible"
    DUPLICATE_LOG = "it lists a log twice"
    TOO_MANY_LOGS = "it has more logs than there is room for"
    START_OVERFLOW = "it holds a log of this node that no later log could follow"
    BEHIND = "it is behind the local checkpoint"


class LogTable(dict[LogId, AuthorLog]):
    """Logs by id. To keep the totals correct, use only `get_or_create` and `modify` to change them.

    Attributes:
        own_log: The log to which this node appends.
        memory_bytes: Estimated memory use of all logs.
        entries: Number of valid, signed entries, including compacted entries.
        changes: Increases whenever entries are signed or voided. Until then, `digest` is unchanged.
    """

    def __init__(self, scope: bytes, code: EntryCode, limits: Limits, own_log: LogId) -> None:
        super().__init__()
        self._scope = scope
        self._code = code
        self._limits = limits
        self.own_log = own_log
        self.memory_bytes = 0
        self.entries = 0
        self.changes = 0
        self._authors: dict[bytes, PeerId] = {}  # By the first part of their tags.
        self._by_author: dict[PeerId, list[LogId]] = {}  # Oldest first.
        self._joined: dict[PeerId, LogId] = {}  # Each author's newest joined log.

        # Caches.
        self._rows: dict[LogId, AuthorSummary] = {}
        self._final_prefixes: dict[LogId, PrefixHash] = {}
        self._stale_authors: set[PeerId] = set()
        self._sorted_authors: list[PeerId] = []
        self._digest_parts: dict[PeerId, bytes] = {}
        self._digest: bytes | None = None

    def _ban_step(self, log: LogId) -> int | None:
        """Return how many entries of a log count if its author is banned, and otherwise None."""
        raise NotImplementedError

    def get_or_empty(self, name: LogId) -> AuthorLog:
        """Return a log, or an empty one that is not stored, so that strangers cannot fill the
        table.
        """
        log = self.get(name)
        if log is None:
            code = self._code
            log = AuthorLog(
                self._scope, name, width=code.entry_bytes, block=code.log_block, sizes=code.sizes
            )
            log.banned_from = self._ban_step(name)
        return log

    def get_or_create(self, name: LogId) -> AuthorLog:
        """Return a log, after adding it to the table if necessary."""
        if name not in self:
            self[name] = self.get_or_empty(name)
            self.register_author(author_of(name))
            self.memory_bytes += self[name].memory_bytes
            insort(self._by_author.setdefault(author_of(name), []), name)
        return self[name]

    def register_author(self, author: PeerId) -> None:
        """Make an author's tags resolvable."""
        self._authors[self.tag(author)[:AUTHOR_BYTES]] = author

    @contextmanager
    def modify(self, name: LogId) -> Iterator[AuthorLog]:
        """Yield a log for modification, and update the totals afterward."""
        log = self.get_or_create(name)
        memory_bytes = log.memory_bytes
        count = log.count
        signed_state = log.signed_state
        try:
            yield log
        finally:
            self.memory_bytes += log.memory_bytes - memory_bytes
            self.entries += log.count - count
            self._invalidate(name)
            if log.signed_state != signed_state:
                self.changes += 1

    def _invalidate(self, log: LogId) -> None:
        self._rows.pop(log, None)
        self._final_prefixes.pop(log, None)
        self._stale_authors.add(author_of(log))
        self._digest = None

    def tag(self, name: bytes) -> bytes:
        """Return the 20-byte short name of a log or of an author."""
        number = name[KEY_BYTES + 1 :] or bytes(START_BYTES - 1)
        return sha256(self._scope + name[:KEY_BYTES]).digest()[:AUTHOR_BYTES] + number

    def resolve_tag(self, tag: bytes) -> LogId | None:
        """Return the id of the log with this tag, even if it is absent.

        None if the author is unknown.
        """
        author = self._authors.get(tag[:AUTHOR_BYTES])
        return None if author is None else LogId(author + b"\0" + tag[AUTHOR_BYTES:])

    def author_logs(self, author: PeerId) -> Sequence[LogId]:
        """Return an author's logs, oldest first."""
        return self._by_author.get(author, ())

    def logs_up_to(self, newest: LogId) -> list[LogId]:
        """Return the logs of the same author that are no newer than `newest`."""
        return [log for log in self.author_logs(author_of(newest)) if log <= newest]

    def _row(self, log: AuthorLog) -> AuthorSummary:
        if log.id not in self._rows:
            prefix = self._final_prefix(log.id)
            head = prefix.chain[:HEAD_BYTES]
            self._rows[log.id] = AuthorSummary(self.tag(log.id), log.base, prefix.count, head)
        return self._rows[log.id]

    def _final_prefix(self, log: LogId) -> PrefixHash:
        """Return the prefix hash of all valid entries of a log."""
        if log not in self._final_prefixes:
            self._final_prefixes[log] = self[log].prefix_hash(self[log].count)
        return self._final_prefixes[log]

    def join_logs(
        self, newest: LogId, counts: Mapping[LogId, int] | None = None
    ) -> PrefixHash | None:
        """Return the joined prefix hash of an author's logs up to `newest`, or None if they are
        empty.

        Args:
            newest: The last log to include.
            counts: How many entries of each log to include. By default, all.
        """
        logs = self.logs_up_to(past_id(newest))
        if counts is None:
            prefixes = [self._final_prefix(log) for log in logs if self[log].count]
        else:
            prefixes = [self[log].prefix_hash(counts[log]) for log in logs if counts.get(log)]
        return join(prefixes) if prefixes else None

    def is_retired(self, log: LogId) -> bool:
        """Return True if a log has been joined, or is about to be, and accepts no more entries."""
        return log < self._joined.get(author_of(log), b"")

    def author_size(self, author: PeerId) -> int:
        """Return the total size of an author's valid entries."""
        return sum(total_size(self._final_prefix(log).chain) for log in self.author_logs(author))

    @property
    def digest(self) -> bytes:
        """A 16-byte hash of all valid, signed entries. Compaction does not change it."""
        if self._digest is None:
            for author in self._stale_authors:
                if author not in self._digest_parts:
                    insort(self._sorted_authors, author)
                self._digest_parts[author] = self._digest_part(author)
            self._stale_authors.clear()
            parts = [self._digest_parts[author] for author in self._sorted_authors]
            self._digest = sha256(b"".join(parts)).digest()[:DIGEST_BYTES]
        return self._digest

    def _digest_part(self, author: PeerId) -> bytes:
        joined = self.join_logs(self.author_logs(author)[-1])
        if joined is None:
            return b""
        return author + joined.count.to_bytes(8) + joined.chain[:HEAD_BYTES]

    # Checkpoints

    def prefix_at(self, log: LogId, count: int) -> PrefixHash:
        """Return the prefix hash of a log's first `count` entries.

        Raises:
            ValueError: The position is unknown, or below the checkpoint.
        """
        if log in self:
            return self[log].prefix_hash(count)
        joined = self.join_logs(log) if is_past(log) else None
        if joined is None or joined.count != count:
            raise ValueError(f"no hash at {count} in an unknown log")
        return joined

    def vector_at(self, counts: Mapping[LogId, int]) -> tuple[PrefixHash, ...]:
        """Return the version vector at these counts, but never below the checkpoint.

        Raises:
            ValueError: A count is above the number of valid entries.
        """
        positions = (
            (log, max(counts.get(name, 0), log.base)) for name, log in sorted(self.items())
        )
        return tuple(log.prefix_hash(count) for log, count in positions if count)

    def compact(self, vector: Sequence[PrefixHash]) -> None:
        """Drop the entries below `vector`, once a durable checkpoint holds them.

        Raises:
            ValueError: `vector` does not match the entries, for example because a proof has voided
                some in the meantime. Nothing is changed, and the checkpoint must be discarded.
        """
        rising = [
            prefix
            for prefix in vector
            if prefix.log not in self or prefix.count > self[prefix.log].base
        ]
        for prefix in rising:
            if self.prefix_at(prefix.log, prefix.count) != prefix:
                raise ValueError(f"a cut at {prefix.count} that does not match the local entries")
        self._move_base(rising)

    def joinable_prefixes(self, counts: Mapping[LogId, int]) -> dict[PeerId, PrefixHash]:
        """Return, by author, the joined prefix hash of all but the newest `LOGS_KEPT` logs."""

        def is_complete(log: LogId) -> bool:
            return log != self.own_log and counts[log] == self[log].summed_count

        joinable = {}
        for author, logs in self._by_author.items():
            older = [log for log in logs if log in counts][:-LOGS_KEPT]
            complete = list(takewhile(is_complete, older))
            joined = self.join_logs(complete[-1], counts) if complete else None
            if joined is not None:
                joinable[author] = joined
        return joinable

    def _replace_with_joined(self, past: PrefixHash) -> None:
        author = author_of(past.log)
        for name in self.logs_up_to(past.log):
            log = self.pop(name)
            self.memory_bytes -= log.memory_bytes
            self.entries -= log.count
            self._by_author[author].remove(name)
            self._invalidate(name)
        self._joined[author] = past.log
        with self.modify(past.log) as log:
            log.adopt(past)

    def refusal(self, vector: Sequence[PrefixHash]) -> CheckpointRefusal | None:
        """Return why a checkpoint with this version vector cannot be adopted, or None if it can."""
        for prefix in vector:
            if not 0 < prefix.count <= STEPS_MAX or len(prefix.chain) != CHAIN_BYTES:
                return CheckpointRefusal.MALFORMED
        if any(total_size(prefix.chain) > TOTAL_SIZE_MAX for prefix in vector):
            return CheckpointRefusal.SIZE_OVERFLOW
        counts = {prefix.log: prefix.count for prefix in vector}
        if len(counts) < len(vector):
            return CheckpointRefusal.DUPLICATE_LOG
        if len(counts.keys() | self.keys()) > self._limits.ledger_logs_max:
            return CheckpointRefusal.TOO_MANY_LOGS
        me = author_of(self.own_log)
        if any(author_of(log) == me and start_of(log) > START_MAX for log in counts):
            return CheckpointRefusal.START_OVERFLOW
        joined = {author_of(log): log for log in counts if is_past(log)}
        for name, log in self.items():
            if log.base > counts.get(name, 0) and name > joined.get(author_of(name), b""):
                return CheckpointRefusal.BEHIND
        return None

    def _move_base(self, vector: Sequence[PrefixHash]) -> None:
        for prefix in vector:
            if is_past(prefix.log):
                self._replace_with_joined(prefix)
            else:
                with self.modify(prefix.log) as log:
                    log.adopt(prefix)
