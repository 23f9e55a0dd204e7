"""Messages of the ledger modes, and their binary encoding.

All fields have a fixed size and are big-endian: an entry can be a single byte, so msgpack's type
markers would cost too much. A signed batch carries its log's full id, including the author's key,
so that it can be verified at once. All other messages refer to logs by a 20-byte *tag*.

Decoding raises only `RemoteError`, and checks each length against the data before it allocates.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Self

from p2pnode.protocols.sparse.code import PAYLOAD_BYTES_MAX, decode_interval, encode_interval
from p2pnode.protocols.wire.codec import HEADER_BYTES
from p2pnode.protocols.wire.entries import (
    PATH_HASH_BYTES,
    AuthorSummary,
    SignedBatch,
)
from p2pnode.protocols.wire.fields import UINT_MAX, malformed
from p2pnode.protocols.wire.identity import LOG_ID_BYTES, SIGNATURE_BYTES, LogId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Buffer, Digest
from p2pnode.protocols.wire.messages import Message, message

# 13 bytes identify the author and 7 the log. With 8, a collision would take only 2^32 attempts.
TAG_BYTES = 20
COUNT_MAX = (1 << 48) - 1
ROWS_MAX = 250  # Per `VersionVector` message: 12 kB.
CODE_BYTES_MAX = 4  # The widest scalar entry.
PATH_HASHES_MAX = 20  # Enough for an update of a million batches.
BATCH_OVERHEAD_BYTES = LOG_ID_BYTES + 6 + 2 + 2 + 1 + SIGNATURE_BYTES
FRAME_OVERHEAD_BYTES = 40  # Approximate cost of Noise, yamux, TCP and IP.
BATCHES_HEADER_BYTES = HEADER_BYTES + 1  # Version, type and `BatchesKind`.

_SUMMARY = struct.Struct(">16sQ16s16sBB")
_ROW = struct.Struct(f">{TAG_BYTES}s6s6s16s")
_WANT = struct.Struct(f">{TAG_BYTES}s6s6s")
_BATCH = struct.Struct(f">{LOG_ID_BYTES}s6sHHB")
_TAG = struct.Struct(f"{TAG_BYTES}s")
_TOTALS = struct.Struct(">IQ16s")
_REQUEST = struct.Struct(">Q")
_OFFER = struct.Struct(">32sQ")
_HAS_TOTALS = 8  # A flag beside the `VectorKind`.

ROW_BYTES = _ROW.size
SUMMARY_BYTES = HEADER_BYTES + _SUMMARY.size + FRAME_OVERHEAD_BYTES
# Authors per request. The others are requested from other peers meanwhile. Not tuned.
ASK_ITEMS_MAX = 64


@message(16)
class LedgerSummary(Message):
    """A constant-size summary of a ledger. All digests have 16 bytes.

    Attributes:
        ledger: Digest of the ledger.
        entries: Number of entries.
        fingerprinted: The ledger's digest when the sum was last hashed, or zeros.
        state: That hash of the sum, or zeros.
        graft: Asks the receiver to push the batches of all authors again.
        is_behind: True if the sender has lacked more than a round of updates for a while.
        interval_s: The time that its rate limits and data cap need for a round; see `delivery`.
    """

    ledger: bytes
    entries: int
    fingerprinted: bytes
    state: bytes
    graft: bool
    is_behind: bool = False
    interval_s: float = 0.0

    def pack(self) -> Iterable[Buffer]:
        yield _SUMMARY.pack(
            self.ledger,
            self.entries,
            self.fingerprinted,
            self.state,
            self.graft | self.is_behind << 1,
            encode_interval(self.interval_s),
        )

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        _check_size(data, _SUMMARY.size, "ledger summary")
        ledger, entries, fingerprinted, state, flags, interval = _SUMMARY.unpack(data)
        is_behind, graft = divmod(flags, 2)
        if is_behind > 1:
            raise malformed("ledger summary with an unknown flag")
        return cls(
            ledger,
            entries,
            fingerprinted,
            state,
            bool(graft),
            bool(is_behind),
            decode_interval(interval),
        )


class VectorKind(IntEnum):
    """The role of a `VersionVector`. From `OPEN` on, its parts add up to a complete vector."""

    UPDATE = 0  # Some rows that the receiver should know.
    AGREE = 1  # The histories can be merged, and these are the rows that differ.
    OPEN = 2  # Begins a comparison: the logs of which the sender has entries in memory.
    REPLY = 3  # The histories seem to conflict. Also covers the logs that `OPEN` has listed.
    FINAL = 4  # They do conflict. Also covers the logs that `REPLY` has listed.


@dataclass(frozen=True, slots=True)
class VectorTotals:
    """Ends a complete version vector: its number of rows, and the ledger's entries and digest."""

    rows: int
    entries: int
    digest: bytes


@message(17)
class VersionVector(Message):
    """The sender's entry counts for some logs.

    Attributes:
        rows: One row per log, sorted by tag.
        kind: What the rows mean.
        totals: Present in the last part of a complete vector.
    """

    rows: tuple[AuthorSummary, ...]
    kind: VectorKind
    totals: VectorTotals | None = None

    def pack(self) -> Iterable[Buffer]:
        if self.totals is None:
            yield bytes([self.kind])
        else:
            yield bytes([self.kind | _HAS_TOTALS])
            yield _TOTALS.pack(self.totals.rows, self.totals.entries, self.totals.digest)
        for row in self.rows:
            yield _ROW.pack(row.tag, row.base.to_bytes(6), row.count.to_bytes(6), row.head)

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        flags = _unpack_flags(data, _HAS_TOTALS | max(VectorKind), "version vector")
        kind = flags & ~_HAS_TOTALS
        if kind > max(VectorKind):
            raise malformed("version vector of an unknown kind")
        data = data[1:]
        totals = None
        if flags & _HAS_TOTALS:
            if kind < VectorKind.OPEN or len(data) < _TOTALS.size:
                raise malformed("version vector with impossible totals")
            totals = VectorTotals(*_TOTALS.unpack_from(data))
            data = data[_TOTALS.size :]
        rows: list[AuthorSummary] = []
        for tag, base, count, head in _unpack_items(data, _ROW, ROWS_MAX, "version vector"):
            row = AuthorSummary(tag, int.from_bytes(base), int.from_bytes(count), head)
            if row.base > row.count:
                raise malformed("version vector with a base above its count")
            if rows and row.tag <= rows[-1].tag:
                raise malformed("version vector whose authors aren't in order, each once")
            rows.append(row)
        return cls(tuple(rows), VectorKind(kind), totals)


@message(18)
class BatchRequest(Message):
    """Requests ranges of log positions, each as (tag, first, end). `COUNT_MAX` means no end."""

    wants: tuple[tuple[bytes, int, int], ...]

    def pack(self) -> Iterable[Buffer]:
        return (
            _WANT.pack(tag, first.to_bytes(6), last.to_bytes(6)) for tag, first, last in self.wants
        )

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        items = _unpack_items(data, _WANT, ASK_ITEMS_MAX, "batch request", minimum=1)
        return cls(
            tuple((tag, int.from_bytes(first), int.from_bytes(last)) for tag, first, last in items)
        )


class BatchesKind(IntEnum):
    """Why a `SignedBatches` message was sent."""

    PUSH = 0  # Not requested.
    ANSWER = 1  # Part of an answer; more frames follow.
    END = 2  # The last frame of a complete answer.
    FULL = 3  # The last frame of a truncated answer; request the rest again.


@message(19)
class SignedBatches(Message):
    """Signed batches of any authors. Only a single batch may exceed `frame_bytes_max`."""

    MAY_BE_LARGE = True

    batches: tuple[SignedBatch, ...]
    kind: BatchesKind

    def pack(self) -> Iterable[Buffer]:
        yield bytes((self.kind,))
        for batch in self.batches:
            yield from _pack_batch(batch)

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        kind = _unpack_flags(data, max(BatchesKind), "frame of batches")
        batches: list[SignedBatch] = []
        offset = 1
        while offset < len(data):
            if batches and HEADER_BYTES + len(data) > limits.frame_bytes_max:
                raise malformed(f"frame of several batches with {len(data)} bytes")
            batch, offset = _unpack_batch(data, offset, limits)
            batches.append(batch)
        if not batches and kind not in (BatchesKind.END, BatchesKind.FULL):
            raise malformed("frame of no batches")
        return cls(tuple(batches), BatchesKind(kind))


@message(20)
class Prune(Message):
    """Asks a peer to stop pushing these logs, because another peer delivers them sooner."""

    tags: tuple[bytes, ...]

    def pack(self) -> Iterable[Buffer]:
        return self.tags

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        return cls(
            tuple(tag for (tag,) in _unpack_items(data, _TAG, ASK_ITEMS_MAX, "prune", minimum=1))
        )


@message(23)
class LedgerCheckpointRequest(Message):
    """Asks for a checkpoint. The number of `missing` entries tells how recent it must be."""

    missing: int

    def pack(self) -> Iterable[Buffer]:
        yield _REQUEST.pack(min(self.missing, COUNT_MAX))

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        _check_size(data, _REQUEST.size, "checkpoint request")
        return cls(*_REQUEST.unpack(data))


@message(24)
class LedgerCheckpointOffer(Message):
    """Offers a checkpoint, as a blob of `size` bytes."""

    digest: Digest
    size: int

    def pack(self) -> Iterable[Buffer]:
        yield _OFFER.pack(self.digest, self.size)

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        _check_size(data, _OFFER.size, "offer of a checkpoint")
        digest, size = _OFFER.unpack(data)
        if not 1 <= size <= UINT_MAX:
            raise malformed("offer of an impossible checkpoint")
        return cls(Digest(digest), size)


LedgerMessage = (
    LedgerSummary
    | VersionVector
    | BatchRequest
    | SignedBatches
    | Prune
    | LedgerCheckpointRequest
    | LedgerCheckpointOffer
)


def batch_bytes(batch: SignedBatch) -> int:
    """Return the number of bytes that a signed batch takes in a frame."""
    return BATCH_OVERHEAD_BYTES + len(batch.payload) + len(batch.path)


def split_vector(
    rows: Iterable[AuthorSummary], kind: VectorKind, totals: VectorTotals | None = None
) -> Iterator[VersionVector]:
    """Sort rows, and yield them in at least one message. The last one carries `totals`."""
    ordered = tuple(sorted(rows, key=lambda row: row.tag))
    for start in range(0, max(1, len(ordered)), ROWS_MAX):
        end = start + ROWS_MAX
        yield VersionVector(ordered[start:end], kind, totals if end >= len(ordered) else None)


def split_into_frames(
    batches: Iterable[SignedBatch], limits: Limits
) -> Iterator[tuple[SignedBatch, ...]]:
    """Group batches, in order, so that each group fits in one frame or is a single batch."""
    group: list[SignedBatch] = []
    capacity = limits.frame_bytes_max - BATCHES_HEADER_BYTES
    remaining = capacity
    for batch in batches:
        size = batch_bytes(batch)
        if group and size > remaining:
            yield tuple(group)
            group = []
            remaining = capacity
        group.append(batch)
        remaining -= size
    if group:
        yield tuple(group)


# Binary fields


def _pack_batch(batch: SignedBatch) -> tuple[Buffer, ...]:
    depth = len(batch.path) // PATH_HASH_BYTES
    head = _BATCH.pack(batch.log, batch.first.to_bytes(6), batch.count, len(batch.payload), depth)
    return head, batch.payload, batch.signature, batch.path


def _unpack_batch(data: memoryview, offset: int, limits: Limits) -> tuple[SignedBatch, int]:
    """Return the batch that starts at `offset`, and the offset of its end."""
    if len(data) - offset < BATCH_OVERHEAD_BYTES:
        raise malformed("batch shorter than its overhead")
    author, position, count, size, depth = _BATCH.unpack_from(data, offset)
    first = int.from_bytes(position)
    start = offset + _BATCH.size
    path_start = start + size + SIGNATURE_BYTES
    end = path_start + depth * PATH_HASH_BYTES
    if depth > PATH_HASHES_MAX:
        raise malformed("batch with a path of an impossible length")
    if not 1 <= count <= limits.batch_entries_max or first + count > COUNT_MAX:
        raise malformed("batch of an impossible length or position")
    if not 1 <= size <= max(CODE_BYTES_MAX * count, PAYLOAD_BYTES_MAX) or end > len(data):
        raise malformed("batch with a payload of an impossible size")
    payload = bytes(data[start : start + size])
    signature = bytes(data[start + size : path_start])
    path = bytes(data[path_start:end])
    return SignedBatch(LogId(author), first, count, payload, signature, path), end


def _check_size(data: memoryview, size: int, name: str) -> None:
    if len(data) != size:
        raise malformed(f"{name} of {len(data)} bytes instead of {size}")


def _unpack_items(
    data: memoryview, item: struct.Struct, maximum: int, name: str, minimum: int = 0
) -> Iterator[tuple[Any, ...]]:
    count, rest = divmod(len(data), item.size)
    if rest or not minimum <= count <= maximum:
        raise malformed(f"{name} of {len(data)} bytes")
    return item.iter_unpack(data)


def _unpack_flags(data: memoryview, maximum: int, name: str) -> int:
    if not data or data[0] > maximum:
        raise malformed(f"{name} with unknown flags")
    return data[0]
