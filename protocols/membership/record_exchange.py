"""Spreads small signed records: members' statements about themselves, admissions, and bans.

A node tells a peer the *marks* of its records of one kind: the key of each, and its number, which
is higher in a newer record. The peer answers with the records that are newer there, and asks for
those that it lacks. So no record is sent to a peer that has it.

Owns these two messages. Callers decide what a record means, which are kept, and when two nodes
compare them.

Idea: Scuttlebutt's reconciliation (Van Renesse et al. 2008), as in Cassandra and chitchat.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import (
    MARK_BYTES,
    MARKS_BYTES_MAX,
    RECORD_BYTES_MAX,
    RECORDS_MAX,
    RecordKind,
    Records,
    RecordVersionVector,
    SignedRecord,
)


@dataclass(frozen=True, slots=True)
class Held:
    """Stored record.

    `since`: when it was made, for records that age (seconds of the driver's clock).
    """

    signed: SignedRecord
    number: int = 0
    since: float = math.inf


class RecordExchange:
    """Comparison of the records of one `kind` with peers'.

    `held`: those that a peer may know, by keys of `key_bytes`.
    """

    def __init__(
        self, kind: RecordKind, key_bytes: int, held: Callable[[PeerId], Mapping[bytes, Held]]
    ) -> None:
        self._kind = kind
        self._key_bytes = key_bytes
        self._held = held

    def ask(self, peer: PeerId, turn: Turn) -> None:
        """Tell a peer the marks of all records here."""
        number_bytes = MARK_BYTES - self._key_bytes
        marks = (
            key + one.number.to_bytes(number_bytes, "big")
            for key, one in sorted(self._held(peer).items())
        )
        turn.send(peer, RecordVersionVector(self._kind, b"".join(marks)[:MARKS_BYTES_MAX]))

    def answer(self, peer: PeerId, marks: bytes, turn: Turn, most: int = MARKS_BYTES_MAX) -> None:
        """Send a peer `most` of the records that it lacks, the newest first, and ask for those that
        are newer there.
        """
        theirs = {
            marks[at : at + self._key_bytes]: int.from_bytes(
                marks[at + self._key_bytes : at + MARK_BYTES], "big"
            )
            for at in range(0, len(marks) // MARK_BYTES * MARK_BYTES, MARK_BYTES)
        }
        ours = self._held(peer)
        newer = [one for key, one in ours.items() if one.number > theirs.get(key, -1)]
        lacking = [
            key for key, number in theirs.items() if key not in ours or number > ours[key].number
        ]
        self.send(peer, newer, turn, b"".join(lacking), most)

    def send_wanted(
        self, peer: PeerId, wanted: bytes, turn: Turn, most: int = MARKS_BYTES_MAX
    ) -> None:
        """Send a peer the records whose keys it named."""
        keys = {wanted[at : at + self._key_bytes] for at in range(0, len(wanted), self._key_bytes)}
        self.send(
            peer, [one for key, one in self._held(peer).items() if key in keys], turn, most=most
        )

    def send(
        self,
        peer: PeerId,
        held: Iterable[Held],
        turn: Turn,
        wanted: bytes = b"",
        most: int = MARKS_BYTES_MAX,
    ) -> None:
        """Send records, `most` of them, the newest first. `wanted`: keys of records to ask for."""
        newest = sorted(held, key=lambda one: -one.since)[:most]
        told = (
            one.signed
            if one.since == math.inf
            else replace(one.signed, age_s=int(turn.now - one.since))
            for one in newest
        )
        for records in _frames(told, len(wanted)):
            turn.send(peer, Records(self._kind, records, wanted))
            wanted = b""
        if wanted:
            turn.send(peer, Records(self._kind, (), wanted))


def _frames(records: Iterable[SignedRecord], size: int) -> Iterator[tuple[SignedRecord, ...]]:
    """Yield the records of each frame. `size`: bytes that the first one has already."""
    frame = list[SignedRecord]()
    for one in records:
        if len(frame) == RECORDS_MAX or (size and size + len(one.body) > RECORD_BYTES_MAX):
            yield tuple(frame)
            frame = []
            size = 0
        frame.append(one)
        size += len(one.body) + 80  # signature and msgpack overhead
    if frame:
        yield tuple(frame)
