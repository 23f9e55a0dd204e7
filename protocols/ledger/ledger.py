"""The replicated ledger: signed entries in append-only logs.

A `Ledger` never sends, waits or applies entries; its methods return the new batches for the caller
to act on. Invalid input from a peer raises `RemoteError`. These invariants hold however the input
is ordered or repeated:

* A log has no gaps. All nodes reject the same malformed payloads, so a log with an invalid entry
  simply ends there.
* Two ledgers with the same `digest` have the same entries.
* Only `adopt` removes entries, so the sum never has to subtract any.

**A fork** arises if a running virtual machine is reverted, or if an author is malicious. A node
keeps the branch that it has. Nodes with different branches have conflicting histories (see
`history`), and one adopts the other's checkpoint.

**A ban** stops an author's new entries, and removes none. A peer that lacks some of the earlier
entries would refuse them too, and can get them only in a checkpoint. So the logs of former members
are compacted at once. Nodes that stopped at different positions then have conflicting histories.

**The local log.** Each start of a node begins a new log, so a restored backup cannot contradict
anything. New entries are in the sum at once, but are not sent until `sign` has signed them. The
node also begins a new log if a checkpoint changes its log, or if a peer has later entries of it, as
happens when a virtual machine is reverted.

Source: Tarr et al. 2019 (Secure Scuttlebutt).
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256

from p2pnode.protocols.api.token_buckets import TokenBuckets
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.ledger.author_log import (
    INITIAL_STATE,
    POSITION_MAX,
    code_state,
    memory_bytes,
)
from p2pnode.protocols.ledger.early_batches import EarlyBatches
from p2pnode.protocols.ledger.log_table import AUTHOR_BYTES, LogTable
from p2pnode.protocols.ledger.packed_ranges import PackedRange, packed_ranges
from p2pnode.protocols.ledger.signing import BatchVerifier, sign_update, unpack_batch
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.entries import (
    FORGOTTEN_LOGS,
    EntryCode,
    PrefixHash,
    SavedLedger,
    SignedBatch,
)
from p2pnode.protocols.wire.identity import (
    START_BITS,
    Identity,
    LogId,
    PeerId,
    Verify,
    author_of,
    log_id,
    start_of,
    verify,
)
from p2pnode.protocols.wire.limits import Limits

OPEN_ROSTER = Roster()
EMPTY_LEDGER = SavedLedger()

OWN_MEMORY_SHARE = 1 / 16  # Reserved for this node's entries, which are never refused.
# Rate limit on each author's new logs. It allows for a node that crashes every 5 s.
NEW_LOGS_PER_S_MAX = 0.2
NEW_LOGS_BURST_MAX = 512.0


class Ledger(LogTable):
    """The logs of all authors.

    Args:
        author: This node.
        scope: Digests of swarm and schema, to which signatures are bound.
        code: The encoding of entries.
        limits: The node's limits.
        saved: The ledger from disk. Corrupted batches are skipped, and later fetched from peers.
        verify: Checks a signature.
        start: The number of this start of the node, which identifies its new log.
        members: The authors whose entries count.

    Attributes:
        own_log: The log to which this node appends.
        is_superseded: True if a peer has later entries of that log. The caller must then sign all
            entries, and call `begin_log`.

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
        saved: SavedLedger = EMPTY_LEDGER,
        verify: Verify = verify,
        start: int = 0,
        members: Roster = OPEN_ROSTER,
    ) -> None:
        super().__init__(scope, limits)
        self.own_log = log_id(author, start)
        self.is_superseded = False
        self._me = author
        self._code = code
        self._verifier = BatchVerifier(scope, verify)
        self._members = members
        self._member_tags: dict[bytes, PeerId] = {}
        self._unpublished = b""
        self._entry_buckets = TokenBuckets[PeerId](
            limits.entries_per_s_max, limits.entries_burst_max, limits.ledger_logs_max
        )
        self._log_buckets = TokenBuckets[PeerId](
            NEW_LOGS_PER_S_MAX, NEW_LOGS_BURST_MAX, limits.ledger_logs_max
        )
        self._early = EarlyBatches(limits.early_bytes_max)

        try:
            self._restore(saved)
        except RemoteError as error:
            raise ValueError(f"the saved ledger doesn't fit this swarm: {error.reason}") from error
        self.apply_membership()

    def _restore(self, saved: SavedLedger) -> None:
        if not self.can_hold(saved.vector):
            raise ValueError("the saved checkpoint has a malformed version vector")
        batches = sorted(
            filter(self._verifier.is_signed, saved.batches), key=lambda batch: batch.first
        )

        # Batches below the checkpoint are only kept for peers. They may not reach up to it.
        for base in saved.bases:
            self._reset(base.log, base)
        self._restore_batches(batches)
        self.adopt(saved.vector)
        self._restore_batches(batches)
        if self.own_log in self.logs:
            self.begin_log()

    def _restore_batches(self, batches: Iterable[SignedBatch]) -> None:
        for batch in batches:
            if batch.first == self.count(batch.log) and self._has_room(batch):
                self._store(batch, unpack_batch(batch, self._code, self._limits))

    # Contents

    @property
    def unpublished(self) -> int:
        """Number of this node's entries that are in the sum but not signed yet."""
        return len(self._unpublished) // self._code.entry_bytes

    @property
    def next_position(self) -> int:
        """The position of this node's next entry."""
        return self.count(self.own_log) + self.unpublished

    @property
    def own_entries(self) -> int:
        """Number of this node's entries from all its starts, including unpublished entries."""
        return sum(self.author_counts(self._me).values()) + self.unpublished

    def resolve(self, tag: bytes) -> LogId | None:
        """Return the id of the log with this tag, if it has entries or its author is known."""
        if (log := self.find(tag)) is not None:
            return log.id
        author = self._member_tags.get(tag[:AUTHOR_BYTES])
        return None if author is None else log_id(author, int.from_bytes(tag[AUTHOR_BYTES:], "big"))

    def _is_open(self, name: LogId) -> bool:
        """Return True if a log may grow: it is not forgotten, and its author is a member."""
        author = author_of(name)
        return (author == self._me or author in self._members) and not self.has_forgotten(name)

    def wants(self, tag: bytes) -> bool:
        """Return True if the next entry of the log with this tag would be stored."""
        name = self.resolve(tag)
        if name is None:
            return self._members.is_open
        return self._is_open(name)

    def next_early_position(self, name: LogId) -> int | None:
        """Return the first position after a gap for which a batch is queued, if there is one."""
        return self._early.next_position(name, self.count(name))

    def batches_from(
        self, name: LogId, first: int, bytes_max: int, last: int = POSITION_MAX
    ) -> tuple[SignedBatch, ...]:
        """Return consecutive batches of a log.

        Args:
            name: The log.
            first: The first position to cover. Compacted positions are skipped.
            bytes_max: Approximate limit on the total bytes. The first batch may exceed it.
            last: All batches start before this position.
        """
        log = self.live.get(name)
        if log is None:
            return ()
        batches: list[SignedBatch] = []
        for index in range(log.index_after(first), len(log.stored)):
            batch = log.stored[index].batch
            bytes_max -= len(batch.payload) + len(batch.signature) + len(batch.path)
            if batch.first >= last or (batches and bytes_max < 0):
                break
            batches.append(batch)
        return tuple(batches)

    def ranges_of(self, batches: Sequence[SignedBatch]) -> tuple[PackedRange, ...]:
        """Return the entries of consecutive batches."""
        return packed_ranges(batches, self._code)

    def ranges_after(self, counts: Mapping[LogId, int]) -> tuple[PackedRange, ...]:
        """Return the uncompacted entries above `counts` (default 0)."""
        ranges: list[PackedRange] = []
        for name in sorted(self.live):
            first = counts.get(name, 0)
            batches = self.batches_from(name, first, self.memory_bytes)
            ranges += self.ranges_of(batches)
        return (*ranges, *self._unpublished_range())

    # Input from peers

    def add(self, batch: SignedBatch, now: float) -> tuple[SignedBatch, ...]:
        """Add a batch, and then any queued batches that follow it. Return the added batches.

        A batch that leaves a gap is queued. A batch that exceeds a rate or memory limit is dropped,
        and may be requested later.

        Raises:
            RemoteError: No honest node would forward this batch.
        """
        added = []
        following: SignedBatch | None = batch
        while following is not None and self._add_batch(following, now):
            added.append(following)
            following = self._early.pop(batch.log, self.count(batch.log))
        return tuple(added)

    def _add_batch(self, batch: SignedBatch, now: float) -> bool:
        count = self.count(batch.log)
        if 0 <= batch.first < batch.end <= count:
            return False

        codes = unpack_batch(batch, self._code, self._limits)
        if not self._is_open(batch.log):
            return False
        if batch.first > count:
            if not self._early.has(batch):
                self._verifier.check(batch)
                self._early.keep(batch)
            return False
        self._verifier.check(batch)
        if batch.log == self.own_log:
            self.is_superseded = True
            return False
        # The peer that sent it is not at fault if the author has shown it other predecessors.
        if batch.first < count or self._state_after(batch, codes) is None:
            return False
        if not self._reserve(batch, now):
            return False
        self._store(batch, codes)
        return True

    def _has_room(self, batch: SignedBatch) -> bool:
        capacity = self._limits.ledger_bytes_max * (1 - OWN_MEMORY_SHARE)
        return self.memory_bytes + memory_bytes(batch) <= capacity

    def _reserve(self, batch: SignedBatch, now: float) -> bool:
        """Charge a batch to its author's rate limits. Return False if it exceeds any limit."""
        author = author_of(batch.log)
        if not self._has_room(batch):
            return False
        is_new_log = batch.log not in self.logs
        if is_new_log and (self.is_full or not self._log_buckets.take(author, now)):
            return False
        return self._entry_buckets.take(author, now, batch.count)

    def _store(self, batch: SignedBatch, codes: bytes) -> None:
        """Append a batch that this process has not signed."""
        state = self._state_after(batch, codes) or INITIAL_STATE
        self._append(batch, sum(self._code.sizes(codes)), state)

    def _state_after(self, batch: SignedBatch, codes: bytes) -> bytes | None:
        log = self.logs.get(batch.log)
        state = INITIAL_STATE if log is None else code_state(log.chain)
        return self._code.state_after(state, batch.first, codes)

    def apply_membership(self) -> None:
        """Learn the tags of new members, and close the logs of former members."""
        known = {author: tag for tag, author in self._member_tags.items()}
        self._member_tags = {
            known.get(author) or self.author_tag(author): author for author in self._members.members
        }
        self._closed = {name for name in self.live if not self._is_open(name)}

    # The local log

    def append_own(self, codes: bytes) -> None:
        """Append entries that this node has produced for `own_log`, and already added to its
        sum.
        """
        self._unpublished += codes

    def sign(self, identity: Identity, count: int, batch_entries: int) -> tuple[SignedBatch, ...]:
        """Sign the oldest `count` unpublished entries as one update.

        A batch has `batch_entries` entries, or fewer if the limits or the code require that.
        """
        width = self._code.entry_bytes
        length_max = min(batch_entries, self._limits.batch_entries_max)
        codes = self._unpublished[: count * width]
        self._unpublished = self._unpublished[count * width :]

        first = self.count(self.own_log)
        log = self.logs.get(self.own_log)
        state = INITIAL_STATE if log is None else code_state(log.chain)
        unsigned = []
        summaries = []
        offset = 0
        while offset < len(codes):
            length = min(length_max, self._code.count_batchable(codes, offset))
            part = codes[offset : offset + length * width]
            position = first + offset // width
            unsigned.append(SignedBatch(self.own_log, position, length, self._code.pack(part), b""))
            state = self._code.state_after(state, position, part) or INITIAL_STATE
            summaries.append((sum(self._code.sizes(part)), state))
            offset += len(part)
        batches = sign_update(identity, self._scope, unsigned) if unsigned else ()
        for batch, (size, state) in zip(batches, summaries, strict=True):
            self._append(batch, size, state)
        return batches

    def _unpublished_range(self) -> tuple[PackedRange, ...]:
        codes = self._unpublished
        if not codes:
            return ()
        entries = PackedRange(
            log=self.own_log,
            first=self.count(self.own_log),
            end=self.next_position,
            entry_bytes=self._code.entry_bytes,
            unpack=lambda: codes,
        )
        return (entries,)

    def begin_log(self) -> None:
        """Continue in a new log. The old one can then grow like any other author's."""
        assert not self._unpublished, "its entries are in the sum"
        # A clone of this process has other entries, and so chooses another id.
        salt = sha256(self.own_log + self.digest).digest()
        start = start_of(self.own_log) + (1 << START_BITS) + int.from_bytes(salt[:2], "big")
        while log_id(self._me, start) in self.logs:
            start += 1
        self.own_log = log_id(self._me, start)
        self.is_superseded = False

    # Checkpoints

    def adopt(self, vector: Sequence[PrefixHash], merge_max: float = math.inf) -> None:
        """Continue from a checkpoint that has replaced the sum, and drop the entries that conflict.

        Args:
            vector: The checkpoint's version vector. `can_hold` must have accepted it.
            merge_max: An author's entries above the checkpoint are kept only if there are at most
                this many. The kept entries must be applied again.
        """
        kept = self._tails_to_keep(vector, merge_max)
        prefixes = {prefix.log: prefix for prefix in vector}
        forgotten = prefixes.pop(FORGOTTEN_LOGS, PrefixHash(FORGOTTEN_LOGS, 0, b""))
        own_head = self._own_head()
        self._unpublished = b""
        if not self.contains(forgotten):  # The checkpoint may lack what this node has forgotten.
            self._recently_forgotten.clear()
        self._set_forgotten(forgotten.count, int.from_bytes(forgotten.chain, "big"))

        for name in sorted((self.logs.keys() | prefixes.keys()) - kept.keys()):
            prefix = prefixes.get(name)
            if prefix is not None and self.contains(prefix):
                self._truncate(name, prefix.count)
            else:
                self._reset(name, prefix)
        # Without this order, logs that are still growing might be forgotten, and applied again.
        continued = [name for name, tail in kept.items() if tail]
        self._set_idle_order([*prefixes, *continued])
        if self._own_head() != own_head:
            self.begin_log()

    def _own_head(self) -> PrefixHash | None:
        log = self.logs.get(self.own_log)
        return None if log is None else log.prefix_at(log.count)

    def losses(self, vector: Sequence[PrefixHash], merge_max: float) -> tuple[int, int]:
        """Return how many entries `adopt` would drop, and how many it would gain."""
        counts = {prefix.log: prefix.count for prefix in vector}
        kept = self._tails_to_keep(vector, merge_max)
        total = sum(counts.values()) + sum(kept.values())
        forgotten = counts.get(FORGOTTEN_LOGS, 0)
        listed = sum(min(log.count, counts.get(name, 0)) for name, log in self.logs.items())
        # What only one side lists, the other has probably forgotten rather than missed.
        unlisted = sum(log.count for name, log in self.logs.items() if name not in counts)
        unlisted_there = sum(count for name, count in counts.items() if name not in self.logs)
        old = min(self._forgotten_entries + unlisted, forgotten)
        old = max(old, min(self._forgotten_entries, unlisted_there))
        shared = min(listed + sum(kept.values()) + old, self.entries, total)
        return self.entries - shared, total - shared

    def would_drop_others(self, vector: Sequence[PrefixHash], merge_max: float) -> bool:
        """Return True if `adopt` would drop entries of another author than this node."""
        counts = {prefix.log: prefix.count for prefix in vector}
        kept = self._tails_to_keep(vector, merge_max)
        return any(
            author_of(name) != self._me and name not in kept and log.count > counts.get(name, 0)
            for name, log in self.logs.items()
        )

    def _tails_to_keep(self, vector: Sequence[PrefixHash], merge_max: float) -> dict[LogId, int]:
        """Return the logs that can continue a checkpoint, and their number of entries above it."""
        prefixes = {prefix.log: prefix for prefix in vector}
        # If the checkpoint has forgotten other logs than this node, it may include logs that its
        # vector does not list.
        forgotten = prefixes.get(FORGOTTEN_LOGS)
        may_hide_logs = forgotten is not None and not self.contains(forgotten)
        tails: dict[LogId, int] = {}
        by_author = Counter[PeerId]()
        for name, log in self.live.items():
            prefix = prefixes.get(name)
            if prefix is not None and self.contains(prefix):
                tails[name] = log.count - prefix.count
            elif prefix is None and not log.base.count and not may_hide_logs:
                tails[name] = log.count
            by_author[author_of(name)] += tails.get(name, 0)
        return {
            name: tail for name, tail in tails.items() if by_author[author_of(name)] <= merge_max
        }
