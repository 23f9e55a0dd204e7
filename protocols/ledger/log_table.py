"""Table of all logs, with totals over them: digest, rows, numbers of entries, memory.

Owns those totals, which are updated as logs change and never counted again: with a thousand logs,
one entry must stay cheap. Also owns the effect of a checkpoint on the logs: it shortens them, and
joins the old ones of an author. Must never decide which entries go into a log.

**Limits** on the entries of each author (`ByzantineBound`), for swarms whose members may lie. They
follow from the ledger alone, so all nodes agree.

Of an entry its *size* is known: how much it adds, sign aside. An author's *total* after an entry is
the sum of all its sizes so far. A bound on each size alone wouldn't do: honest steps get ever
smaller, and an attacker would always take the largest. Take all signed entries that are here, held
ones too. Let `g` be the total of each author and `c` its number of entries. With `byzantine_max` b,

    bound = first + 5/4 of the (b + 1)-th largest g
    room = few + 5/4 of the (b + 1)-th largest c

An entry counts once its author's total is within the bound, its place is within the room, and all
entries before it count. So b attackers can raise neither limit above what honest authors do.
Authors with a proof against them stand above all others in both ranks, which leaves fewer places
for other attackers. Hence both limits only rise, with every entry and every proof. The order of
arrival makes no difference: an entry waits here, and nothing is ever rolled back.

Owns the two limits. Entries below a checkpoint count whatever the limits are: they counted for all
nodes that made the checkpoint.

Source: measured in the simulator, ALGORITHM.md; the idea of a bound from others' norms: Sun et al.
2019, arXiv 1911.07963.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right, insort
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import accumulate, takewhile
from typing import Protocol, runtime_checkable

from p2pnode.protocols.ledger.author_log import (
    GONE_MAX,
    HEAD_BYTES,
    SIZE_BYTES,
    STEPS_MAX,
    AuthorLog,
    size_before,
)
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

# Of an author: an attacker's entries may wait for ever, and are never checkpoint (guess).
WAITING_BYTES_MAX = 1 << 20
WAITING_MIN = 8  # entries, however large (guess)
# An author with less room than this part of the least bound waits: tiny entries cost as many bytes
# as others (guess).
SMALL = 8


@runtime_checkable
class SizedCode(EntryCode, Protocol):
    """Code whose entries have sizes that can be limited."""

    byzantine_max: int  # largest number of lying authors; 0: every entry counts
    count_min: int  # entries of an author that always have room
    size_min: int  # the least bound: authors whose sum of sizes is below it aren't held back
    size_max: int  # of an entry; 0: authors make theirs as large as fits


@dataclass(slots=True)
class _Seen:
    """Sums of sizes of a log above its base. `gone`: the author's sum after each entry."""

    begins: tuple[int, bytes]
    below: int  # the sum of sizes below the base
    gone: array[int] = field(default_factory=lambda: array("q"))

    @property
    def end(self) -> int:
        """Author's sum of sizes after its last entry."""
        return self.gone[-1] if self.gone else self.below


class ByzantineBound:
    """Gate of one ledger.

    `room`: entries of an author that count at most. `bound`: the largest sum of their sizes.
    """

    def __init__(self, code: SizedCode) -> None:
        self._code = code
        self._seen: dict[LogId, _Seen] = {}
        self.room = code.count_min
        self.bound = code.size_min

    def gone(self, codes: bytes, before: int) -> list[int]:
        """Return the sum of an author's sizes after each of these entries; `before`: the sum before
        them.
        """
        return list(accumulate(self._code.sizes(codes), initial=before))[1:]

    def counts(self, logs: Mapping[LogId, AuthorLog]) -> dict[LogId, int]:
        """Return the number of signed entries of each log that count now."""
        for log in logs.values():
            self._look(log)
        # of all logs of an author together: several logs give it no more weight
        many = Counter[PeerId]()
        far = Counter[PeerId]()
        for log in logs.values():
            proven = log.is_forked
            many[author_of(log.id)] += GONE_MAX if proven else log.count
            far[author_of(log.id)] += GONE_MAX if proven else self._seen[log.id].end
        self.room = self._code.count_min + self._most(many.values())
        most = self._most(far.values())
        self.bound = min(GONE_MAX, self._code.size_min + most)
        within = {
            name: log.base + bisect_right(self._seen[name].gone, self.bound)
            for name, log in logs.items()
        }
        return {name: max(log.base, min(within[name], self.room)) for name, log in logs.items()}

    def takes(self, first: int, passed: int) -> bool:
        """Return True if an entry of step `first` may wait here, if `passed` of its author
        count.
        """
        return first < passed + max(
            WAITING_MIN, WAITING_BYTES_MAX // (self._code.entry_bytes + SIZE_BYTES)
        )

    def allowance(self, log: AuthorLog) -> tuple[int, int]:
        """Return how many more entries of a log are sure to count, and the largest sum of their
        sizes (0: any).

        All entries of the log must count so far.
        """
        left = self.room - log.total
        seen = self._seen.get(log.id)
        gone = seen.end if seen else 0
        if log.total > log.count:
            gone = self.gone(log.codes(log.count, log.total), gone)[-1]
        spare = max(0, self.bound - gone)
        if self._code.size_max:
            return min(left, spare // self._code.size_max), 0
        return (left if spare >= self._code.size_min // SMALL else 0), spare

    def _most(self, numbers: Iterable[int]) -> int:
        """Return five quarters of the (`byzantine_max` + 1)-th largest number; 0 if there are
        fewer.
        """
        ranked = sorted(numbers, reverse=True)
        return (
            5 * ranked[self._code.byzantine_max] // 4
            if len(ranked) > self._code.byzantine_max
            else 0
        )

    def _look(self, log: AuthorLog) -> None:
        begins = (log.base, log.base_chain)
        seen = self._seen.get(log.id)
        if seen is None or seen.begins != begins:
            seen = self._seen[log.id] = _Seen(begins, size_before(log.base_chain))
        del seen.gone[log.count - log.base :]  # void by now
        have = log.base + len(seen.gone)
        if have < log.count:
            seen.gone.extend(self.gone(log.codes(have, log.count), seen.end))


# Of an author: as many authors as can agree on a checkpoint still fit the table
# (`ledger_authors_max`).
LOGS_KEPT = 8
PAST_CONTEXT = b"p2pnode/1 past\x00"


def join(prefixes: Sequence[PrefixHash]) -> PrefixHash:
    """Return the prefix hash that stands for these of one author, at least one, in the order of
    their logs.

    A node begins a new log at each start, so its old logs are joined into one prefix hash: the
    number of entries, the sum of their sizes and one hash. Joining in one step or in several gives
    the same result, so nodes that joined at other checkpoints have the same digest. Idea: hash
    chains, Haber and Stornetta 1991.
    """
    count = prefixes[0].count
    chain = prefixes[0].chain
    for prefix in prefixes[1:]:
        size = min(GONE_MAX, size_before(chain) + size_before(prefix.chain))
        count = min(STEPS_MAX, count + prefix.count)
        chain = sha256(PAST_CONTEXT + chain + prefix.chain).digest()[:-SIZE_BYTES] + size.to_bytes(
            SIZE_BYTES, "big"
        )
    return PrefixHash(past_id(prefixes[-1].log), count, chain)


def join_counts(counts: Mapping[LogId, int], logs: Iterable[LogId]) -> dict[LogId, int]:
    """Return the numbers of entries by log; logs that are joined in `logs` are added up."""
    pasts = {author_of(log): log for log in logs if is_past(log)}
    joined: dict[LogId, int] = {}
    for log, count in counts.items():
        past = pasts.get(author_of(log), log)
        name = past if log <= past else log
        joined[name] = joined.get(name, 0) + count
    return joined


AUTHOR_BYTES = 13  # of a tag; the rest is the number of the log's start
DIGEST_BYTES = 16
START_MAX = (1 << 55) - (1 << 40)  # of a log that others may still follow


class LogTable(dict[LogId, AuthorLog]):
    """Logs by id.

    Create them with `enter` and change them within `changing` only, or the totals go wrong.
    """

    def __init__(self, scope: bytes, code: EntryCode, limits: Limits, own_log: LogId) -> None:
        """`scope`: digests of swarm and schema, which signatures are bound to.

        `own_log`: of this node's present start.
        """
        super().__init__()
        self._scope = scope
        self._code = code
        self._limits = limits
        self.own_log = own_log
        self._authors: dict[bytes, PeerId] = {}  # by the first part of their logs' tags
        self.held = 0  # memory that logs take, in bytes (estimate)
        self.entries = 0  # signed ones that count, compacted ones too
        # Of signed and void entries: while this number is the same, so is the digest.
        self.changes = 0
        self._by_author: dict[PeerId, list[LogId]] = {}  # in the order of their starts
        # Newest joined log of each author: older logs take no more entries.
        self._pasts: dict[PeerId, LogId] = {}
        self._rows: dict[LogId, AuthorSummary] = {}
        self._final_prefixes: dict[LogId, PrefixHash] = {}
        self._stale: set[PeerId] = set()  # authors whose place isn't up to date
        self._ranked: list[PeerId] = []  # authors, sorted
        self._places: dict[PeerId, bytes] = {}  # the part of each in the digest's input
        self._digest: bytes | None = None

    def _end_of(self, log: LogId) -> int | None:
        """Return how many entries of a log may count; None: all."""
        raise NotImplementedError

    def peek(self, log: LogId) -> AuthorLog:
        """Return that log, or an empty one that isn't kept: strangers fill no table."""
        found = self.get(log)
        if found is None:
            found = AuthorLog(
                self._scope, log, self._code.entry_bytes, self._code.log_block, self._code.sizes
            )
            found.barred = self._end_of(log)
        return found

    def enter(self, log: LogId) -> AuthorLog:
        """Return that log; create it if there is none."""
        found = self.get(log)
        if found is None:
            found = self[log] = self.peek(log)
            self.know(author_of(log))
            self.held += found.held
            insort(self._by_author.setdefault(author_of(log), []), log)
        return found

    def know(self, author: PeerId) -> None:
        """Remember an author, so that it is found by the tags of its logs."""
        self._authors[self.tag(author)[:AUTHOR_BYTES]] = author

    @contextmanager
    def changing(self, log: LogId) -> Iterator[AuthorLog]:
        """Yield that log for changes, and update the totals afterwards."""
        found = self.enter(log)
        held = found.held
        count = found.count
        signed = found.outline
        try:
            yield found
        finally:
            self.held += found.held - held
            self.entries += found.count - count
            self._forget_totals(log)
            self.changes += found.outline != signed

    def _forget_totals(self, log: LogId) -> None:
        self._rows.pop(log, None)
        self._final_prefixes.pop(log, None)
        self._stale.add(author_of(log))
        self._digest = None

    def tag(self, name: bytes) -> bytes:
        """Return the short name of a log in rows and requests, or of an author in stable
        vectors.
        """
        number = name[KEY_BYTES + 1 :] or bytes(START_BYTES - 1)
        return sha256(self._scope + name[:KEY_BYTES]).digest()[:AUTHOR_BYTES] + number

    def name_of(self, tag: bytes) -> LogId | None:
        """Return the log that a tag names, whether it is here or not; None if its author is
        unknown.
        """
        author = self._authors.get(tag[:AUTHOR_BYTES])
        return None if author is None else LogId(author + b"\0" + tag[AUTHOR_BYTES:])

    def logs_of(self, author: PeerId) -> Sequence[LogId]:
        """Return the logs of an author that are here, in the order of their starts."""
        return self._by_author.get(author, ())

    def logs_up_to(self, newest: LogId) -> list[LogId]:
        """Return those logs of its author that are no later than `newest`."""
        return [log for log in self.logs_of(author_of(newest)) if log <= newest]

    def _row(self, log: AuthorLog) -> AuthorSummary:
        """Summarise a log as a row of a version vector."""
        found = self._rows.get(log.id)
        if found is None:
            prefix = self._final_prefix(log.id)
            found = self._rows[log.id] = AuthorSummary(
                self.tag(log.id), log.base, prefix.count, prefix.chain[:HEAD_BYTES]
            )
        return found

    def _final_prefix(self, log: LogId) -> PrefixHash:
        """Return the prefix hash after all entries of a log that count."""
        found = self._final_prefixes.get(log)
        if found is None:
            found = self._final_prefixes[log] = self[log].prefix_hash(self[log].count)
        return found

    def past(self, newest: LogId, at: Mapping[LogId, int] | None = None) -> PrefixHash | None:
        """Join an author's logs up to `newest`, also those joined already; None where none has
        entries.

        `at`: the number of entries of each log. None: all that are here.
        """
        logs = self.logs_up_to(past_id(newest))
        if at is None:
            prefixes = [self._final_prefix(log) for log in logs if self[log].count]
        else:
            prefixes = [self[log].prefix_hash(at[log]) for log in logs if at.get(log)]
        return join(prefixes) if prefixes else None

    def is_over(self, log: LogId) -> bool:
        """Return True if a log takes no more entries, since it is joined with others or about to
        be.
        """
        return log < self._pasts.get(author_of(log), b"")

    def size_of(self, author: PeerId) -> int:
        """Return the sum of the sizes of all entries of `author` that count."""
        return sum(size_before(self._final_prefix(log).chain) for log in self.logs_of(author))

    @property
    def digest(self) -> bytes:
        """Hash over the joined logs of each author that has entries (16 bytes)."""
        if self._digest is None:
            for author in self._stale:
                if author not in self._places:
                    insort(self._ranked, author)
                found = self.past(self.logs_of(author)[-1])
                self._places[author] = (
                    b""
                    if found is None
                    else author + found.count.to_bytes(8) + found.chain[:HEAD_BYTES]
                )
            self._stale.clear()
            self._digest = sha256(
                b"".join([self._places[author] for author in self._ranked])
            ).digest()[:DIGEST_BYTES]
        return self._digest

    # --- checkpoints ------------------------------------------------------------------------------

    def prefix_at(self, log: LogId, count: int) -> PrefixHash:
        """Return the prefix hash of a log after `count` entries.

        ValueError unless we have it above our base.
        """
        if log in self:
            return self[log].prefix_hash(count)
        if is_past(log) and (found := self.past(log)) is not None and found.count == count:
            return found
        raise ValueError("a mark of a log of which we have nothing")

    def vector_at(self, counts: Mapping[LogId, int]) -> tuple[PrefixHash, ...]:
        """Return the checkpoint at these counts, sorted by log; at our base where `counts` is
        lower.

        ValueError as `prefix_at`.
        """
        positions = (
            (log, max(counts.get(name, 0), log.base)) for name, log in sorted(self.items())
        )
        return tuple(log.prefix_hash(count) for log, count in positions if count)

    def compact(self, vector: Sequence[PrefixHash]) -> None:
        """Drop the entries below `vector`: a durable checkpoint holds them now.

        ValueError, and no change, for a checkpoint of other entries.

        A proof that came since the checkpoint was made can cause this. Its checkpoint is to be
        discarded.
        """
        rising = [
            prefix
            for prefix in vector
            if prefix.log not in self or prefix.count > self[prefix.log].base
        ]
        for prefix in rising:
            if self.prefix_at(prefix.log, prefix.count) != prefix:
                raise ValueError(f"a cut at {prefix.count} that isn't of our entries")
        self._begin_at(rising)

    def old(self, at: Mapping[LogId, int]) -> dict[PeerId, PrefixHash]:
        """Return the joined old logs of each author that has any: all but the newest `LOGS_KEPT`,
        at these counts.
        """
        found = {}
        for author, logs in self._by_author.items():
            older = [log for log in logs if log in at][:-LOGS_KEPT]
            whole = list(
                takewhile(lambda log: log != self.own_log and at[log] == self[log].valid, older)
            )
            if whole and (past := self.past(whole[-1], at)) is not None:
                found[author] = past
        return found

    def _replace(self, past: PrefixHash) -> None:
        """Replace logs by the joined prefix hash that stands for them."""
        author = author_of(past.log)
        for name in self.logs_up_to(past.log):
            log = self.pop(name)
            self.held -= log.held
            self.entries -= log.count
            self._by_author[author].remove(name)
            self._forget_totals(name)
        self._pasts[author] = past.log
        with self.changing(past.log) as log:
            log.adopt(past)

    def refusal(self, vector: Sequence[PrefixHash]) -> str:
        """Return the reason why a checkpoint of this cut must not replace our sum, in a few words;
        empty if it may.
        """
        at = {prefix.log: prefix.count for prefix in vector}
        if any(
            not 0 < prefix.count <= STEPS_MAX or len(prefix.chain) != CHAIN_BYTES
            for prefix in vector
        ):
            return "impossible"
        if any(size_before(prefix.chain) > GONE_MAX for prefix in vector):
            return "of an author with an impossible sum of sizes"
        if len(at) < len(vector):
            return "of two logs with one name"
        if len(at.keys() | self.keys()) > self._limits.ledger_authors_max:
            return "of more logs than there is room for"
        if any(
            author_of(log) == author_of(self.own_log) and start_of(log) > START_MAX for log in at
        ):
            return "of a log of ours that nothing could follow"
        pasts = {author_of(log): log for log in at if is_past(log)}
        if any(
            log.base > at.get(name, 0) and name > pasts.get(author_of(name), b"")
            for name, log in self.items()
        ):
            return "behind ours"
        return ""

    def _begin_at(self, vector: Sequence[PrefixHash]) -> None:
        """Begin at a checkpoint of our own entries, or at one without a `refusal`."""
        for prefix in vector:
            if is_past(prefix.log):
                self._replace(prefix)
            else:
                with self.changing(prefix.log) as log:
                    log.adopt(prefix)
