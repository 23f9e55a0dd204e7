"""Messages of the ledger modes.

A signed batch carries its log's full id, including the author's key, so that it can be verified at
once. All other messages refer to logs by a 20-byte *tag*.

Two messages have a binary encoding, with big-endian fields of fixed size. In `SignedBatches`, an
entry can be a single byte, so msgpack's type markers would cost too much. A `VersionVector` has so
many rows that nested msgpack arrays of that length would exceed the decoder's memory bound.

Decoding raises only `RemoteError`, and checks each length against the data before it allocates.
"""

import struct
from collections.abc import Iterable, Iterator
from dataclasses import astuple, dataclass
from enum import IntEnum
from typing import Annotated, NamedTuple, Self

from p2pnode.protocols.sparse.code import PAYLOAD_BYTES_MAX
from p2pnode.protocols.wire.codec import HEADER_BYTES
from p2pnode.protocols.wire.entries import PATH_HASH_BYTES, AuthorSummary, SignedBatch
from p2pnode.protocols.wire.fields import UINT_MAX, Cap, exactly, malformed
from p2pnode.protocols.wire.identity import LOG_ID_BYTES, SIGNATURE_BYTES, LogId, PeerId
from p2pnode.protocols.wire.limits import NEIGHBORS_MAX, Limits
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

_ROW = struct.Struct(f">{TAG_BYTES}s6s6s16s")
_BATCH = struct.Struct(f">{LOG_ID_BYTES}s6sHHB")
_TOTALS = struct.Struct(">IQ16sH")
_HAS_TOTALS = 8  # A flag beside the `VectorKind`.

ROW_BYTES = _ROW.size
SUMMARY_BYTES = HEADER_BYTES + 61 + FRAME_OVERHEAD_BYTES  # With up to 65,535 entries.
# Authors per request. The others are requested from other peers meanwhile.
ASK_ITEMS_MAX = 64

Tag = Annotated[bytes, exactly(TAG_BYTES)]
Count = Annotated[int, Cap(COUNT_MAX)]
ShortDigest = Annotated[bytes, exactly(16)]


@message(16)
class LedgerSummary(Message):
    """A constant-size summary of a ledger.

    Attributes:
        ledger: Digest of the ledger.
        entries: Number of entries.
        fingerprinted: The ledger's digest when the sum was last hashed, or zeros.
        state: That hash of the sum, or zeros.
        graft: Asks the receiver to push the batches of all authors again.
        is_behind: True if the sender has lacked more than a round of updates for a while.
        interval: The time that its rate limits and data cap need for a round, as a result of
            `encode_interval`; see `delivery`.
    """

    ledger: ShortDigest
    entries: Annotated[int, Cap((1 << 64) - 1)]  # The sum over all logs may exceed `UINT_MAX`.
    fingerprinted: ShortDigest
    state: ShortDigest
    graft: bool
    is_behind: bool = False
    interval: Annotated[int, Cap(0xFF)] = 0


class VectorKind(IntEnum):
    """The role of a `VersionVector`. From `OPEN` on, its parts add up to a complete vector."""

    UPDATE = 0  # Some rows that the receiver should know.
    AGREE = 1  # The histories can be merged, and these are the rows that differ.
    OPEN = 2  # Begins a comparison: the logs of which the sender has entries in memory.
    REPLY = 3  # The histories seem to conflict. Also covers the logs that `OPEN` has listed.
    FINAL = 4  # They do conflict. Also covers the logs that `REPLY` has listed.


@dataclass(frozen=True, slots=True)
class VectorTotals:
    """Ends a complete version vector: its number of rows, and the ledger's entries and digest.

    `members` is the number of members behind each update of an aggregator, or else 0.
    """

    rows: int
    entries: int
    digest: bytes
    members: int = 0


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
            yield _TOTALS.pack(*astuple(self.totals))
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
        if len(data) % ROW_BYTES or len(data) > ROWS_MAX * ROW_BYTES:
            raise malformed(f"version vector of {len(data)} bytes")
        rows: list[AuthorSummary] = []
        for tag, base, count, head in _ROW.iter_unpack(data):
            row = AuthorSummary(tag, int.from_bytes(base), int.from_bytes(count), head)
            if row.base > row.count:
                raise malformed("version vector with a base above its count")
            if rows and row.tag <= rows[-1].tag:
                raise malformed("version vector whose authors aren't in order, each once")
            rows.append(row)
        return cls(tuple(rows), VectorKind(kind), totals)


class WantedRange(NamedTuple):
    """The positions of a log from `first` to before `end`. `COUNT_MAX` means no end."""

    tag: Tag
    first: Count
    end: Count


@message(18)
class BatchRequest(Message):
    """Requests ranges of log positions."""

    wants: Annotated[tuple[WantedRange, ...], Cap(ASK_ITEMS_MAX, minimum=1)]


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

    tags: Annotated[tuple[Tag, ...], Cap(ASK_ITEMS_MAX, minimum=1)]


@message(21)
class Forward(Message):
    """Asks a peer to push the sender's own log to these peers. It replaces an earlier request."""

    tag: Tag
    receivers: Annotated[tuple[PeerId, ...], Cap(NEIGHBORS_MAX)]


@message(23)
class LedgerCheckpointRequest(Message):
    """Asks for a checkpoint. The number of `missing` entries tells how recent it must be."""

    missing: Count


@message(24)
class LedgerCheckpointOffer(Message):
    """Offers a checkpoint, as a blob of `size` bytes."""

    digest: Digest
    size: Annotated[int, Cap(UINT_MAX, minimum=1)]


LedgerMessage = (
    LedgerSummary
    | VersionVector
    | BatchRequest
    | SignedBatches
    | Prune
    | Forward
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


def _unpack_flags(data: memoryview, maximum: int, name: str) -> int:
    if not data or data[0] > maximum:
        raise malformed(f"{name} with unknown flags")
    return data[0]
