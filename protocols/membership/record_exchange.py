"""Reconcile small signed records between two peers.

A node sends a *version vector* for one kind of record: each record's key and version number. The
peer replies with the records that it has in a newer version, and requests those that it lacks, so
no record is sent to a peer that already has it. Callers decide what records mean, which are kept,
and when to reconcile.

Based on Scuttlebutt (Van Renesse et al. 2008), as used in Cassandra.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import (
    RECORD_AGE_S_MAX,
    RECORD_BYTES_MAX,
    RECORD_TAG_BYTES,
    RECORD_VECTOR_BYTES_MAX,
    RECORDS_MAX,
    RecordKind,
    Records,
    RecordVersionVector,
    SignedRecord,
)

_RECORD_OVERHEAD_BYTES = 80  # The signature, and msgpack's framing.


@dataclass(frozen=True, slots=True)
class VersionedRecord:
    """A stored record. `created_at` is infinite for records that don't age."""

    signed: SignedRecord
    version: int = 0
    created_at: float = math.inf

    def for_sending(self, now: float) -> SignedRecord:
        """Return the record with its current age."""
        if self.created_at == math.inf:
            return self.signed
        return replace(self.signed, age_s=min(RECORD_AGE_S_MAX, int(now - self.created_at)))


class RecordExchange:
    """Reconciles one kind of record.

    Args:
        kind: The kind of record.
        key_bytes: Size of a key. The remainder of `RECORD_TAG_BYTES` holds the version.
        records_for: Returns the records that the given peer may see, by key.
    """

    def __init__(
        self,
        kind: RecordKind,
        key_bytes: int,
        records_for: Callable[[PeerId], Mapping[bytes, VersionedRecord]],
    ) -> None:
        self._kind = kind
        self._key_bytes = key_bytes
        self._records_for = records_for

    def start(self, peer: PeerId, turn: Turn) -> None:
        """Send our version vector."""
        version_bytes = RECORD_TAG_BYTES - self._key_bytes
        vector = b"".join(
            key + record.version.to_bytes(version_bytes, "big")
            for key, record in sorted(self._records_for(peer).items())
        )
        turn.send(peer, RecordVersionVector(self._kind, vector[:RECORD_VECTOR_BYTES_MAX]))

    def answer(
        self, peer: PeerId, vector: bytes, turn: Turn, *, limit: int = RECORD_VECTOR_BYTES_MAX
    ) -> None:
        """Send up to `limit` records that the peer lacks, and request those that we lack."""
        remote = self.parse_vector(vector)
        local = self._records_for(peer)
        newer = [record for key, record in local.items() if record.version > remote.get(key, -1)]
        missing = [
            key
            for key, version in remote.items()
            if key not in local or version > local[key].version
        ]
        self.send(peer, newer, turn, wanted=b"".join(missing), limit=limit)

    def send_wanted(
        self, peer: PeerId, wanted: bytes, turn: Turn, *, limit: int = RECORD_VECTOR_BYTES_MAX
    ) -> None:
        """Send up to `limit` of the records whose keys are concatenated in `wanted`."""
        size = self._key_bytes
        keys = {wanted[offset : offset + size] for offset in range(0, len(wanted), size)}
        records = [record for key, record in self._records_for(peer).items() if key in keys]
        self.send(peer, records, turn, limit=limit)

    def send(
        self,
        peer: PeerId,
        records: Iterable[VersionedRecord],
        turn: Turn,
        *,
        wanted: bytes = b"",
        limit: int = RECORD_VECTOR_BYTES_MAX,
    ) -> None:
        """Send the newest `limit` records, and request the keys in `wanted`."""
        newest = sorted(records, key=lambda record: -record.created_at)[:limit]
        outgoing = [record.for_sending(turn.now) for record in newest]
        for batch in _split_into_frames(outgoing, reserved_bytes=len(wanted)):
            turn.send(peer, Records(self._kind, batch, wanted))
            wanted = b""
        if wanted:
            turn.send(peer, Records(self._kind, (), wanted))

    def parse_vector(self, vector: bytes) -> dict[bytes, int]:
        """Return versions by key, ignoring an incomplete item at the end."""
        versions = {}
        for offset in range(0, len(vector) - RECORD_TAG_BYTES + 1, RECORD_TAG_BYTES):
            item = vector[offset : offset + RECORD_TAG_BYTES]
            versions[item[: self._key_bytes]] = int.from_bytes(item[self._key_bytes :], "big")
        return versions


def _split_into_frames(
    records: Iterable[SignedRecord], reserved_bytes: int
) -> Iterator[tuple[SignedRecord, ...]]:
    """Group records into frames, leaving `reserved_bytes` free in the first."""
    frame: list[SignedRecord] = []
    size = reserved_bytes
    for record in records:
        if len(frame) == RECORDS_MAX or (size and size + len(record.body) > RECORD_BYTES_MAX):
            yield tuple(frame)
            frame = []
            size = 0
        frame.append(record)
        size += len(record.body) + _RECORD_OVERHEAD_BYTES
    if frame:
        yield tuple(frame)
