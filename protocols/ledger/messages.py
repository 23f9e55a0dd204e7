"""Messages of the ledger mode, and their encoding.

Owns the ledger's messages, all of fixed binary fields in big-endian order: a gradient is one byte,
so msgpack's markers would cost too much. Signed batches carry the whole id of their log, with the
author's key, so that a stranger's entries can be checked at once. All other messages name logs by a
tag of 20 bytes. Must never raise anything but RemoteError for input, nor allocate for a length
before it has been compared with the data.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Self

from p2pnode.protocols.wire.codec import HEADER_BYTES
from p2pnode.protocols.wire.entries import AuthorSummary, EquivocationProof, SignedBatch
from p2pnode.protocols.wire.fields import UINT_MAX, malformed
from p2pnode.protocols.wire.identity import LOG_ID_BYTES, SIGNATURE_BYTES, LogId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Buffer, Digest
from p2pnode.protocols.wire.messages import Message, message

# 13 of an author, since two keys with the same 8 bytes are found in 2^32 tries; 7 of its log.
TAG_BYTES = 20
COUNT_MAX = (1 << 48) - 1
ROWS_MAX = 250  # in one part of a vector: 12 KB
CODE_BYTES_MAX = 4  # the widest entry
# Of a single sparse update (`sparse.code`); two of them fit a frame, as a proof.
ENTRY_BYTES_MAX = 5_248
BATCH_OVERHEAD_BYTES = LOG_ID_BYTES + 6 + 2 + 2 + SIGNATURE_BYTES
BATCHES_HEADER_BYTES = HEADER_BYTES + 1  # of a frame of batches: version, type, part

_SUMMARY = struct.Struct(">16s6s16s16s16sB")
_ROW = struct.Struct(f">{TAG_BYTES}s6s6s16s")
_WANT = struct.Struct(f">{TAG_BYTES}s6s6s")
_BATCH = struct.Struct(f">{LOG_ID_BYTES}s6sHH")
_TAG = struct.Struct(f"{TAG_BYTES}s")
_POSITION = struct.Struct(f">{TAG_BYTES}s6s16s")
_STABLE_HEADER = struct.Struct(">6sH")
_OFFER = struct.Struct(">32sQQ")
_MORE = 1
_ANSWER = 2


@message(16)
class LedgerSummary(Message):
    """State of a ledger: its digest and number of entries, and a digest of the known proofs.

    `fingerprinted`, `state`: the ledger's digest when the sum was last hashed, and that hash
    (zeros: never). All of 16 bytes. `graft`: a request to push the batches of all authors again.
    """

    ledger: bytes
    entries: int
    proofs: bytes
    fingerprinted: bytes
    state: bytes
    graft: bool

    def pack(self) -> Iterable[Buffer]:
        yield _SUMMARY.pack(
            self.ledger,
            self.entries.to_bytes(6),
            self.proofs,
            self.fingerprinted,
            self.state,
            self.graft,
        )

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        _exactly(data, _SUMMARY.size, "ledger summary")
        ledger, entries, proofs, fingerprinted, state, graft = _SUMMARY.unpack(data)
        if graft > 1:
            raise malformed("ledger summary with an unknown flag")
        return cls(ledger, int.from_bytes(entries), proofs, fingerprinted, state, bool(graft))


@message(17)
class VersionVector(Message):
    """Entries that the sender has of some authors, by tag, each once.

    To compare a row may take the hash of a block of entries.

    `more`: further parts follow. `answer`: only the rows in which the sender is ahead of the
    receiver.
    """

    rows: tuple[AuthorSummary, ...]
    more: bool
    answer: bool

    def pack(self) -> Iterable[Buffer]:
        yield bytes((_MORE * self.more | _ANSWER * self.answer,))
        for row in self.rows:
            yield _ROW.pack(row.tag, row.base.to_bytes(6), row.count.to_bytes(6), row.head)

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        flags = _flags(data, _MORE | _ANSWER, "version vector")
        rows: list[AuthorSummary] = []
        for tag, base, count, head in _items(data[1:], _ROW, ROWS_MAX, "version vector"):
            row = AuthorSummary(tag, int.from_bytes(base), int.from_bytes(count), head)
            if row.base > row.count:
                raise malformed("version vector with a base above its count")
            if rows and row.tag <= rows[-1].tag:
                raise malformed("version vector whose authors aren't in order, each once")
            rows.append(row)
        return cls(tuple(rows), bool(flags & _MORE), bool(flags & _ANSWER))


@message(18)
class BatchRequest(Message):
    """Request for batches: for each author its tag, the first step, and the step before which to
    end (`COUNT_MAX`: no end).
    """

    wants: tuple[tuple[bytes, int, int], ...]

    def pack(self) -> Iterable[Buffer]:
        return (
            _WANT.pack(tag, first.to_bytes(6), last.to_bytes(6)) for tag, first, last in self.wants
        )

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        found = _items(data, _WANT, limits.ask_items_max, "batch request", least=1)
        return cls(
            tuple((tag, int.from_bytes(first), int.from_bytes(last)) for tag, first, last in found)
        )


class BatchesKind(IntEnum):
    """Kind of a frame of batches."""

    NEWS = 0  # pushed
    ANSWER = 1  # requested, and more follow
    END = 2  # the last of an answer that holds all batches requested
    FULL = 3  # the last of an answer that could have been longer: request again


@message(19)
class SignedBatches(Message):
    """Signed batches, of any authors."""

    batches: tuple[SignedBatch, ...]
    part: BatchesKind

    def pack(self) -> Iterable[Buffer]:
        yield bytes((self.part,))
        for batch in self.batches:
            yield from _pack_batch(batch)

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        part = _flags(data, max(BatchesKind), "frame of batches")
        batches = []
        at = 1
        while at < len(data):
            batch, at = _unpack_batch(data, at, limits)
            batches.append(batch)
        if not batches and part not in (BatchesKind.END, BatchesKind.FULL):
            raise malformed("frame of no batches")
        return cls(tuple(batches), BatchesKind(part))


@message(20)
class Prune(Message):
    """Request to push no more batches of these authors (tags): they come sooner from other
    peers.
    """

    tags: tuple[bytes, ...]

    def pack(self) -> Iterable[Buffer]:
        return self.tags

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        return cls(
            tuple(tag for (tag,) in _items(data, _TAG, limits.ask_items_max, "prune", least=1))
        )


@message(21)
class Equivocation(Message):
    """Proof that an author signed two entries at one step."""

    proof: EquivocationProof

    def pack(self) -> Iterable[Buffer]:
        return *_pack_batch(self.proof.one), *_pack_batch(self.proof.other)

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        one, at = _unpack_batch(data, 0, limits)
        other, end = _unpack_batch(data, at, limits)
        _exactly(data, end, "proof")
        return cls(EquivocationProof(one, other))


@dataclass(frozen=True, slots=True)
class LogPosition:
    """Position in an author's log: its tag, a number of entries and the head of the log there (16
    bytes).
    """

    tag: bytes
    count: int
    head: bytes


@message(22)
class StableVector(Message):
    """Entries that all `contributors` (tags) have, in this epoch.

    No entry of an author without a position is common to all.
    """

    epoch: int
    contributors: tuple[bytes, ...]
    positions: tuple[LogPosition, ...]

    def pack(self) -> Iterable[Buffer]:
        yield _STABLE_HEADER.pack(self.epoch.to_bytes(6), len(self.contributors))
        yield from self.contributors
        for place in self.positions:
            yield _POSITION.pack(place.tag, place.count.to_bytes(6), place.head)

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        if len(data) < _STABLE_HEADER.size:
            raise malformed("stable vector shorter than its header")
        epoch, count = _STABLE_HEADER.unpack_from(data)
        end = _STABLE_HEADER.size + count * TAG_BYTES
        if not 1 <= count <= limits.stable_vector_contributors_max or end > len(data):
            raise malformed("stable vector with an impossible number of contributors")
        tags = tuple(tag for (tag,) in _TAG.iter_unpack(data[_STABLE_HEADER.size : end]))
        found = _items(data[end:], _POSITION, limits.stable_vector_positions_max, "stable vector")
        positions = tuple(
            LogPosition(tag, int.from_bytes(count), head) for tag, count, head in found
        )
        return cls(int.from_bytes(epoch), tags, positions)


@message(23)
class LedgerCheckpointRequest(Message):
    """Request for an offer of the receiver's checkpoint."""

    def pack(self) -> Iterable[Buffer]:
        return ()

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        _exactly(data, 0, "checkpoint request")
        return cls()


@message(24)
class LedgerCheckpointOffer(Message):
    """Offer of a checkpoint of a checkpoint with `entries` entries below it: blob `digest` of
    `size` bytes.
    """

    digest: Digest
    size: int
    entries: int

    def pack(self) -> Iterable[Buffer]:
        yield _OFFER.pack(self.digest, self.size, self.entries)

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        _exactly(data, _OFFER.size, "offer of a checkpoint")
        digest, size, entries = _OFFER.unpack(data)
        if not 1 <= size <= UINT_MAX or entries > UINT_MAX:
            raise malformed("offer of an impossible checkpoint")
        return cls(Digest(digest), size, entries)


LedgerMessage = (
    LedgerSummary
    | VersionVector
    | BatchRequest
    | SignedBatches
    | Prune
    | Equivocation
    | StableVector
    | LedgerCheckpointRequest
    | LedgerCheckpointOffer
)


def batch_bytes(batch: SignedBatch) -> int:
    """Return the number of bytes that a signed batch takes in a frame."""
    return BATCH_OVERHEAD_BYTES + len(batch.payload)


def split_into_frames(
    batches: Iterable[SignedBatch], limits: Limits
) -> Iterator[tuple[SignedBatch, ...]]:
    """Yield `batches` in their order, in groups that each fit into a frame."""
    group: list[SignedBatch] = []
    room = limits.frame_bytes_max - BATCHES_HEADER_BYTES
    left = room
    for batch in batches:
        size = batch_bytes(batch)
        if size > left:
            yield tuple(group)
            group = []
            left = room
        group.append(batch)
        left -= size
    if group:
        yield tuple(group)


# --- binary fields --------------------------------------------------------------------------------


def _pack_batch(batch: SignedBatch) -> tuple[Buffer, ...]:
    head = _BATCH.pack(batch.log, batch.first.to_bytes(6), batch.count, len(batch.payload))
    return head, batch.payload, batch.signature


def _unpack_batch(data: memoryview, at: int, limits: Limits) -> tuple[SignedBatch, int]:
    """Return the batch at byte `at`, and its end."""
    if len(data) - at < BATCH_OVERHEAD_BYTES:
        raise malformed("batch shorter than its overhead")
    author, step, count, size = _BATCH.unpack_from(data, at)
    first = int.from_bytes(step)
    start = at + _BATCH.size
    end = start + size + SIGNATURE_BYTES
    if not 1 <= count <= limits.batch_entries_max or first + count > COUNT_MAX:
        raise malformed("batch of an impossible length or place")
    if not 1 <= size <= max(CODE_BYTES_MAX * count, ENTRY_BYTES_MAX) or end > len(data):
        raise malformed("batch with a payload of an impossible size")
    payload = bytes(data[start : start + size])
    signature = bytes(data[start + size : end])
    return SignedBatch(LogId(author), first, count, payload, signature), end


def _exactly(data: memoryview, size: int, what: str) -> None:
    if len(data) != size:
        raise malformed(f"{what} of {len(data)} bytes instead of {size}")


def _items(
    data: memoryview, item: struct.Struct, most: int, what: str, least: int = 0
) -> Iterator[tuple[Any, ...]]:
    """Return the items that fill `data`."""
    count, rest = divmod(len(data), item.size)
    if rest or not least <= count <= most:
        raise malformed(f"{what} of {len(data)} bytes")
    return item.iter_unpack(data)


def _flags(data: memoryview, most: int, what: str) -> int:
    if not data or data[0] > most:
        raise malformed(f"{what} with unknown flags")
    return data[0]
